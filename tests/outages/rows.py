"""The rows of the table. Each is a function that prepares a directory and returns the command to run in it."""

import os
import re
import shutil
import subprocess
from functools import partial
from pathlib import Path

from testbed import PROGRAM, ROOT, free_port

TOOLS = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "tools"
SERVICES = ROOT / "tests/outages/services"
PYTHON = ROOT / "clients/python/.venv/bin/python"

# A fenced block after a line that holds only the file's path.
FILE_BLOCK = re.compile(r"^`(?:\S*/)?([\w.-]+)`:\n\n```\w*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SHIPPED_FILE = re.compile(r"\.\./deploy/gateways/([\w.-]+)\)")
# The recipes list their second node in a comment.
SECOND_NODE = re.compile(r"^(\s*)# (?=.*\b8081\b)", re.MULTILINE)
NGINX_COMMAND = ["nginx", "-p", ".", "-c", "main.conf", "-e", "stderr"]
NGINX_MAIN = """daemon off; master_process off; pid nginx.pid; events {} http { access_log off;
client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
include tidegate-*http.conf; include tidegate.conf; }"""


def recipe_files(page):
    """Returns the files of a gateway's recipe by name, with the second node enabled."""
    text = (ROOT / f"docs/recipes/gateways/{page}.md").read_text()
    shipped = [(name, (ROOT / "deploy/gateways" / name).read_text()) for name in SHIPPED_FILE.findall(text)]
    return {name: SECOND_NODE.sub(r"\1", content) for name, content in FILE_BLOCK.findall(text) + shipped}


def write_files(directory, ports, files):
    """Writes a gateway's files. `ports` maps the ports in the recipes to the real ones."""
    assert any("8081" in text for text in files.values()), f"{directory.name} is not configured for a second node"
    for name, text in files.items():
        text = re.sub(r"\b\d{4}\b", lambda port: str(ports.get(int(port[0]), port[0])), text)
        text = text.replace("/var/log/nginx/", "")
        # Abstract sockets are shared by the whole machine.
        text = text.replace("abns@tidegate", f"abns@tidegate-{ports[8000]}")
        (directory / name).write_text(text)


def prebuilt(command, _directory, _ports):
    return command


def go(directory, _ports):
    # Match clients/go/check, so that the standard library comes from its build cache.
    race = {"CGO_ENABLED": "1", "CC": "gcc", "GOFLAGS": "-race"} if shutil.which("gcc") else {}
    build = ["go", "build", "-buildvcs=false", "-o", directory / "service"]
    subprocess.run(build, cwd=SERVICES / "go", env={**os.environ, **race}, check=True)
    return [directory / "service"]


def nginx(directory, ports):
    write_files(directory, ports, {**recipe_files("nginx"), "main.conf": NGINX_MAIN})
    return NGINX_COMMAND


def envoy(directory, ports):
    write_files(directory, ports, recipe_files("envoy"))
    return ["envoy", "-c", "envoy.yaml", "--disable-hot-restart", "--concurrency", "1", "-l", "warning"]


def caddy(directory, ports):
    files = recipe_files("caddy")
    # Another Caddy may hold the admin port.
    config = "{\n\tadmin off\n\tdefault_bind 127.0.0.1\n}\n" + files["Caddyfile"]
    write_files(directory, {**ports, 8001: free_port()}, {**files, "Caddyfile": config})
    return ["caddy", "run", "--config", "Caddyfile"]


def haproxy(directory, ports):
    write_files(directory, ports, recipe_files("haproxy"))
    return ["haproxy", "-db", "-f", "haproxy.cfg"]


def kong(directory, ports):
    """Runs the plugin in nginx's Lua module, with the stand-in for Kong in tests/gateways."""
    modules = TOOLS / "nginx/usr/lib/nginx/modules"
    if not modules.exists():
        modules = Path("/usr/lib/nginx/modules")
    loads = f"load_module {modules}/ndk_http_module.so; load_module {modules}/ngx_http_lua_module.so;\n"

    harness = ROOT / "tests/gateways"
    config = (harness / "kong.conf").read_text().replace("HOME", str(harness))
    config = config.replace('"127.0.0.1:8080"', '"127.0.0.1:8080", "127.0.0.1:8081"')
    write_files(directory, ports, {"main.conf": loads + NGINX_MAIN, "tidegate.conf": config})
    return NGINX_COMMAND


ROWS = {
    "express": partial(prebuilt, ["node", SERVICES / "express.mjs"]),
    "fastapi": partial(prebuilt, [PYTHON, SERVICES / "fastapi_app.py"]),
    "django": partial(prebuilt, [PYTHON, SERVICES / "django_app.py"]),
    "go": go,
    "axum": partial(prebuilt, [PROGRAM.parent / "examples/axum"]),
    "nginx": nginx,
    "envoy": envoy,
    "caddy": caddy,
    "haproxy": haproxy,
    "kong": kong,
}
