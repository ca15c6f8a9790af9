"""Runs the examples in docs/recipes/from-nginx-and-kong.md, and compares nginx's own decisions with a node's.

No bucket refills within 20 s, so the results do not depend on the machine's speed. TIDEGATE names the node's program.
"""

import itertools
import re
import socket
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, as_completed, wait

sys.dont_write_bytecode = True
from recipes import NGINX_TEMP_PATHS, TIMEOUT, Kong, Recipe, before, edited, files_of, snippet
from testbed import ROOT, request

PAGE = "recipes/from-nginx-and-kong.md"
NGINX_EXAMPLE = snippet(PAGE, "From nginx", 0)
NGINX_POLICY = snippet(PAGE, "From nginx", 1)
KONG_EXAMPLE = snippet(PAGE, "From Kong", 0)
KONG_POLICY = snippet(PAGE, "From Kong", 1)
RETAINED_LOCATIONS = snippet(PAGE, "What stays in the gateway")

SERVICE = "server { listen 127.0.0.1:9000; return 200; }"
RETAINED_ZONES = """
limit_conn_zone $binary_remote_addr zone=downloads:1m;
limit_req_zone $binary_remote_addr zone=reports:1m rate=1r/m;
"""
SEARCH = {"path": "/search/books"}


def main_conf(http):
    return f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {NGINX_TEMP_PATHS} {http} }}"


def inline_code(pattern):
    """Returns the page's only inline code that matches, so that its tables and prose are tested too."""
    (code,) = re.findall(f"`({pattern})`", (ROOT / "docs" / PAGE).read_text())
    return code


class Nginx(Recipe):
    page = "recipes/gateways/nginx.md"
    command = "nginx -p . -c main.conf -e stderr"

    def start_with_tidegate(self, policy, *edits, http=""):
        """Starts a node and the nginx guide's configuration, and returns the gateway's port."""
        files = edited(self.files(), ("/var/log/nginx/", ""), *edits)
        files["main.conf"] = main_conf(f"{http} include tidegate-front-http.conf; include tidegate.conf;")
        self.start_node(files, policy)
        return self.start_gateway(files)

    def assert_both_decide(self, requests, expected, *edits):
        """Applies the edits to the page's example and policy, and sends the requests through each."""
        examples = edited({"nginx": NGINX_EXAMPLE, "policy": NGINX_POLICY}, *edits)
        ports = {
            "limit_req": self.start_gateway({"main.conf": main_conf(examples["nginx"] + SERVICE)}),
            "Tidegate": self.start_with_tidegate(examples["policy"]),
        }

        for limiter, port in ports.items():
            with self.subTest(limiter):
                self.assertEqual([self.get(port, **options).status for options in requests], expected)

    def test_burst_is_one_larger(self):
        other_address = {**SEARCH, "source": "127.0.0.3"}
        self.assert_both_decide([SEARCH] * 7 + [other_address], [200] * 5 + [429, 429, 200])

    def test_no_burst_is_a_burst_of_one(self):
        self.assert_both_decide([SEARCH] * 3, [200, 429, 429], (" burst=4", ""), ("burst = 5", inline_code("burst = 1")))

    def test_requests_without_a_key_are_not_counted(self):
        ann = {**SEARCH, "headers": {"X-API-Key": "ann"}}
        bob = {**SEARCH, "headers": {"X-API-Key": "bob"}}
        self.assert_both_decide(
            [SEARCH] * 7 + [ann] * 6 + [bob],
            [200] * 12 + [429, 200],
            ("$binary_remote_addr", "$http_x_api_key"),
            ('key = ["ip"]', inline_code(r'key = \["api_key"\]')),
            ('match = { route = "/search/**" }', inline_code("match = { api_key[^`]*")),
        )

    def test_locations_share_a_zone(self):
        second_location = "location /b/ { limit_req zone=search burst=4 nodelay; limit_req_status 429; proxy_pass http://127.0.0.1:9000; }"
        self.assert_both_decide(
            [{"path": "/a/1"}, {"path": "/b/1"}] * 4,
            [200] * 5 + [429] * 3,
            ("location /search/", f"{second_location} location /a/"),
            ('match = { route = "/search/**" }', inline_code("match = { route = { in [^`]*")),
        )

    def test_site_wide_limit_exempts_a_location_with_its_own(self):
        site_zone = "limit_req_zone $binary_remote_addr zone=site:1m rate=1r/m;"
        site_limit = "limit_req zone=site; limit_req_status 429; location / { proxy_pass http://127.0.0.1:9000; }"
        site_policy = f"""
            [[policy]]
            name = "site"
            {inline_code("match = { route = { not [^`]*")}
            key = ["ip"]
            limit = [{{ name = "rate", quota = 1, window = "1m", algorithm = "token-bucket" }}]
        """
        self.assert_both_decide(
            [{"path": "/"}] * 2 + [SEARCH] * 6,
            [200, 429] + [200] * 5 + [429],
            before("limit_req_zone", site_zone),
            before("location /search/", site_limit),
            before("[[policy]]", site_policy),
        )

    def test_shadow_policy_sees_the_requests_that_nginx_denies(self):
        zone, _, server = NGINX_EXAMPLE.partition("\n")
        location = re.search(r"location .*?}", server, re.S)[0]
        policy = NGINX_POLICY.replace("key =", "shadow = true\nkey =")
        port = self.start_with_tidegate(policy, before("location / {\n", location), http=zone + SERVICE)

        self.assertEqual([self.get(port, **SEARCH).status for _ in range(7)], [200] * 5 + [429] * 2)
        metrics = request(self.ports["9090"], "/metrics")[1]
        self.assertIn('rate_limit_exceeded_total{policy="search",limit="rate"} 2\n', metrics)

    def test_delay_still_queues_in_the_site(self):
        port = self.start_with_tidegate(NGINX_POLICY, before("location / {\n", RETAINED_LOCATIONS), http=RETAINED_ZONES + SERVICE)

        with ThreadPoolExecutor(6) as pool:
            visits = [pool.submit(self.get, port, "/reports/1") for _ in range(6)]
            try:
                first_four = list(itertools.islice(as_completed(visits, TIMEOUT), 4))
                self.assertEqual(sorted(visit.result().status for visit in first_four), [200, 200, 200, 503])
                self.assertEqual(len(wait(visits, timeout=0.2).not_done), 2)
            finally:
                # Ends the delayed requests, which would otherwise wait for minutes.
                self.gateway.kill()

    def test_limit_conn_still_counts_each_visitor_in_the_site(self):
        service = self.stack.enter_context(socket.create_server(("127.0.0.1", self.ports["9000"])))
        service.settimeout(TIMEOUT)
        port = self.start_with_tidegate(NGINX_POLICY, before("location / {\n", RETAINED_LOCATIONS), http=RETAINED_ZONES)

        # The service never responds, so these downloads stay open.
        for source in ["127.0.0.2", "127.0.0.2", "127.0.0.3"]:
            visitor = self.stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT, (source, 0)))
            visitor.sendall(b"GET /downloads/1 HTTP/1.1\r\nHost: shop.example\r\n\r\n")
            self.stack.enter_context(service.accept()[0])

        self.assertEqual(self.get(port, "/downloads/1", source="127.0.0.2").status, 503)


