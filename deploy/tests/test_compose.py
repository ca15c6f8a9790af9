"""`deploy/compose.yaml`, as a container engine would run it: its names, networks, volumes and users."""

import itertools
import json
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import image
import yaml
from compose_spec import PyCompose
from containers import Containers, run
from terminal import HOST, Terminal

# Host programs that stand in for other images, with the arguments that those images use.
OTHER_IMAGES = {
    "redis": ["redis-server", "--protected-mode", "no", "--dir", "/data"],
    "prom/prometheus": ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/tmp"],
}


class Project:
    """The services of a Compose file. Covers what ours uses."""

    def __init__(self, file, containers):
        self.folder = file.parent
        project = yaml.safe_load(file.read_text())
        PyCompose.from_json(json.dumps(project)).validate()
        self.services = project["services"]
        self.volumes = project["volumes"]
        self.containers = containers
        self.image = image.unpack(containers.directory)

    def up(self, name, entrypoint=None):
        """Starts a service, after those that have to end before."""
        service = self.services[name]
        for before, options in service.get("depends_on", {}).items():
            if before not in self.containers.running:
                assert options["condition"] == "service_completed_successfully"
                assert self.up(before).wait(timeout=20) == 0, self.containers.log(before)

        ours = service["image"] == "tidegate"
        program = self.image.entrypoint if ours else OTHER_IMAGES[service["image"].split(":")[0]]
        command = program + service.get("command", self.image.command if ours else [])
        return self.containers.start(
            name,
            self.image.files if ours else None,
            entrypoint or service.get("entrypoint", command),
            user=self.image.user if ours else "0:0",
            environment={"PATH": "/usr/local/bin:/usr/bin", **service.get("environment", {})},
            volumes=[self.volume(text, ours) for text in service.get("volumes", [])],
            hosts=self.hosts(service),
            read_only=service.get("read_only", False),
        )

    def volume(self, text, ours):
        source, target, *options = text.split(":")
        writable = options != ["ro"]
        if source.startswith("."):
            path = (self.folder / source).resolve()
            assert path.exists(), f"there is no {path}"
            return path, target, writable
        assert source in self.volumes, f"there is no volume {source}"
        path = self.containers.directory / f"volume-{source}"
        path.mkdir(exist_ok=True)
        # An empty volume is populated from the image's contents at that path.
        begin = f"{self.image.files}{target}"
        if ours and Path(begin).exists() and not any(path.iterdir()):
            run("cp", "--archive", "--no-target-directory", begin, str(path))
        return path, target, writable

    def hosts(self, service):
        """The names that a service can look up: those of services in its networks, and their aliases there."""
        names = {}
        for name, address in self.containers.addresses.items():
            options = self.services.get(name, {}).get("networks", [])
            for network in set(service.get("networks", [])) & set(options):
                aliases = options[network].get("aliases", []) if isinstance(options, dict) else []
                names.update({alias: address for alias in [name, *aliases]})
        return names


