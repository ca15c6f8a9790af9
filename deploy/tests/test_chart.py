"""The Helm chart: its output is valid for Kubernetes and for a node, and conflicting values are rejected."""

import json
import re
import tomllib
import unittest

import helm_python as helm
import kubernetes_validate
import pods
import yaml
from image import DEPLOY
from pods import CHART

# The oldest that Chart.yaml allows, and the newest that the schemas know.
KUBERNETES = ["1.25", "1.37"]
# Custom resource kinds and their API groups.
OTHER_KINDS = {
    "PrometheusRule": "monitoring.coreos.com",
    "ServiceMonitor": "monitoring.coreos.com",
    "Certificate": "cert-manager.io",
}

# The parser in C is ten times as fast.
LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

ALL_VALUES = yaml.safe_load((DEPLOY / "tests/all-values.yaml").read_text())
CLUSTER = {"cluster": {"existingSecret": "tidegate"}}
REDIS = {**CLUSTER, "store": {"url": "redis://redis:6379"}}
AUTOSCALING = {**REDIS, "autoscaling": {"enabled": True}}
NEEDS_TOKEN = '[[policy]]\nname = "p"\nkey = ["k"]\nrequest_limits = true'
LABELS = """
[[policy]]
name = "p"
key = ["k"]
labels = ["k"]
limit = [{ name = "l", quota = 1, window = "month" }]
"""
TRUSTED_NETWORK = {"config": {"listen": {"trusted_network": True}}}
PERSISTENCE = {"persistence": {"enabled": True}}
OWN_VOLUME = {
    "extraVolumes": [{"name": "state", "persistentVolumeClaim": {"claimName": "own"}}],
    "extraVolumeMounts": [{"name": "state", "mountPath": "/var/lib/tidegate"}],
}

# Invalid values, each with the start of its expected error.
INVALID = [
    ({"replicas": 3}, "additional properties 'replicas' not allowed"),
    ({"replicaCount": "three"}, "at '/replicaCount': got string, want integer"),
    ({"region": "e u"}, "at '/region': 'e u' does not match"),
    ({"store": {"kind": "postgres"}}, "at '/store/kind': value must be one of '', 'memory', 'redis'"),
    ({"cluster": {"seeds": ["us.example.com"]}}, "at '/cluster/seeds/0'"),
    ({"replicaCount": 2}, "replicaCount: the memory store supports only one node"),
    ({"store": {"kind": "redis"}}, "store.url: is missing"),
    ({"store": {"kind": "memory", "url": "redis://redis"}}, 'store.kind: "memory" has no URL'),
    ({"store": {**REDIS["store"], "existingSecret": "redis"}}, "store.url: conflicts with store.existingSecret"),
    ({**REDIS, "persistence": {"enabled": True}}, "persistence.enabled: only a memory store needs a volume"),
    ({"store": REDIS["store"]}, "cluster.existingSecret: is missing"),
    ({"cluster": {"ownCA": True}}, "cluster.existingSecret: is missing"),
    ({"cluster": {"hashKey": {"existingSecret": "tidegate"}}}, "cluster.existingSecret: is missing"),
    ({"cluster": {**CLUSTER["cluster"], "hashKey": "d" * 64}}, "at '/cluster/hashKey': got string, want object"),
    ({"cluster": {"seeds": ["us:7946"]}}, "cluster.existingSecret: is missing"),
    ({"config": {"cluster": {"gossip_interval": "1s"}}}, "cluster.existingSecret: is missing"),
    ({"cluster": {"address": "eu:7946"}}, "cluster.existingSecret: is missing"),
    ({"cluster": {"certManager": {"issuerName": "i"}}}, "cluster.existingSecret: is missing"),
    ({"cluster": {**CLUSTER["cluster"], "address": "eu.example.com"}}, "at '/cluster/address'"),
    ({"autoscaling": {"enabled": True}}, "autoscaling.enabled: the memory store supports only one node"),
    ({**REDIS, "autoscaling": {"enabled": True, "maxReplicas": 1}}, "autoscaling.minReplicas: is above"),
    ({**AUTOSCALING, "resources": {"requests": {"cpu": None}}}, "resources.requests.cpu: is missing"),
    ({"store": {**REDIS["store"], "url": "redis://:word@redis"}}, "store.url: its password would be readable"),
    ({**REDIS, "config": {"store": {"url": "redis://user:${A}b@redis"}}}, "store.url: its password would be readable"),
    ({"config": {"listen": {"drain": "30s"}}}, "config.listen.drain: set drainSeconds instead"),
    ({"config": {"listen": {"grpc": "[::]:8081"}}}, "config.listen.grpc: set grpc.enabled"),
    ({"networkPolicy": {"enabled": True}, "serviceMonitor": {"enabled": True}}, "networkPolicy.operators: is empty"),
    ({"config": {"listen": {"client_ca": "ca.pem"}}}, "config.listen.client_ca: Kubernetes has no certificate"),
]


