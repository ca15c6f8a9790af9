"""Runs one nginx site with and without Tidegate, and compares all that its visitors, its service and its log see.

TIDEGATE names the node's program.
"""

import hashlib
import json
import os
import random
import re
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1]))
from testbed import PROGRAM, ROOT, free_port, is_listening, request, run, spawn, wait_until

TIMEOUT = 60
GUIDE = (ROOT / "docs/recipes/gateways/nginx.md").read_text()
VISITOR = "127.0.0.2"
BALANCER = "127.0.0.3"
SESSION = "Cookie: session=ann"
PASSWORD = "Authorization: Basic YW5uOnNlY3JldA=="
FORGED = "Tidegate-SSL-Client-Verify: SUCCESS"
LIMIT_HEADER = re.compile(r"(x-)?ratelimit")
POLICIES = """
[[policy]]
name = "site"
key = [["ip", "host"]]
shadow = %s
limit = [{ name = "hourly", quota = %d, window = "1h", algorithm = "token-bucket" }]
"""

PLANS = """
[[policy]]
name = "plan"
match = { route = "/api/**" }
key = ["customer"]
cost = [{ match = { method = "POST" }, amount = 2 }]
limit = [{ name = "quota", quota = 4, window = "400d" }]
tier.pro.quota.quota = 9

[[policy]]
name = "login"
match = { route = "/login" }
key = ["ip"]
limit = [{ name = "hourly", quota = 3, window = "1h", algorithm = "token-bucket" }]
"""

# Every server inherits these, and so would the front server.
HTTP_BLOCK = """
    log_format own '$remote_addr $scheme $host $server_port $request_method $request_uri $status $remote_user';
    access_log own.log own;
    auth_request /sign-on;
    auth_basic_user_file users;
    add_header Strict-Transport-Security max-age=31536000 always;
    add_header X-Frame-Options DENY always;
    proxy_hide_header X-Frame-Options;
    proxy_set_header Host $http_host;
    proxy_set_header X-Real-IP $remote_addr;
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header X-Forwarded-Proto $scheme;
    proxy_set_header X-Forwarded-Port $server_port;
    proxy_set_header X-Client "$ssl_client_verify $ssl_client_s_dn $ssl_client_i_dn $ssl_client_serial $ssl_client_fingerprint $ssl_client_escaped_cert";
    proxy_cookie_path / /shop/;
    proxy_redirect /old/ /old/er/;
    proxy_intercept_errors on;
    proxy_buffer_size 32k; proxy_buffers 8 32k;
    proxy_cache_path cache keys_zone=pages:1m;
    proxy_cache pages;
    proxy_ssl_verify on; proxy_ssl_trusted_certificate clients.pem;
    error_page 403 404 413 429 502 /error.html;
    client_max_body_size 1k;
    gzip on; gzip_min_length 1;
    ssi on;
    charset utf-8;
    expires 1h;
    limit_req_zone $arg_rate zone=rate:1m rate=1r/m;
    limit_req zone=rate burst=1 nodelay;
    limit_conn_zone $arg_connections zone=connections:1m;
    limit_conn connections 1;
    set_real_ip_from BALANCER;
    real_ip_header X-Forwarded-For;
    ssl_protocols TLSv1.3;
    root pages;
"""
NAMES = "server_name shop.example; ssl_certificate shop.pem; ssl_certificate_key shop.key;"
LISTEN = "listen 127.0.0.1:HTTP_PORT; listen 127.0.0.1:TLS_PORT ssl;"
SHOP = """
    location = /sign-on { internal; client_max_body_size 0; if ($cookie_session) { return 204; } return 401; }
    location = /error.html { internal; auth_request off; }
    location / { proxy_pass http://127.0.0.1:9000; }
    location /admin { auth_request off; satisfy any; allow 192.0.2.0/24; deny all; auth_basic staff; proxy_pass http://127.0.0.1:9000; }
    location /local { allow 127.0.0.1; deny all; proxy_pass http://127.0.0.1:9000; }
    location /private { internal; alias pages; }
    location /secure { if ($scheme = http) { return 301 https://$host:TLS_PORT$request_uri; } proxy_pass http://127.0.0.1:9000; }
    location /partner { if ($ssl_client_verify != SUCCESS) { return 403; } proxy_pass http://127.0.0.1:9000; }
    location /moved { return 302 /folder/; }
    location /drop { return 444; }
    location /broken { proxy_pass http://127.0.0.1:UNUSED_PORT; }
    location /folder { }
    location /app { try_files $uri /folder/index.html; }
    location /upload { client_max_body_size 8m; proxy_pass http://127.0.0.1:9000; }
    location /raw {
        gzip off; ssi off; charset off; expires off; proxy_cache off; proxy_intercept_errors off;
        add_header Content-Security-Policy "default-src 'self'";
        proxy_pass http://127.0.0.1:9000;
    }
    location /socket {
        proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_pass http://127.0.0.1:9000;
    }
"""
# Only its address protects this site.
INTRANET = "server_name intranet.example; auth_request off; location / { return 200 intranet; }"