class Compose(unittest.TestCase):
    def test_three_regions_share_a_limit(self):
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            project = Project(image.DEPLOY / "compose.yaml", containers)
            connected = [name for name, service in project.services.items() if "networks" in service]
            connected.remove("grafana")  # it cannot be installed everywhere
            for name in connected:
                containers.plug_in(name)
            for name in connected:
                project.up(name)
            for region in ("eu", "us", "ap"):
                containers.wait_until(lambda region=region: is_connected(containers.get(region, "localhost:9090/readyz")), region)

            health_check = project.services["eu"]["healthcheck"]["test"]
            self.assertEqual(health_check[:2], ["CMD", "tidegate"])
            run(*containers.beside("eu", image.PROGRAM, *health_check[2:]))

            # One region exhausts the quota, and another then denies.
            def check(region, cost):
                command = containers.beside(region, image.PROGRAM, "check", "--cost", str(cost), "api_key=k")
                return subprocess.run(command, stdout=subprocess.DEVNULL).returncode

            self.assertEqual(check("eu", 1000), 0)
            containers.wait_until(lambda: check("us", 1) == 1, "us")

            # Prometheus has loaded the alerts, and reaches all nodes.
            containers.wait_until(
                lambda: "TidegateCritical" in containers.get("prometheus", "localhost:9090/api/v1/rules"), "prometheus"
            )
            nodes = "query=count(up{job='tidegate', tidegate_region=~'eu|us|ap'} == 1)"
            containers.wait_until(
                lambda: '"3"' in containers.get("prometheus", "localhost:9090/api/v1/query", nodes), "prometheus"
            )

    def test_usage_outlives_the_containers(self):
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            project = Project(with_yearly_limit(directory), containers)

            # One region runs alone, so that no other can restore its usage.
            for name in ("eu", "us", "ap", "redis-eu"):
                containers.plug_in(name)

            def check(key, cost):
                return json.loads(containers.get("eu", f"localhost:8080/check?api_key={key}", f"cost={cost}"))

            def up():
                project.up("redis-eu")
                project.up("eu")
                containers.wait_until(lambda: '"ready":true' in containers.get("eu", "localhost:9090/readyz"), "eu")

            up()
            self.assertEqual(check("stored", 300)["remaining"], 700)
            # A killed Redis writes no dump, so only its append-only file has that usage.
            containers.running["redis-eu"].kill()
            containers.running["redis-eu"].wait()
            self.assertTrue(check("pending", 100)["allowed"])
            self.assertEqual(containers.stop("eu"), 0, containers.log("eu"))

            up()
            containers.wait_until(lambda: check("stored", 0)["remaining"] == 700, "eu")
            containers.wait_until(lambda: check("pending", 0)["remaining"] == 900, "eu")

    def test_the_documented_commands_work_when_pasted_together(self) -> None:
        section = (image.DEPLOY / "README.md").read_text().split("\n## Compose\n")[1].split("\n## ")[0]
        *blocks, down = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
        self.assertNotIn("#", "".join(blocks), "an interactive zsh takes a comment for arguments")

        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            terminal = Terminal(Project(with_yearly_limit(directory), containers))
            output = terminal.paste("".join(blocks))
            self.assertEqual(re.findall(r"HTTP/1.1 (\d+)", output), ["200", "429", "200"], output)

            # Each console is where the page says, and accepts the token that was printed.
            (token,) = re.findall(r"[0-9a-f]{64}", output)
            for port in (9080, 9081, 9082):
                containers.wait_until(lambda port=port: is_connected(containers.get(HOST, f"localhost:{port}/readyz")), "ap")
                self.assertIn("<html", containers.get(HOST, f"localhost:{port}/"))
                query = f"curl -so /dev/null -w '%{{http_code}} ' localhost:{port}/v1/overrides"
                self.assertEqual(terminal.paste(f"{query}\n{query} -H 'Authorization: Bearer {token}'\n"), "401 200 ")

            # After `down`, the same commands find the quota used up.
            self.assertEqual(re.findall(r"HTTP/1.1 (\d+)", terminal.paste(down + blocks[0])), ["429", "429"])

    def test_ports_are_published_on_loopback_only(self) -> None:
        services = yaml.safe_load((image.DEPLOY / "compose.yaml").read_text())["services"]
        addresses = {port.split(":")[0] for service in services.values() for port in service.get("ports", [])}
        self.assertEqual(addresses, {"127.0.0.1"})

    def test_a_cluster_without_a_hash_key_keeps_its_usage(self) -> None:
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            project = Project(with_yearly_limit(directory), containers)
            for name in ("eu", "us", "ap", "redis-eu"):
                containers.plug_in(name)

            def remaining_after(cost: int) -> int:
                project.up("redis-eu")
                project.up("eu")
                containers.wait_until(lambda: '"ready":true' in containers.get("eu", "localhost:9090/readyz"), "eu")
                response = json.loads(containers.get("eu", "localhost:8080/check?api_key=k", f"cost={cost}"))
                for name in ("eu", "redis-eu"):
                    self.assertEqual(containers.stop(name), 0, containers.log(name))
                containers.running.clear()
                return response["remaining"]

            # The first run has only a secret.
            settings = project.folder / "compose/node/node.toml"
            shipped = settings.read_text()
            settings.write_text(re.sub(r"hash_key_file = .*\n", "", shipped))
            self.assertEqual(remaining_after(300), 700)
            for file in Path(directory, "volume-secrets").glob("hash-key*"):
                file.unlink()

            settings.write_text(shipped)
            self.assertEqual(remaining_after(100), 600)

    def test_no_volume_with_state_is_shared(self):
        services = yaml.safe_load((image.DEPLOY / "compose.yaml").read_text())["services"]
        for region in ("eu", "us", "ap"):
            node = services[region]
            self.assertIn(f"state-{region}:{node['environment']['STATE_DIRECTORY']}", node["volumes"])
            self.assertEqual(services[f"redis-{region}"]["volumes"], [f"redis-{region}:/data"])