def merged(values, more):
    """The values of two files, as Helm combines them."""
    both = {key: merged(values[key], more[key]) for key in values.keys() & more.keys() if isinstance(more[key], dict)}
    return {**values, **more, **both}


def from_setup(region):
    """The values that `tidegate setup --helm` has written, with its policies."""
    values = yaml.safe_load(pods.from_setup(f"{region}/values.yaml").read_text())
    return {**values, "policies": pods.from_setup("policies.toml").read_text()}


def examples():
    """Values that the chart must accept: none, all, those of `tidegate setup`, and what the documents add to them."""
    yield "no values", {}
    yield "all values", ALL_VALUES
    yield "persistence", {**CLUSTER, "region": "eu", "persistence": {"enabled": True, "storageClass": "fast"}}
    yield "one region", {**REDIS, "replicaCount": 2}
    yield "tidegate setup", from_setup("eu")
    for page in (pods.RECIPE, CHART / "README.md"):
        blocks = re.findall(r"```yaml\n(.*?)```", page.read_text(), re.DOTALL)
        for number, block in enumerate(blocks, 1):
            yield f"example {number} in {page.name}", merged(from_setup("eu"), yaml.safe_load(block))


def settings(objects):
    return tomllib.loads(objects["ConfigMap", "tidegate"]["data"]["node.toml"])


