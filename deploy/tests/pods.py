"""Stands in for the kubelet and cert-manager: lays out the files of a pod, and lets a node check them."""

import base64
import functools
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

import yaml
from containers import run
from image import COMMAND, DEPLOY, PROGRAM

CHART = DEPLOY / "helm/tidegate"
RECIPE = DEPLOY.parent / "docs/recipes/kubernetes.md"

# Maps cert-manager's key usage names to OpenSSL's.
USAGES = {"digital signature": "digitalSignature"}
EXTENDED_USAGES = {"server auth": "serverAuth", "client auth": "clientAuth"}

# Makes root respect file modes, which stand in for read-only mounts.
WITHOUT_OVERRIDE = [shutil.which("setpriv"), "--bounding-set=-dac_override", "--inh-caps=-dac_override"]
UNPRIVILEGED = WITHOUT_OVERRIDE if os.geteuid() == 0 else []


@functools.cache
def run_setup():
    """Runs each `tidegate setup` of the recipe, in a folder that lasts until the tests end."""
    directory = tempfile.TemporaryDirectory()
    shutil.copy(DEPLOY.parent / "config/quickstart.toml", Path(directory.name, "policies.toml"))
    recipe = RECIPE.read_text().replace("\\\n", "")
    for arguments in re.findall(r"^tidegate (setup .*)", recipe, re.MULTILINE):
        run(PROGRAM, *shlex.split(arguments), cwd=directory.name)
    return directory


def from_setup(path):
    return Path(run_setup().name, "regions", path)


@functools.cache
def authority():
    """Makes an operator's own CA, in a folder that lasts until the tests end."""
    directory = tempfile.TemporaryDirectory()
    run(PROGRAM, "certs", "ca", "--out", directory.name)
    return directory


@functools.cache
def own_certificates(region):
    """The texts that `cluster.ownCA` needs in the Secret."""
    ca = Path(authority().name)
    run(PROGRAM, "certs", "region", "--ca", ca, "--region", region, "--out", ca / region)
    return {file.name: file.read_text() for file in (ca / "ca.pem", ca / region / "node.pem", ca / region / "node.key")}


def secrets(region="eu"):
    """The texts of the Secret that `tidegate setup` has made, and of those that all-values.yaml names."""
    secret = yaml.safe_load(from_setup(f"{region}/secret.yaml").read_text())
    decoded = {key: base64.b64decode(text).decode() for key, text in secret.get("data", {}).items()}
    return {
        secret["metadata"]["name"]: {**decoded, **secret.get("stringData", {}), **own_certificates(region)},
        "redis": {"address": "redis://redis:6379"},
        "callers": {"key": "d" * 64},
        "operators": {"token": "a" * 32},
        "gateways": {"tidegate": "b" * 32, "check": "c" * 32},
    }


def issue(certificate):
    """The Secret for a Certificate of cert-manager, by name. It has only the names and uses that were requested."""
    spec = certificate["spec"]
    names = [f"URI:{uri}" for uri in spec["uris"]] + [f"DNS:{name}" for name in spec["dnsNames"]]
    extensions = {
        "basicConstraints": ["critical", "CA:FALSE"],
        "subjectAltName": ["critical", *names],
        "keyUsage": [USAGES[usage] for usage in spec["usages"] if usage not in EXTENDED_USAGES],
        "extendedKeyUsage": [EXTENDED_USAGES[usage] for usage in spec["usages"] if usage not in USAGES],
    }
    with tempfile.TemporaryDirectory() as out:
        run(
            *("openssl", "req", "-x509", "-CA", f"{authority().name}/ca.pem", "-CAkey", f"{authority().name}/ca.key"),
            *("-newkey", "ec", "-pkeyopt", f"ec_paramgen_curve:P-{spec['privateKey']['size']}", "-noenc"),
            *("-subj", "/", "-days", "90", "-out", "tls.crt", "-keyout", "tls.key"),
            *(part for name, parts in extensions.items() for part in ("-addext", f"{name}={','.join(parts)}")),
            cwd=out,
            stderr=subprocess.DEVNULL,
        )
        return {spec["secretName"]: {file.name: file.read_text() for file in Path(out).iterdir()}}


def files(volume, config_map, secrets):
    """The texts in a volume, by path."""
    texts = {}
    for source in volume.get("projected", {}).get("sources", []):
        ((kind, source),) = source.items()
        data = config_map(source["name"]) if kind == "configMap" else secrets[source["name"]]
        more = {item["path"]: data[item["key"]] for item in source["items"]} if "items" in source else data
        assert not texts.keys() & more.keys(), f"{source} replaces a file"
        texts.update(more)
    return texts


def variable(entry, pod_name):
    if "value" in entry:
        return entry["value"]
    return {"metadata.name": pod_name, "status.podIP": "10.0.0.1"}[entry["valueFrom"]["fieldRef"]["fieldPath"]]


def check(pod_name, spec, config_map, secrets):
    """Runs the pod's arguments, or else the image's with `--check`. `config_map` returns the data for a name."""
    (container,) = spec["containers"]
    volumes = {volume["name"]: volume for volume in spec["volumes"]}
    mounts = {mount["mountPath"]: volumes.get(mount["name"], {}) for mount in container["volumeMounts"]}
    with tempfile.TemporaryDirectory() as root:

        def moved(text):
            return re.sub(rf"({'|'.join(mounts)})(?![\w-])", rf"{root}\1", text)

        for path, volume in mounts.items():
            Path(root + path).mkdir(parents=True)
            for name, text in files(volume, config_map, secrets).items():
                Path(root + path, name).write_text(moved(text))
        for mount in container["volumeMounts"]:
            if mount.get("readOnly"):
                Path(root + mount["mountPath"]).chmod(0o555)
        return subprocess.run(
            [*UNPRIVILEGED, PROGRAM, *map(moved, container.get("args", [*COMMAND, "--check"]))],
            env={entry["name"]: moved(variable(entry, pod_name)) for entry in container["env"]},
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