def block(heading, index=0):
    """Returns an nginx block of the guide, from below a heading."""
    return re.findall(r"```nginx\n(.*?)```", GUIDE.split(heading)[1], re.S)[index]


def without_tidegate():
    certificates = block("## Client certificates")
    return f"{HTTP_BLOCK} server {{ {LISTEN} {NAMES} {certificates} {SHOP} }} server {{ listen 127.0.0.4:HTTP_PORT; {INTRANET} }}"


def with_tidegate(in_front=""):
    """The same sites, changed as the guide says."""
    sites = f"""
        upstream shop_http {{ server 127.8.0.1:HTTP_PORT; keepalive 32; }}
        upstream shop_https {{ server 127.8.0.1:TLS_PORT; keepalive 32; }}
        upstream intranet {{ server 127.8.0.2:HTTP_PORT; keepalive 32; }}
        server {{
            {LISTEN} {NAMES} {block("## Client certificates")} {in_front}
            include tidegate-front.conf;
            location / {{ proxy_pass $scheme://shop_$scheme; }}
        }}
        server {{
            listen 127.8.0.1:HTTP_PORT default_server; listen 127.8.0.1:TLS_PORT ssl default_server;
            include tidegate-site.conf;
            {NAMES} {SHOP.replace("$ssl_client_", "$tidegate_ssl_client_")}
        }}
        server {{ listen 127.0.0.4:HTTP_PORT; include tidegate-front.conf; location / {{ proxy_pass http://intranet; }} }}
        server {{ listen 127.8.0.2:HTTP_PORT default_server; include tidegate-site.conf; {INTRANET} }}
    """
    return HTTP_BLOCK.replace("$ssl_client_", "$tidegate_ssl_client_") + definitions() + sites


def http2():
    """Ends a `listen` line so that it accepts HTTP/2, which has had its own directive since nginx 1.25."""
    version = subprocess.run(["nginx", "-v"], capture_output=True, text=True, check=True).stderr
    return "; http2 on;" if int(version.split(".")[1]) >= 25 else "http2;"


def definitions():
    return "include tidegate-*http.conf;\n" + block("conf.d/tidegate.conf").split("upstream site")[0]


class Service(BaseHTTPRequestHandler):
    """Responds with the request that it received, and with headers that a proxy might change."""

    protocol_version = "HTTP/1.1"

    def respond(self):
        if self.headers["Upgrade"]:
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            self.wfile.write(self.rfile.readline().upper())
            self.close_connection = True
            return

        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        # `X-Client` shows what the site makes of a certificate's headers.
        headers = sorted((name.lower(), value) for name, value in self.headers.items() if not name.startswith("Tidegate-SSL-"))
        seen = json.dumps([self.command, self.path, headers, hashlib.sha256(body).hexdigest()])
        seen += "<!--# echo var='remote_addr' -->"
        status = re.search(r"status=(\d+)", self.path)
        self.send_response(int(status[1]) if status else 200)
        own = {
            "Content-Type": "text/html",
            "Content-Length": len(seen),
            "Location": "/old/page",
            "Retry-After": 7,
            "X-Request-ID": "of-the-service",
            "X-Frame-Options": "ALLOWALL",
            "Cache-Control": "max-age=600" if "cacheable" in self.path else "no-store",
            **({"Set-Cookie": "cart=1; Path=/"} if "cookie" in self.path else {}),
            **({"X-Large": "x" * 20_000} if "large" in self.path else {}),
            **({"X-Accel-Redirect": "/private/folder/index.html"} if "download" in self.path else {}),
        }
        for name, value in own.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(seen.encode())

    do_GET = do_HEAD = do_POST = do_OPTIONS = respond

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *_):
        pass


