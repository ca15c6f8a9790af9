"""The container image: what is in it, and whether it runs unprivileged on a read-only file system."""

import json
import tempfile
import unittest
from pathlib import Path

import image
from containers import Containers, run

FILES = r"""
/bin/ratelimit
/etc/(group|nsswitch\.conf|passwd|ssl/certs/ca-certificates\.crt|tidegate/(node|policies)\.toml)
/lib.*/(ld-linux.*|lib(c|gcc_s|m))\.so\.[0-9]+
/usr/local/bin/tidegate
/usr/share/doc/(tidegate/(LICENSE-(APACHE|MIT)|THIRD-PARTY-LICENSES\.txt)|(libc6|libgcc-s1)/copyright)
""".split()

LABELS = """
[[policy]]
name = "plan"
key = ["api_key"]
labels = ["api_key"]
limit = [{ name = "yearly", quota = 1000, window = "year" }]
"""


class Image(unittest.TestCase):
    def test_it_runs_as_it_is(self):
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            node = image.unpack(directory)
            files = node.files
            for file in files.rglob("*"):
                if file.is_file():
                    self.assertRegex(f"/{file.relative_to(files)}", f"^({'|'.join(FILES)})$")

            def start(name, command):
                return containers.start(
                    name, files, node.entrypoint + command, user=node.user, read_only=True, hosts=containers.addresses
                )

            containers.plug_in("node")
            start("node", node.command)
            containers.wait_until(lambda: '"ready":true' in containers.get("node", "localhost:9090/readyz"), "node")

            # Another container finds it by its name.
            check = start("client", ["check", "--url", "http://node:8080", "api_key=k"])
            self.assertEqual(check.wait(timeout=10), 0, containers.log("client"))
            self.assertEqual(containers.stop("node"), 0, containers.log("node"))

    def test_labels_need_a_volume_which_keeps_the_usage(self):
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            node = image.unpack(directory)
            policies = Path(directory) / "policies.toml"
            policies.write_text(LABELS)
            settings = Path(directory) / "node.toml"
            settings.write_text(Path(f"{node.files}/etc/tidegate/node.toml").read_text() + "trusted_network = true\n")

            def start(*volumes, **options):
                volumes = [(file, f"/etc/tidegate/{file.name}", False) for file in (policies, settings)] + list(volumes)
                command = node.entrypoint + node.command
                return containers.start("node", node.files, command, user=node.user, volumes=volumes, **options)

            # Not even a writable container passes for lasting storage.
            self.assertEqual(start().wait(timeout=20), 2, containers.log("node"))
            self.assertIn("state_dir", containers.log("node"))

            # A new named volume is a copy of the image's directory, with its owner.
            state = "/var/lib/tidegate"
            volume = Path(directory) / "volume"
            run("cp", "--archive", f"{node.files}{state}", str(volume))
            for allowed in (True, False):
                start((volume, state, True), environment={"STATE_DIRECTORY": state}, read_only=True)
                containers.wait_until(lambda: '"ready":true' in containers.get("node", "localhost:9090/readyz"), "node")
                decision = json.loads(containers.get("node", "localhost:8080/check?api_key=k", "cost=1000"))
                self.assertEqual(decision["allowed"], allowed, decision)
                self.assertEqual(containers.stop("node"), 0, containers.log("node"))

    def test_it_replaces_the_image_of_ratelimit(self):
        self.check_ratelimit("ratelimit")

    def test_it_runs_with_the_command_and_user_of_envoy_gateway(self):
        self.check_ratelimit("runtime", ["/bin/ratelimit"], "65534:65534")

    def check_ratelimit(self, stage, command=None, user=None):
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            limiter = image.unpack(directory, stage)
            descriptors = Path(directory) / "descriptors"
            descriptors.mkdir()
            limit = "{key: user, rate_limit: {unit: year, requests_per_unit: 7}}"
            (descriptors / "config.yaml").write_text(f"domain: edge\ndescriptors: [{limit}]\n")
            containers.plug_in("redis")
            containers.start("redis", None, ["redis-server", "--protected-mode", "no", "--save", ""])
            containers.start(
                "limiter",
                limiter.files,
                command or limiter.entrypoint + limiter.command,
                user=user or limiter.user,
                read_only=True,
                hosts=containers.addresses,
                volumes=[(descriptors, "/data/ratelimit/config", False)],
                environment={
                    "REDIS_URL": "redis:6379",
                    "REDIS_HEALTH_CHECK_ACTIVE_CONNECTION": "true",
                    "RUNTIME_ROOT": "/data",
                    "RUNTIME_SUBDIRECTORY": "ratelimit",
                    "USE_PROMETHEUS": "true",
                },
            )
            address = containers.addresses["limiter"]
            containers.wait_until(lambda: containers.get("redis", f"{address}:8080/healthcheck") == "OK", "limiter")
            self.assertIn("edge.user", containers.get("redis", f"{address}:6070/rlconfig"))
            self.assertIn("ratelimit_service_", containers.get("redis", f"{address}:9090/metrics"))

            request = {"domain": "edge", "descriptors": [{"entries": [{"key": "user", "value": "ada"}]}], "hits_addend": 4}
            check = containers.beside("redis", "curl", "--silent", "--data", json.dumps(request), f"{address}:8080/json")
            self.assertEqual([json.loads(run(*check))["overallCode"] for _ in range(2)], ["OK", "OVER_LIMIT"])
            self.assertEqual(containers.stop("limiter"), 0, containers.log("limiter"))