class MakeSecrets(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.containers = self.enterContext(Containers(self.directory))
        self.project = Project(image.DEPLOY / "compose.yaml", self.containers)
        self.secrets = self.directory / "volume-secrets"

    def make(self, code: int = 0) -> dict[str, str]:
        """Runs the job, and returns the files in the volume."""
        self.assertEqual(self.project.up("make-secrets").wait(timeout=20), code, self.containers.log("make-secrets"))
        return self.files()

    def files(self) -> dict[str, str]:
        return {file.name: file.read_text() for file in self.secrets.iterdir()}

    def test_a_new_cluster_gets_a_separate_key_once(self) -> None:
        first = self.make()
        values = {first[name] for name in ("secret", "hash-key", "admin-token")}
        self.assertEqual(len(values), 3)
        for value in values:
            self.assertRegex(value, r"^[0-9a-f]{64}\n$")
        self.assertEqual(self.make(), first)

    def test_an_existing_secret_becomes_the_key(self) -> None:
        self.secrets.mkdir()
        (self.secrets / "secret").write_text("ab" * 32)
        files = self.make()
        self.assertEqual([files["secret"], files["hash-key"]], ["ab" * 32] * 2)

        (self.secrets / "secret").write_text("cd" * 32)
        self.assertEqual(self.make()["hash-key"], "ab" * 32)

    def test_nothing_is_recreated_while_a_volume_has_data(self) -> None:
        original = self.make()
        volumes = [volume for volume in self.project.volumes if volume != "secrets"]
        for volume, lost in itertools.product(volumes, [["secret"], ["hash-key"], ["secret", *original]]):
            with self.subTest(volume=volume, lost=lost):
                data = self.directory / f"volume-{volume}/data"
                data.write_text("usage")
                for name in lost:
                    (self.secrets / name).unlink(missing_ok=True)

                left = self.files()
                self.assertEqual(self.make(code=1), left)
                self.assertIn(f"`{lost[0]}` is missing", self.containers.log("make-secrets"))

                for name in lost:
                    (self.secrets / name).write_text(original[name])
                self.assertEqual(self.make(), original)
                data.unlink()

    def test_a_cluster_without_data_gets_a_new_key(self) -> None:
        original = self.make()
        (self.secrets / "hash-key").unlink()
        self.assertNotIn(self.make()["hash-key"], original.values())

    def test_no_service_writes_data_before_the_job_has_ended(self) -> None:
        for name in ("eu", "us", "ap", "redis-eu", "redis-us", "redis-ap"):
            self.assertEqual(self.project.services[name]["depends_on"], {"make-secrets": {"condition": "service_completed_successfully"}})


def with_yearly_limit(directory: str) -> Path:
    """Returns a copy of the Compose file, with a window that does not end during the test."""
    deploy = shutil.copytree(image.DEPLOY, Path(directory) / "deploy")
    policies = deploy / "compose/node/policies.toml"
    policies.write_text(policies.read_text().replace('"1h"', '"year"'))
    return deploy / "compose.yaml"


def is_connected(readyz):
    """Whether a node is ready and connected with both other regions."""
    response = json.loads(readyz or "{}")
    return response.get("ready") and list(response["peers"].values()) == ["connected"] * 2


if __name__ == "__main__":
    unittest.main()
