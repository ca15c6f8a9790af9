"""`deploy/compose.yaml`, as a container engine would run it: its names, networks, volumes and users."""

import json
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import image
import yaml
from compose_spec import PyCompose
from containers import Containers, run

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

    def up(self, name):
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
            service.get("entrypoint", command),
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
        if not path.exists():
            # A new volume is populated from the image's contents at that path.
            begin = f"{self.image.files}{target}"
            if ours and Path(begin).exists():
                run("cp", "--archive", begin, str(path))
            else:
                path.mkdir()
        return path, target, writable

    def hosts(self, service):
        """The names that a service can look up: those of services in its networks, and their aliases there."""
        names = {}
        for name, address in self.containers.addresses.items():
            options = self.services[name].get("networks", [])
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
            # A window that does not end during the test.
            deploy = shutil.copytree(image.DEPLOY, Path(directory) / "deploy")
            policies = deploy / "compose/node/policies.toml"
            policies.write_text(policies.read_text().replace('"1h"', '"year"'))
            project = Project(deploy / "compose.yaml", containers)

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

    def test_no_volume_with_state_is_shared(self):
        services = yaml.safe_load((image.DEPLOY / "compose.yaml").read_text())["services"]
        for region in ("eu", "us", "ap"):
            node = services[region]
            self.assertIn(f"state-{region}:{node['environment']['STATE_DIRECTORY']}", node["volumes"])
            self.assertEqual(services[f"redis-{region}"]["volumes"], [f"redis-{region}:/data"])


def is_connected(readyz):
    """Whether a node is ready and connected with both other regions."""
    response = json.loads(readyz or "{}")
    return response.get("ready") and list(response["peers"].values()) == ["connected"] * 2


if __name__ == "__main__":
    unittest.main()