class Chart(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.chart = helm.Chart.load(CHART)
        cls.addClassCleanup(cls.chart.close)

    def render(self, values, is_upgrade=False):
        """The objects for Kubernetes, by kind and name."""
        self.chart.validate_schema(values)
        files = self.chart.render(values, name="tidegate", namespace="limits", is_upgrade=is_upgrade)
        texts = [text for file, text in files.items() if file.endswith(".yaml")]
        objects = [found for text in texts for found in yaml.load_all(text, LOADER) if found]
        return {(found["kind"], found["metadata"]["name"]): found for found in objects}

    def test_examples_are_valid(self):
        validated = []
        for title, values in examples():
            with self.subTest(title):
                self.assertEqual(helm.lint(CHART, values, strict=True)["errors"], [])
                objects = self.render(values)
                for (kind, _), found in objects.items():
                    # Validation is slow, and the examples have most objects in common.
                    if kind not in OTHER_KINDS and found not in validated:
                        validated.append(found)
                        for version in KUBERNETES:
                            kubernetes_validate.validate(found, version, strict=True)
                for kind, name in (("Deployment", "tidegate"), ("Job", "tidegate-check")):
                    checked = self.check(objects, kind, name)
                    self.assertEqual(checked.returncode, 0, checked.stdout)

    def check(self, objects, kind, name, region="eu"):
        """Lets a node check the files of the object's pod. A hook has only the objects of hooks."""

        def is_hook(found):
            return "helm.sh/hook" in found["metadata"].get("annotations", {})

        owner = objects[kind, name]
        present = {key: found for key, found in objects.items() if is_hook(found) == is_hook(owner)}
        secrets = pods.secrets(region)
        for (kind, _), found in present.items():
            if kind == "Certificate":
                secrets.update(pods.issue(found))
        pod = owner["spec"]["template"]["spec"]
        return pods.check(f"{name}-5d8f7c9b64-x2x7q", pod, lambda name: present["ConfigMap", name]["data"], secrets)

    def test_the_regions_of_setup_reach_each_other(self):
        addresses, seeds = {}, {}
        for region in ("eu", "us", "ap", "sa"):
            objects = self.render(from_setup(region))
            checked = self.check(objects, "Deployment", "tidegate", region)
            self.assertEqual(checked.returncode, 0, checked.stdout)
            (balancer,) = [found for found in objects.values() if found.get("spec", {}).get("type") == "LoadBalancer"]
            host = balancer["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"]
            (port,) = balancer["spec"]["ports"]
            self.assertEqual(port["protocol"], "UDP")
            cluster = settings(objects)["cluster"]
            self.assertEqual(cluster["region_address"], f"{host}:{port['port']}")
            self.assertEqual(cluster["regions"], dict.fromkeys(("eu", "us", "ap", "sa"), 1))
            self.assertEqual(cluster["hash_key_file"], "hash-key")
            addresses[region], seeds[region] = cluster["region_address"], set(cluster["seeds"])
        for region, found in seeds.items():
            others = {address for other, address in addresses.items() if other != region}
            self.assertEqual(found - {addresses[region]}, {"tidegate-nodes:7946", *others})

    def test_the_hash_key_is_mounted_only_if_it_is_named(self) -> None:
        secrets = {"tidegate": {"secret": "a", "hash-key": "b"}, "callers": {"key": "c"}}
        for hash_key, text in [
            ({}, None),
            (None, None),  # `helm upgrade --reuse-values` does not add the defaults of a newer chart
            ({"existingSecret": "tidegate"}, "b"),
            ({"existingSecret": "callers", "existingSecretKey": "key"}, "c"),
        ]:
            objects = self.render(merged(REDIS, {"cluster": {"hashKey": hash_key}}))
            for owner in (("Deployment", "tidegate"), ("Job", "tidegate-check")):
                with self.subTest(hash_key, owner=owner):
                    files = pods.files(objects[owner]["spec"]["template"]["spec"]["volumes"][0], lambda _: {}, secrets)
                    self.assertEqual(files, {"secret": "a", "hash-key": text} if text else {"secret": "a"})
                    self.assertEqual(settings(objects)["cluster"].get("hash_key_file"), text and "hash-key")

    def test_a_changed_secret_reaches_running_pods(self) -> None:
        """Kubernetes updates a projected volume, unless it is mounted by `subPath`."""
        pod = self.render(from_setup("eu"))["Deployment", "tidegate"]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        (volume,) = [volume for volume in pod["volumes"] if "secret" in pods.files(volume, lambda _: {}, pods.secrets())]
        mounts = [mount for mount in container["volumeMounts"] if mount["name"] == volume["name"]]
        self.assertEqual(mounts, [{"name": "settings", "mountPath": "/etc/tidegate", "readOnly": True}])

    def test_several_secrets_need_a_hash_key(self) -> None:
        rotating = {"tidegate": {"secret": f"{'a' * 64}\n{'b' * 64}\n", "hash-key": "a" * 64}}
        for hash_key, code in [({"existingSecret": "tidegate"}, 0), ({}, 2)]:
            with self.subTest(hash_key):
                objects = self.render(merged(REDIS, {"cluster": {"hashKey": hash_key}}))
                pod = objects["Job", "tidegate-check"]["spec"]["template"]["spec"]
                checked = pods.check("tidegate-check", pod, lambda name, found=objects: found["ConfigMap", name]["data"], rotating)
                self.assertEqual(checked.returncode, code, checked.stdout)
                if code:
                    self.assertIn("hash_key_file", checked.stdout)

    def test_the_notes_warn_of_regions_that_are_not_listed(self) -> None:
        seeds = {"cluster": {"seeds": ["us:7946"]}}
        for values, warns in [
            ({}, False),
            (seeds, True),
            ({"cluster": {"address": "eu:7946"}}, True),
            ({"config": seeds}, True),
            ({**seeds, "config": {"cluster": {"regions": {"local": 1}}}}, True),
            ({**seeds, "config": {"cluster": {"regions": {"local": 1, "us": 1}}}}, False),
        ]:
            with self.subTest(values):
                files = self.chart.render(merged(REDIS, values), name="tidegate", namespace="limits")
                self.assertEqual("lists no other region" in files["tidegate/templates/NOTES.txt"], warns)

    def test_addresses(self):
        def render(address):
            return self.render(merged(CLUSTER, {"cluster": {"address": address}}))

        for address, ip in [("203.0.113.2:443", "203.0.113.2"), ("[2001:db8::2]:443", None)]:
            balancer = render(address)["Service", "tidegate-region"]
            self.assertEqual(balancer["spec"].get("loadBalancerIP"), ip)
            self.assertEqual(balancer["spec"]["ports"][0]["port"], 443)
            self.assertNotIn("annotations", balancer["metadata"])
        self.assertNotIn(("Service", "tidegate-region"), render(""))
        for address in ("", "eu:7946"):
            self.assertEqual(settings(render(address))["cluster"]["seeds"], ["tidegate-nodes:7946"])

    def test_only_a_lone_region_gets_the_whole_of_a_strict_quota(self):
        for values, regions in [
            ({}, {"local": 1}),
            ({"cluster": {"seeds": ["us:7946"]}}, None),
            ({"cluster": {"address": "eu:7946"}}, None),
            ({"config": {"cluster": {"seeds": ["us:7946"]}}}, None),
            ({"config": {"cluster": {"regions": {"local": 2, "us": 1}}}}, {"local": 2, "us": 1}),
        ]:
            with self.subTest(values):
                self.assertEqual(settings(self.render(merged(REDIS, values)))["cluster"].get("regions"), regions)

    def test_an_upgrade_leaves_the_number_of_pods_to_the_autoscaler(self):
        self.assertNotIn("replicas", self.render(AUTOSCALING)["Deployment", "tidegate"]["spec"])

    def test_only_the_node_of_a_memory_store_keeps_its_name(self):
        self.assertEqual(settings(self.render({}))["node"], "tidegate")
        self.assertEqual(settings(self.render(REDIS))["node"], "${POD_NAME}")

    def test_the_state_directory_is_an_empty_dir_only_with_redis(self):
        def state_volume(values):
            pod = self.render(values)["Deployment", "tidegate"]["spec"]["template"]["spec"]
            (container,) = pod["containers"]
            path = {entry["name"]: entry.get("value") for entry in container["env"]}.get("STATE_DIRECTORY")
            volumes = {volume["name"]: volume for volume in pod["volumes"]}
            return [volumes[mount["name"]] for mount in container["volumeMounts"] if mount["mountPath"] == path]

        self.assertEqual(state_volume({}), [])
        self.assertEqual(state_volume(PERSISTENCE), [{"name": "counts", "persistentVolumeClaim": {"claimName": "tidegate"}}])
        for values in (REDIS, {**REDIS, **OWN_VOLUME}):
            self.assertEqual(state_volume(values), [{"name": "pending-usage", "emptyDir": {}}])

    def test_the_empty_dir_does_not_block_the_cluster_autoscaler(self):
        key = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
        for annotations, volumes in [({"a": "b"}, "pending-usage"), ({key: "cache"}, "cache,pending-usage")]:
            pod = self.render({**REDIS, "podAnnotations": annotations})["Deployment", "tidegate"]["spec"]["template"]
            del pod["metadata"]["annotations"]["checksum/settings"]
            self.assertEqual(pod["metadata"]["annotations"], {**annotations, key: volumes})

    def test_the_notes_warn_of_a_node_that_forgets(self):
        for values, warns in [({}, True), (PERSISTENCE, False), (REDIS, False), ({"config": {"state_dir": False}}, False)]:
            with self.subTest(values):
                notes = self.chart.render(values, name="tidegate", namespace="limits")["tidegate/templates/NOTES.txt"]
                self.assertEqual("usage is lost" in notes, warns)

    def test_the_snapshot_stays_where_0_5_wrote_it(self):
        self.assertEqual(settings(self.render(PERSISTENCE))["store"]["snapshot"], "/var/lib/tidegate/counts")

    def test_labels_need_a_lasting_place_in_the_job_and_the_pods(self):
        for values, code in [
            ({}, 2),
            (REDIS, 0),
            (PERSISTENCE, 0),
            ({"config": {"state_dir": False}}, 0),
            ({**OWN_VOLUME, "config": {"state_dir": "/var/lib/tidegate/node"}}, 0),
            ({**OWN_VOLUME, "config": {"store": {"snapshot": "/var/lib/tidegate/own"}}}, 0),
        ]:
            for kind, name in (("Deployment", "tidegate"), ("Job", "tidegate-check")):
                with self.subTest(values, kind=kind):
                    checked = self.check(self.render(merged(TRUSTED_NETWORK, {"policies": LABELS, **values})), kind, name)
                    self.assertEqual(checked.returncode, code, checked.stdout)
                    if code:
                        self.assertIn("state_dir", checked.stdout)

    def test_job_detects_invalid_files(self):
        for values, expected_error in [
            ({"policies": "this is not toml"}, "policies.toml"),
            ({"policies": NEEDS_TOKEN}, "needs a token"),
            ({"policies": LABELS, **PERSISTENCE}, "listen.trusted_network"),
            ({"config": {"listen": {"dedline": "1s"}}}, "dedline"),
            (merged(CLUSTER, {"region": "us", "cluster": {"ownCA": True}}), "cluster.cert"),
        ]:
            with self.subTest(expected_error):
                checked = self.check(self.render(values), "Job", "tidegate-check")
                self.assertEqual(checked.returncode, 2)
                self.assertIn(expected_error, checked.stdout)
        self.assertNotIn(("Job", "tidegate-check"), self.render({"check": {"enabled": False}}))

    def test_ports_tokens_and_dashboard(self):
        objects = self.render({**ALL_VALUES, "policies": NEEDS_TOKEN})
        self.assertEqual(self.check(objects, "Deployment", "tidegate").returncode, 0)
        listen = settings(objects)["listen"]
        self.assertEqual(listen["admin_token_file"], "admin-token")
        self.assertEqual(listen["check_token_file"], "check-token")
        (container,) = objects["Deployment", "tidegate"]["spec"]["template"]["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        targets = [port["targetPort"] for port in objects["Service", "tidegate"]["spec"]["ports"]]
        self.assertEqual(targets, ["http", "grpc"])
        for name in targets:
            self.assertEqual(listen[name], f"0.0.0.0:{ports[name]}")
        dashboard = objects["ConfigMap", "tidegate-dashboard"]["data"]["tidegate.json"]
        self.assertEqual(json.loads(dashboard), json.loads((CHART / "dashboard.json").read_text()))

    def test_the_network_policy_admits_only_the_listed_sources(self):
        def sources(values):
            rules = self.render(values)["NetworkPolicy", "tidegate"]["spec"]["ingress"] or []
            return {port["port"]: rule.get("from", "all") for rule in rules for port in rule["ports"]}

        clients, operators = (ALL_VALUES["networkPolicy"][name] for name in ("clients", "operators"))
        self.assertEqual(sources(ALL_VALUES), {8080: clients, 8081: clients, 9090: operators, 7947: "all"})
        self.assertEqual(sources({"networkPolicy": {"enabled": True}}), {8080: [{"podSelector": {}}]})
        self.assertEqual(sources({"networkPolicy": {"enabled": True, "clients": []}}), {})

    def test_rejects_invalid_values(self):
        for values, message in INVALID:
            with self.subTest(values), self.assertRaisesRegex(helm.HelmError, re.escape(message)):
                self.render(values)

    def test_an_upgrade_does_not_remove_the_limits_by_mistake(self):
        self.render({"policies": "policy = []"}, is_upgrade=True)
        for policies in ({}, {"policies": "\n"}):
            with self.subTest(policies), self.assertRaisesRegex(helm.HelmError, "policies: is missing"):
                self.render(policies, is_upgrade=True)

    def test_disruption_budgets(self):
        for values, expected in [
            ({}, {"maxUnavailable": 1}),
            ({"maxUnavailable": 0}, {"maxUnavailable": 0}),
            ({"minAvailable": 1}, {"minAvailable": 1}),
        ]:
            with self.subTest(values):
                budget = self.render({"podDisruptionBudget": values})["PodDisruptionBudget", "tidegate"]["spec"]
                del budget["selector"]
                self.assertEqual(budget, expected)
        self.assertNotIn(("PodDisruptionBudget", "tidegate"), self.render({"podDisruptionBudget": None}))


if __name__ == "__main__":
    unittest.main()
