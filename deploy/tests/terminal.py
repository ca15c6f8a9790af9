"""A user's terminal beside a Compose project: Bash, with the published ports and a stand-in for `docker`."""

import os
import shlex
import subprocess
import sys
from typing import TYPE_CHECKING

import image
from containers import run

if TYPE_CHECKING:
    from test_compose import Project

HOST = "host"

# Hands each `docker` command to the test. Like the real one, `run` consumes its standard input.
DOCKER = """
docker() {{
    [[ " $* " != *" run "* ]] || cat >/dev/null
    echo "${{*@Q}}" >&{requests}
    local output
    IFS= read -rd '' -u {responses} output
    printf %s "$output"
}}
"""

# Publishes a port as Docker does: the container sees connections from another address than its own.
FORWARD = """
import asyncio, sys

async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()

async def main(address, port, container, target):
    async def connect(reader, writer):
        far_reader, far_writer = await asyncio.open_connection(container, target)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    server = await asyncio.start_server(connect, address, port)
    print(flush=True)
    await server.serve_forever()

asyncio.run(main(*sys.argv[1:]))
"""


class Terminal:
    """Runs in a network of its own, which stands in for the user's machine. Knows the commands in deploy/README.md."""

    def __init__(self, project: "Project") -> None:
        self.project = project
        self.containers = project.containers
        # Grafana cannot be installed everywhere.
        self.services = [name for name, service in project.services.items() if "networks" in service and name != "grafana"]
        for name in [HOST, *self.services]:
            self.containers.plug_in(name)

    def paste(self, text: str) -> str:
        """Sends all lines to the shell at once, and returns its output. A failed command is an error."""
        requests, request_end = os.pipe()
        response_end, responses = os.pipe()
        output = self.containers.directory / "terminal.log"
        with output.open("w") as log:
            shell = subprocess.Popen(
                self.containers.beside(HOST, "bash", "-e"),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                pass_fds=(request_end, response_end),
                env={"PATH": os.environ["PATH"]},
                text=True,
            )
        os.close(request_end)
        os.close(response_end)

        with shell, open(requests) as commands, open(responses, "w") as results:
            shell.stdin.write(DOCKER.format(requests=request_end, responses=response_end) + text)
            shell.stdin.close()
            for command in commands:
                print(self.docker(shlex.split(command)), end="\0", file=results, flush=True)
        assert shell.returncode == 0, output.read_text()
        return output.read_text()

    def docker(self, words: list[str]) -> str:
        match words:
            case ["build", "-f", "deploy/Dockerfile", "-t", "tidegate", "."]:
                return ""  # the project has unpacked the image
            case ["compose", "-f", "deploy/compose.yaml", *arguments]:
                return self.compose(arguments)
            case ["network", "disconnect", network, container]:
                self.disconnect(container.removeprefix("tidegate-").removesuffix("-1"), network.removeprefix("tidegate_"))
                return ""
        raise NotImplementedError(f"docker {shlex.join(words)}")

    def compose(self, words: list[str]) -> str:
        match words:
            case ["up", "-d", "--wait"]:
                self.up(self.services)
            case ["up", "-d", "--wait", "--force-recreate", "--no-deps", name]:
                self.stop(name)
                run(*self.containers.beside(name, "ip", "route", "flush", "type", "blackhole"))
                self.up([name])
            case ["run", "--rm", "-T", "--entrypoint", program, name, *arguments]:
                assert self.project.up(name, [program, *arguments]).wait(timeout=20) == 0, self.containers.log(name)
                return self.containers.log(name)
            case ["down"]:
                for name in self.services:
                    self.stop(name)
                self.containers.running.clear()
            case _:
                raise NotImplementedError(f"docker compose {shlex.join(words)}")
        return ""

    def up(self, names: list[str]) -> None:
        """Returns as soon as every health check passes, which is sooner than Docker would."""
        for name in names:
            self.project.up(name)
            for port in self.project.services[name].get("ports", []):
                self.publish(name, *port.split(":"))

        for name in names:
            if health_check := self.project.services[name].get("healthcheck"):
                command = self.containers.beside(name, image.PROGRAM, *health_check["test"][2:])
                self.containers.wait_until(lambda it=command: subprocess.run(it, capture_output=True).returncode == 0, name)

    def publish(self, name: str, address: str, port: str, target: str) -> None:
        arguments = [address, port, self.containers.addresses[name], target]
        forwarder = subprocess.Popen(self.containers.beside(HOST, sys.executable, "-c", FORWARD, *arguments), stdout=subprocess.PIPE)
        self.containers.running[f"{name}:{port}"] = forwarder
        with forwarder.stdout:
            assert forwarder.stdout.readline(), f"port {port} is taken"

    def stop(self, name: str) -> None:
        """Stops a service and its published ports."""
        for process in list(self.containers.running):
            if process.split(":")[0] == name:
                self.containers.stop(process)

    def disconnect(self, name: str, network: str) -> None:
        assert network in self.project.services[name]["networks"], f"{name} is not in {network}"
        for other in self.services:
            if other != name and network in self.project.services[other]["networks"]:
                run(*self.containers.beside(name, "ip", "route", "add", "blackhole", self.containers.addresses[other]))