def visit(line, *headers, body=b"", host="shop.example:HTTP_PORT", **connection):
    """Describes a request. `connection` has the options of `Sites.connect`."""
    length = [f"Content-Length: {len(body)}"] if body and "Transfer-Encoding: chunked" not in headers else []
    lines = [line if " HTTP/" in line else f"{line} HTTP/1.1", *([f"Host: {host}"] if host else []), *headers, *length]
    return "\r\n".join([*lines, "", ""]), body, connection


UPLOAD = bytes(range(256)) * 12_000
VISITS = {
    "a stranger behind single sign-on": (401, visit("GET /")),
    "a user": (200, visit("GET /orders?page=2", SESSION, "X-API-Key: key", "X-Request-ID: of-the-visitor")),
    "HEAD": (200, visit("HEAD /", SESSION)),
    "OPTIONS": (200, visit("OPTIONS /", SESSION, "Origin: https://app.example")),
    "an unusual path": (200, visit("GET //a/../b%2Fc%20d;e?f=%26", SESSION)),
    "a stranger behind satisfy any": (401, visit("GET /admin")),
    "a password": (200, visit("GET /admin", PASSWORD)),
    "a forged office address": (401, visit("GET /admin", "X-Forwarded-For: 192.0.2.7", "X-Real-IP: 192.0.2.7")),
    "the office, through a balancer": (200, visit("GET /admin", "X-Forwarded-For: 192.0.2.7", source=BALANCER)),
    "IPv6, through a balancer": (200, visit("GET /", SESSION, "X-Forwarded-For: 2001:db8::7", source=BALANCER)),
    "a visitor at a local page": (403, visit("GET /local", SESSION, "X-Forwarded-For: 127.0.0.1")),
    "the host at a local page": (200, visit("GET /local", SESSION, source="127.0.0.1")),
    "an internal location": (404, visit("GET /private/folder/index.html", SESSION)),
    "a download from there": (200, visit("GET /download", SESSION)),
    "the intranet": (200, visit("GET /", host="intranet.example", address="127.0.0.4")),
    "the intranet's name at the shop": (401, visit("GET /", host="intranet.example")),
    "a redirect to HTTPS": (301, visit("GET /secure?a=b", SESSION)),
    "its target": (200, visit("GET /secure?a=b", SESSION, host="shop.example:TLS_PORT", tls=True)),
    "a relative redirect": (302, visit("GET /moved")),
    "a relative redirect over TLS": (302, visit("GET /moved", tls=True)),
    "a directory without its slash": (301, visit("GET /folder", SESSION)),
    "the service's redirect": (302, visit("GET /?status=302", SESSION)),
    "a client certificate": (200, visit("GET /partner", SESSION, tls=True, certificate="clients")),
    "no client certificate": (403, visit("GET /partner", SESSION, tls=True)),
    "a forged certificate": (403, visit("GET /partner", SESSION, FORGED, tls=True)),
    "a forged certificate without TLS": (403, visit("GET /partner", SESSION, FORGED)),
    "a file": (200, visit("GET /folder/", SESSION)),
    "a part of a file": (206, visit("GET /folder/data.bin", SESSION, "Range: bytes=2-5")),
    "an internal redirect": (200, visit("GET /app/route", SESSION)),
    "the site's error page": (404, visit("GET /folder/missing", SESSION)),
    "the service's 403": (403, visit("GET /?status=403", SESSION)),
    "the service's 429": (429, visit("GET /?status=429", SESSION)),
    "the service's own error page": (403, visit("GET /raw?status=403", SESSION)),
    "the service's own 502": (502, visit("GET /raw?status=502", SESSION)),
    "a service that is down": (502, visit("GET /broken", SESSION)),
    "compression": (200, visit("GET /", SESSION, "Accept-Encoding: gzip")),
    "a location without filters": (200, visit("GET /raw", SESSION, "Accept-Encoding: gzip")),
    "a cacheable page": (200, visit("GET /raw/cacheable", SESSION)),
    "a stranger at that page": (401, visit("GET /raw/cacheable")),
    "a cookie": (200, visit("GET /cookie", SESSION)),
    "large response headers": (200, visit("GET /large", SESSION)),
    "an upload": (200, visit("POST /upload", SESSION, body=UPLOAD)),
    "an upload over TLS": (200, visit("POST /upload", SESSION, body=UPLOAD, tls=True)),
    "a chunked upload": (200, visit("POST /upload", SESSION, "Transfer-Encoding: chunked", body=b"5\r\nhello\r\n0\r\n\r\n")),
    "too large an upload": (413, visit("POST /", SESSION, body=UPLOAD)),
    "a stranger's upload": (401, visit("POST /upload", body=UPLOAD)),
    "a WebSocket": (101, visit("GET /socket", SESSION, "Connection: Upgrade", "Upgrade: websocket")),
    "limit_req, first": (200, visit("GET /?rate=a", SESSION)),
    "limit_req, second": (200, visit("GET /?rate=a", SESSION)),
    "limit_req, third": (503, visit("GET /?rate=a", SESSION)),
    "limit_conn": (200, visit("GET /?connections=a", SESSION)),
    "a host in capitals": (302, visit("GET /moved", host="SHOP.example.:HTTP_PORT")),
    "another host in the request line": (302, visit("GET http://shop.example/moved", host="intranet.example")),
    "HTTP/1.0 without a host": (200, visit("GET /folder/data.bin HTTP/1.0", SESSION, host=None)),
}


