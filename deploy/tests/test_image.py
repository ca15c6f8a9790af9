"""The container image: what is in it, and whether it runs unprivileged on a read-only file system."""

import tempfile
import unittest
from pathlib import Path

import image
from containers import Containers

FILES = r"""
/bin/ratelimit
/etc/(group|nsswitch\.conf|passwd|ssl/certs/ca-certificates\.crt|tidegate/(node|policies)\.toml)
/lib.*/(ld-linux.*|lib(c|gcc_s|m))\.so\.[0-9]+
/usr/local/bin/tidegate
/usr/share/doc/(tidegate/LICENSE-(APACHE|MIT)|(libc6|libgcc-s1)/copyright)
""".split()


class Image(unittest.TestCase):
    def test_it_runs_as_it_is(self):
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            files = image.build(directory)
            for file in files.rglob("*"):
                if file.is_file():
                    self.assertRegex(f"/{file.relative_to(files)}", f"^({'|'.join(FILES)})$")

            def start(name, command):
                return containers.start(
                    name, files, image.ENTRYPOINT + command, user=image.USER, read_only=True, hosts=containers.addresses
                )

            containers.plug_in("node")
            start("node", image.COMMAND)
            containers.wait_until(lambda: containers.get("node", "localhost:9090/readyz"), "node")

            # Another container finds it by its name.
            check = start("client", ["check", "--url", "http://node:8080", "api_key=k"])
            self.assertEqual(check.wait(timeout=10), 0, containers.log("client"))
            self.assertEqual(containers.stop("node"), 0, containers.log("node"))

    def test_it_replaces_the_image_of_ratelimit(self):
        """With the command, the user and the read-only file system that Envoy Gateway sets, on the default ports."""
        with tempfile.TemporaryDirectory() as directory, Containers(directory) as containers:
            descriptors = Path(directory) / "descriptors"
            descriptors.mkdir()
            limit = "{key: user, rate_limit: {unit: year, requests_per_unit: 7}}"
            (descriptors / "config.yaml").write_text(f"domain: edge\ndescriptors: [{limit}]\n")
            containers.plug_in("redis")
            containers.start("redis", None, ["redis-server", "--protected-mode", "no", "--save", ""])
            containers.start(
                "limiter",
                image.build(directory),
                ["/bin/ratelimit"],
                user="65534:65534",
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
            containers.wait_until(lambda: containers.get("redis", f"{address}:8080/healthcheck"), "limiter")
            self.assertIn("edge.user", containers.get("redis", f"{address}:6070/rlconfig"))
            self.assertIn("ratelimit_service_", containers.get("redis", f"{address}:9090/metrics"))
            self.assertEqual(containers.stop("limiter"), 0, containers.log("limiter"))