class KongPolicy(Recipe):
    """Sends the node the headers that the Kong plugin would, and expects the quotas in Kong's configuration."""

    def setUp(self):
        super().setUp()
        self.start_node(files_of(Kong.page), KONG_POLICY)
        self.default_quotas, self.pro_quotas = [
            (int(minute), int(hour)) for minute, hour in re.findall(r"minute: (\d+), hour: (\d+)", KONG_EXAMPLE)
        ]

    def authorize(self, headers):
        headers = {"X-Original-URI": "/orders/1", "X-Original-Method": "GET", "X-Forwarded-For": "192.0.2.1", **headers}
        return self.get(self.ports["8080"], "/v1/authorize", "127.0.0.1", headers)

    def assert_quotas(self, quotas, headers_of_caller):
        per_minute, per_hour = quotas

        # If a new minute begins during the requests, start over with another caller.
        for caller in range(1, 4):
            minute = time.time() // 60
            responses = [self.authorize(headers_of_caller(caller)) for _ in range(per_minute + 1)]
            if time.time() // 60 == minute:
                break

        self.assertEqual([response.status for response in responses], [200] * per_minute + [429])
        self.assertEqual(responses[0].getheader("RateLimit-Policy"), f'"minute";q={per_minute};w=60, "hour";q={per_hour};w=3600')
        self.assertEqual(int(responses[-1].getheader("X-RateLimit-Reset")), (minute + 1) * 60)
        self.assertEqual(self.authorize(headers_of_caller(99)).status, 200)

    def test_consumer_gets_the_default_quotas(self):
        self.assert_quotas(self.default_quotas, lambda caller: {"X-User-ID": f"consumer-{caller}"})

    def test_tagged_consumer_gets_its_own_quotas(self):
        self.assert_quotas(self.pro_quotas, lambda caller: {"X-User-ID": f"consumer-{caller}", "X-Tier": "pro"})

    def test_visitor_without_a_consumer_is_counted_by_address(self):
        self.assert_quotas(self.default_quotas, lambda caller: {"X-Forwarded-For": f"192.0.2.{caller}"})


if __name__ == "__main__":
    unittest.main(verbosity=2)