class Sites(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.keys = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        for name in ["shop", "clients"]:
            options = f"-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -keyout {name}.key -out {name}.pem"
            run("openssl", "req", *options.split(), cwd=cls.keys)

    def setUp(self):
        self.stack = self.enterContext(ExitStack())
        self.folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self.ports = {name: free_port() for name in ["HTTP_PORT", "TLS_PORT", "UNUSED_PORT", "8080", "9000", "9090"]}
        self.ports["8000"] = self.ports["HTTP_PORT"]
        service = self.stack.enter_context(ThreadingHTTPServer(("127.0.0.1", self.ports["9000"]), Service))
        threading.Thread(target=service.serve_forever, args=[0.05], daemon=True).start()
        self.stack.callback(service.shutdown)

    def with_ports(self, text):
        return re.sub(rf"(?<=:)({'|'.join(self.ports)})\b", lambda name: str(self.ports[name[0]]), text)

    def start_node(self, quota=100_000, shadow=False, policies=None, settings=""):
        settings = re.search(r"```toml\n(.*?)```", GUIDE, re.S)[1] + 'headers.host = "X-Forwarded-Host"\n' + settings
        (self.folder / "node.toml").write_text(self.with_ports(settings))
        (self.folder / "policies.toml").write_text(policies or POLICIES % (json.dumps(shadow), quota))
        log = self.folder / "node.log"
        spawn(self.stack, PROGRAM, "serve", "--config", "node.toml", cwd=self.folder, log=log)
        wait_until("the node is ready", lambda: request(self.ports["9090"], "/readyz")[0] == 200, TIMEOUT, retry_on=OSError, details=log.read_text)

    def write_nginx(self, sites, workers=1):
        """Returns a directory with these sites, and the command that runs them there."""
        home = Path(tempfile.mkdtemp(dir=self.folder))
        shipped = [*(ROOT / "deploy/gateways").glob("*.conf"), *(ROOT / "tests/gateways/release-0.6/nginx").iterdir()]
        for path in [*shipped, *self.keys.iterdir()]:
            (home / path.name).write_text(path.read_text().replace("/var/log/nginx/", ""))
        (home / "pages/folder").mkdir(parents=True)
        for name in ["pages/error.html", "pages/folder/index.html", "pages/folder/data.bin"]:
            (home / name).write_text(name)
            os.utime(home / name, (1e9, 1e9))
        (home / "users").write_text("ann:{PLAIN}secret\n")

        temp = "".join(f"{kind}_temp_path temp; " for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
        main = f"{'user root;' * (os.geteuid() == 0)} daemon off; pid pid; worker_processes {workers}; events {{}}"
        sites = self.with_ports(sites).replace("BALANCER", BALANCER).replace("/var/log/nginx/", "")
        (home / "nginx.conf").write_text(f"{main} http {{ {temp} {sites} }}")
        return home, ["nginx", "-p", home, "-c", "nginx.conf", "-e", "stderr"]

    def start_nginx(self, sites, stack=None, **options):
        self.home, command = self.write_nginx(sites, **options)
        log = self.home / "errors.log"
        self.nginx = spawn(stack or self.stack, *command, log=log, start_new_session=True)
        wait_until("nginx listens", lambda: (self.home / "pid").exists() or log.read_text(), TIMEOUT)
        self.assertEqual(log.read_text(), "")

    def connect(self, address="127.0.0.1", source=VISITOR, tls=False, certificate=None):
        connection = socket.create_connection((address, self.ports["TLS_PORT" if tls else "HTTP_PORT"]), TIMEOUT, (source, 0))
        if not tls:
            return connection
        context = ssl.create_default_context(cafile=self.keys / "shop.pem")
        if certificate:
            context.load_cert_chain(self.keys / f"{certificate}.pem", self.keys / f"{certificate}.key")
        return context.wrap_socket(connection, server_hostname="shop")

    def send(self, head, body, options):
        """Returns a response's status, headers and body."""
        with self.connect(**options) as connection, closing(HTTPResponse(connection, method=head.split()[0])) as response:
            connection.sendall(self.with_ports(head).encode() + body)
            response.begin()
            if response.status == 101:
                connection.sendall(b"hello\n")
            content = response.fp.readline() if response.status == 101 else response.read()
            return response.status, sorted((name.lower(), value) for name, value in response.getheaders()), content

    def observe(self, sites):
        """Returns each visit's response without its rate limit headers, the visits that had those, and the site's log."""
        responses, limited = {}, set()
        with ExitStack() as stack:
            self.start_nginx(sites, stack)
            for name, (expected, description) in VISITS.items():
                status, headers, body = self.send(*description)
                self.assertEqual(status, expected, f"{name}\n{(self.home / 'errors.log').read_text()}")
                if any(LIMIT_HEADER.match(header) for header, _ in headers):
                    limited.add(name)
                kept = [(header, value) for header, value in headers if not LIMIT_HEADER.match(header) and header != "connection"]
                responses[name] = [(header, header not in ("date", "expires") and value) for header, value in kept], body
            self.nginx.send_signal(signal.SIGQUIT)
            self.nginx.wait(TIMEOUT)
        return responses, limited, sorted((self.home / "own.log").read_text().splitlines())

    def assert_unchanged(self):
        """Returns the visits whose responses gained rate limit headers."""
        before, _, log_before = self.observe(without_tidegate())
        after, limited, log_after = self.observe(with_tidegate())
        for name in VISITS:
            with self.subTest(name):
                self.assertEqual(before[name], after[name])
        self.assertEqual(log_before, log_after)
        return limited

    def test_an_allowed_request_gains_only_rate_limit_headers(self):
        self.start_node()
        self.assertEqual(self.assert_unchanged(), set(VISITS))

    def test_shadow_mode_changes_nothing(self):
        self.start_node(quota=1, shadow=True)
        self.assertEqual(self.assert_unchanged(), set())

    def test_failing_open_changes_nothing(self):
        self.assertEqual(self.assert_unchanged(), set())

    def test_every_location_is_limited_and_charged_once(self):
        self.start_node(quota=3)
        self.start_nginx(with_tidegate())
        paths = ["/", "/admin", "/moved", "/app/route", "/folder/missing", "/raw", "/download"]
        for number, path in enumerate(paths):
            with self.subTest(path):
                responses = [self.send(*visit(f"GET {path}", SESSION, PASSWORD, source=f"127.0.1.{number}")) for _ in range(4)]
                self.assertEqual([dict(headers)["x-ratelimit-remaining"] for _, headers, _ in responses], list("2100"))
                self.assertEqual([status == 429 for status, _, _ in responses], [False, False, False, True])
                self.assertEqual(json.loads(responses[-1][2])["status"], 429)

    def test_a_visitor_cannot_choose_its_host(self):
        self.start_node(quota=3)
        self.start_nginx(with_tidegate())
        visits = [
            visit("GET /", SESSION),
            visit("GET /", SESSION, "X-Forwarded-Host: other.example"),
            visit("GET http://shop.example/", SESSION, host="other.example"),
            visit("GET /", SESSION, host="SHOP.example."),
        ]
        self.assertEqual([self.send(*one)[0] for one in visits], [200, 200, 200, 429])

    def test_the_site_is_not_reachable_around_the_check(self):
        self.start_nginx(with_tidegate())
        for forged in [[], ["X-Forwarded-For: 127.8.8.8"], ["X-Forwarded-For: 192.0.2.7"]]:
            for address, source, tls in [("127.8.0.1", "127.0.0.1", False), ("127.8.0.1", BALANCER, True), ("127.8.0.2", VISITOR, False)]:
                status, _, body = self.send(*visit("GET /", SESSION, *forged, address=address, source=source, tls=tls))
                self.assertEqual(status, 403)
                self.assertIn(b"only through", body)

    def test_a_client_certificate_cannot_be_forged_over_grpc_or_beside_the_front_server(self):
        whoami = 'location / { return 200 "$tidegate_ssl_client_verify $tidegate_ssl_client_s_dn"; }'
        certificates = NAMES + block("## Client certificates")
        self.start_nginx(f"""access_log off; {definitions()}
            server {{ listen 127.0.0.1:TLS_PORT ssl; {certificates} include tidegate-front.conf; location / {{ grpc_pass grpcs://127.8.0.1:TLS_PORT; }} }}
            server {{ listen 127.8.0.1:TLS_PORT ssl HTTP2; include tidegate-site.conf; {NAMES} {whoami} }}
            server {{ listen 127.0.0.4:TLS_PORT ssl; {certificates} {whoami} }}""".replace("HTTP2;", http2()))
        for address in ["127.0.0.1", "127.0.0.4"]:
            for certificate, expected in [(None, b"NONE "), ("clients", b"SUCCESS CN=clients")]:
                forged = visit("GET /", FORGED, "Tidegate-SSL-Client-S-DN: CN=admin", address=address, tls=True, certificate=certificate)
                self.assertEqual(self.send(*forged)[2], expected)

    def test_a_front_location_that_drops_the_included_headers_fails_at_once(self):
        self.start_nginx(with_tidegate("location /orders { proxy_set_header X-Own 1; proxy_pass http://shop_http; }"))
        status, _, body = self.send(*visit("GET /orders", SESSION))
        self.assertEqual((status, body.split()[:2]), (500, [b"Move", b"proxy_set_header"]))

    def test_checking_only_some_paths(self):
        sites = with_tidegate(block("## Fail closed"))
        self.start_nginx(sites.replace("location / { proxy_pass $scheme://shop_$scheme; }", block("## Check only some paths")))
        paths = ["/", "/api/orders", "//api/orders", "/x/../%61pi/orders"]
        self.assertEqual([self.send(*visit(f"GET {path}", SESSION))[0] for path in paths], [200, 503, 503, 503])

    def test_a_dropped_request_gets_no_response(self):
        self.start_nginx(with_tidegate())
        self.assertRaises(ConnectionError, self.send, *visit("GET /drop"))

    def test_failing_closed(self):
        # A misspelled value must not serve requests unbilled.
        for line in [block("## Fail closed"), "set $tidegate_on_failure close;"]:
            with ExitStack() as stack:
                self.start_nginx(with_tidegate(line), stack)
                status, headers, _ = self.send(*visit("GET /", SESSION))
                self.assertEqual((status, dict(headers)["retry-after"]), (503, "1"))
                self.assertEqual(self.send(*visit("GET /", address="127.0.0.4"))[0], 200)
            wait_until("nginx has ended", lambda: not is_listening(self.ports["HTTP_PORT"]), TIMEOUT)

    def test_nginx_rejects_an_unsafe_conversion(self):
        for old, new, error in [
            ("127.8.0.2", "127.8.0.1", "duplicate default server"),
            ("include tidegate-site.conf;", "include tidegate-site.conf; ssl_verify_client on;", "is duplicate"),
            ("include tidegate-site.conf;", "include tidegate-site.conf; real_ip_header X-Real-IP;", "is duplicate"),
        ]:
            _, command = self.write_nginx(with_tidegate().replace(old, new))
            self.assertRaisesRegex(RuntimeError, error, run, *command, "-t")

    def test_the_guides_site_with_tls(self):
        self.start_node(quota=1)
        site = block("## Add it to your site").replace(":443", ":TLS_PORT").replace(" 443", " 127.0.0.1:TLS_PORT")
        self.start_nginx("access_log off;" + definitions() + site.replace("# The rest", 'return 200 "$scheme $remote_addr";#'))
        responses = [self.send(*visit("GET /", tls=True)) for _ in range(2)]
        self.assertEqual((responses[0][2], responses[1][0]), (f"https {VISITOR}".encode(), 429))

    def test_a_reload_fails_no_request(self):
        self.start_node()
        self.start_nginx(with_tidegate("access_log front.log own;"), workers=2)

        def send(number):
            if number % 60 == 30:
                self.nginx.send_signal(signal.SIGHUP)
            # An old worker closes a connection that has sent nothing yet, with or without Tidegate.
            with suppress(ConnectionError):
                self.send(*visit("GET /moved"))

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(send, range(300)))
        self.assertEqual({line.split()[6] for line in (self.home / "front.log").read_text().splitlines()}, {"302"})

    def test_a_replay_of_the_log_denies_the_same_requests(self):
        (self.folder / "customers.csv").write_text("api_key,customer,tier\nk1,acme,pro\nk2,acme,pro\nk3,globex,\n")
        self.start_node(policies=PLANS, settings='[customers]\nsource = "file:customers.csv"\n')
        with_keys = '$msec $remote_addr "$request" $status $http_x_api_key'
        guide = block("conf.d/tidegate.conf").replace("    include tidegate-front", "    access_log keys.log keys; include tidegate-front")
        self.start_nginx(f"access_log off; log_format keys '{with_keys}'; include tidegate-*http.conf; {guide}")

        draw = random.Random(1).choice
        paths = ["/login?next=/", "//x/../%6Cogin", "/api/orders", "/api/users/7", "/news"]
        lines = [f"{draw(['GET', 'POST'])} {draw(paths)}" for _ in range(50)]
        visits = [visit(line, f"X-API-Key: k{draw('1234')}", source=draw([VISITOR, BALANCER])) for line in lines]
        statuses = [self.send(*one)[0] for one in visits]
        self.assertEqual(set(statuses), {200, 401, 429})

        def denied_in(name, *options):
            """Whether each line is denied, from replays of the log up to that line."""
            path = self.home / name
            wait_until("nginx has logged", lambda: path.read_text().count("\n") == len(visits), TIMEOUT)
            log = path.read_text().splitlines(keepends=True)
            replay = [f"{PROGRAM}-sim", "replay", "--json", *options, "policies.toml", "-"]
            totals = [json.loads(run(*replay, input="".join(log[: end + 1]), cwd=self.folder))["denied"] for end in range(len(log))]
            return [total > before for before, total in zip([0, *totals], totals, strict=False)]

        self.assertEqual(denied_in("keys.log", "--format", with_keys, "--customers", "node.toml"), [status != 200 for status in statuses])
        # The guide's format has no keys, so it can test only the login.
        self.assertEqual(denied_in("tidegate.log"), [status != 200 and "ogin" in line for status, line in zip(statuses, lines, strict=True)])

    def test_files_of_0_6_keep_working_beside_the_new_ones(self):
        self.start_node(quota=3)
        old = "server { listen 127.0.0.5:HTTP_PORT; include tidegate-server.conf; location / { proxy_pass http://127.0.0.1:9000; } }"
        self.start_nginx(f"access_log off; include tidegate-*http.conf; {block('conf.d/tidegate.conf')} {old}")
        for address, source in [("127.0.0.5", VISITOR), ("127.0.0.1", BALANCER)]:
            statuses = [self.send(*visit("GET /", address=address, source=source))[0] for _ in range(4)]
            self.assertEqual(statuses, [200, 200, 200, 429])


if __name__ == "__main__":
    unittest.main(verbosity=2)
