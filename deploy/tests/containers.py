"""Runs containers without a container engine, since none is needed to see whether the files in `deploy/` fit together.

A container is a process with a file system and a network of its own, in Linux's namespaces. That needs root.
"""

import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

from testbed import wait_until

# Programs that scripts/internal/tools.sh has unpacked start from this folder.
TOOLS = os.environ["TIDEGATE_TOOLS"]

# Host paths that are mounted into every container.
DEVICES = ["/proc", "/dev/null", "/dev/urandom"]


def run(*command, **options):
    """Runs a command to its end, and returns what it prints."""
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def mount(source, place, writable):
    """Returns the commands that bind-mount a path, creating the mount point if needed."""
    create = f"mkdir -p {place}" if Path(source).is_dir() else f"mkdir -p {Path(place).parent}; touch {place}"
    commands = [f"test -e {place} || {{ {create}; }}", f"mount --bind {source} {place}"]
    return commands if writable else [*commands, f"mount -o remount,bind,ro {place}"]


class Containers:
    """Containers that reach each other over one switch. All end with the `with` block."""

    def __init__(self, directory):
        self.directory = Path(directory)
        self.prefix = f"tidegate{os.getpid()}"
        self.running = {}
        self.addresses = {}

    def __enter__(self):
        run("ip", "netns", "add", self.prefix)
        run("ip", "-n", self.prefix, "link", "add", "switch", "up", "type", "bridge")
        return self

    def __exit__(self, *_):
        for process in self.running.values():
            process.kill()
            process.wait()
        for name in self.addresses:
            run("ip", "netns", "delete", self.namespace(name))
        run("ip", "netns", "delete", self.prefix)

    def namespace(self, name):
        return f"{self.prefix}-{name}"

    def plug_in(self, name):
        """Gives a container an address on the switch, also before it starts."""
        number = len(self.addresses) + 1
        self.addresses[name] = f"10.0.0.{number}"
        own = self.namespace(name)
        run("ip", "netns", "add", own)
        run("ip", "-n", self.prefix, "link", "add", f"port{number}", "type", "veth", "peer", "eth0", "netns", own)
        run("ip", "-n", self.prefix, "link", "set", f"port{number}", "up", "master", "switch")
        run("ip", "-n", own, "address", "add", f"{self.addresses[name]}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run("ip", "-n", own, "link", "set", device, "up")

    def start(self, name, image, command, *, user="0:0", environment=(), volumes=(), hosts=(), read_only=False):
        """Starts a command on a copy of the folder `image`, or one of this machine's own programs if that is `None`.

        `volumes` are tuples of a path here, a path in the container, and whether it may write there.
        `hosts` are names that it can look up, with their addresses.
        """
        if name not in self.addresses:
            self.plug_in(name)
        root = self.make_root(name, image)
        hosts_file = self.directory / f"hosts-{name}"
        names = {"localhost": "127.0.0.1", **dict(hosts)}
        hosts_file.write_text("".join(f"{address} {host}\n" for host, address in names.items()))

        mounts = [*volumes, (hosts_file, "/etc/hosts", False), *((device, device, True) for device in DEVICES)]
        if not image:
            # The program may be outside of /usr.
            program = f"/{command[0]}"
            mounts = [("/usr", "/usr", False), (TOOLS, TOOLS, False), *mounts, (shutil.which(command[0]), program, False)]
            command = [program, *command[1:]]
        steps = [f"mount --bind {root} {root}"]
        for source, target, writable in mounts:
            steps += mount(source, f"{root}{target}", writable)
        if read_only:
            steps.append(f"mount -o remount,bind,ro {root}")
        variables = [f"{key}={value}" for key, value in dict(environment).items()]
        chroot = shutil.which("chroot", path="/usr/sbin:/usr/bin")
        inside = ["env", "-i", *variables, chroot, f"--userspec={user}", "--groups=", str(root), *command]
        steps.append(f"exec {shlex.join(inside)}")

        outside = self.beside(name, "unshare", "--mount", "sh", "-euc", "\n".join(steps))
        with open(self.directory / f"{name}.log", "w") as log:
            self.running[name] = subprocess.Popen(outside, stdout=log, stderr=subprocess.STDOUT)
        return self.running[name]

    def make_root(self, name, image):
        root = self.directory / f"root-{name}"
        if root.exists():
            # A container that replaces another keeps only its volumes.
            shutil.rmtree(root)
        if image:
            run("cp", "--archive", "--link", str(image), str(root))
        else:
            for folder in ("etc", "tmp", "usr"):
                (root / folder).mkdir(parents=True)
            for link in ("bin", "lib", "lib64", "sbin"):
                (root / link).symlink_to(f"usr/{link}")
        return root

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def wait_until(self, condition, name, seconds=20):
        """Waits until a condition holds. If it does not, the error has the log of the container `name`."""
        return wait_until(f"{name} is ready", condition, seconds, interval=0.1, details=lambda: self.log(name))

    def get(self, name, url, query=""):
        """Fetches a URL from within a container's network. Returns the body of any response, or an empty string."""
        curl = ["curl", "--silent", "--max-time", "2", "--get", "--data-urlencode", query, url]
        return subprocess.run(self.beside(name, *curl), text=True, stdout=subprocess.PIPE).stdout

    def beside(self, name, *command):
        """A command that runs this machine's own program in the network of a container."""
        return ["ip", "netns", "exec", self.namespace(name), *command]

    def stop(self, name):
        """Ends a container as engines do, and returns its exit code."""
        self.running[name].send_signal(signal.SIGTERM)
        return self.running[name].wait(timeout=30)
