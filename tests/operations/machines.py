"""Debian machines with systemd and SSH, as containers on one switch.

Needs root, and namespaces of its own for the network, mounts, processes and cgroups, so that nothing outlives the test.
"""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

from testbed import run, spawn, wait_until

# Runs in the machine's namespaces. The kernel's settings are read-only, so systemd changes nothing outside them.
BOOT = """
cd "$1"
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
pivot_root . mnt
umount --lazy /mnt
exec env -i container=other setpriv --bounding-set -sys_module,-sys_time,-sys_rawio,-sys_boot /lib/systemd/systemd
"""
SSH_CONFIG = "StrictHostKeyChecking accept-new\nLogLevel ERROR\nHost 10.*\n    User operator1\n"


class Network:
    """The switch, which this process is plugged into as well, and the files that all machines have."""

    def __init__(self, stack: ExitStack, folder: Path, image: Path, names: dict[str, str]) -> None:
        self.stack = stack
        self.folder = folder
        self.image = image
        self.names = names

        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        run("ip", "link", "add", "switch", "up", "type", "bridge")
        run("ip", "address", "add", "10.0.0.1/16", "dev", "switch")
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")

        mount(stack, folder / "cgroups", "-t", "cgroup2", "cgroup2")
        self.cgroup = folder / "cgroups" / folder.name
        self.cgroup.mkdir()
        stack.callback(wait_until, "the machines have stopped", self.remove_cgroups, retry_on=OSError)

    def remove_cgroups(self) -> bool:
        for path, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(path)
        return True


class Machine:
    """Boots with SSH and the given services. `operator1` has sudo, and the same key also logs in as root."""

    def __init__(self, network: Network, address: str, services: list[str], files: dict[str, str]) -> None:
        self.address = address
        home = network.folder / address
        self.root = home / "root"
        for layer in ("changes", "work"):
            (home / layer).mkdir(parents=True)
        layers = f"lowerdir={network.image},upperdir={home}/changes,workdir={home}/work"
        mount(network.stack, self.root, "-t", "overlay", "-o", layers, "overlay")

        self.configure(network, services, files)
        self.plug_in()

        cgroup = network.cgroup / address
        cgroup.mkdir()
        self.process = spawn(
            network.stack,
            *("nsenter", f"--net=/run/netns/{address}", "unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup"),
            *("--kill-child", "sh", "-ec", BOOT, "boot", self.root),
            preexec_fn=lambda: (cgroup / "cgroup.procs").write_text("0"),
            log=home / "boot.log",
        )
        self.processes = cgroup / "init.scope/cgroup.procs"

        is_up = f"systemctl is-system-running --wait; for unit in ssh {' '.join(services)}; do systemctl is-active $unit; done"
        wait_until(
            f"{address} has booted",
            lambda: self.run(f"set -e; {is_up}"),
            seconds=60,
            interval=0.3,
            retry_on=(RuntimeError, OSError, StopIteration),
            details=(home / "boot.log").read_text,
        )

    def configure(self, network: Network, services: list[str], files: dict[str, str]) -> None:
        names = {"localhost": "127.0.0.1", f"host-{self.address.replace('.', '-')}": self.address, **network.names}
        common = {
            "etc/hostname": list(names)[1],
            "etc/machine-id": os.urandom(16).hex(),
            "etc/hosts": "".join(f"{address} {name}\n" for name, address in names.items()),
            "etc/resolv.conf": "",
            "etc/sudoers.d/operator1": "operator1 ALL=(ALL) NOPASSWD: ALL\n",
            "etc/ssh/authorized_keys": (network.folder / "key.pub").read_text(),
            "etc/ssh/sshd_config.d/test.conf": "AuthorizedKeysFile /etc/ssh/authorized_keys\n",
            "root/.ssh/config": SSH_CONFIG,
        }
        for path, text in (common | files).items():
            self.write(path, text)
        shutil.copy(network.folder / "key", self.root / "root/.ssh/id_ed25519")
        run("chroot", self.root, "useradd", "--create-home", "operator1")

        for wanted in (self.root / "etc/systemd/system").glob("*.target.wants/*"):
            if wanted.stem not in ("ssh", *services):
                wanted.unlink()

    def plug_in(self) -> None:
        port = f"to{self.address}"
        run("ip", "netns", "add", self.address)
        run("ip", "link", "add", port, "up", "master", "switch", "type", "veth", "peer", "eth0", "netns", self.address)
        run("ip", "-n", self.address, "address", "add", f"{self.address}/16", "dev", "eth0")
        run("ip", "-n", self.address, "link", "set", "eth0", "up")

    def write(self, path: str, text: str, append: bool = False) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.root / path).open("a" if append else "w") as file:
            file.write(text)

    def read(self, path: str) -> str:
        return (self.root / path).read_text()

    def run(self, script: str, timeout: int = 120) -> str:
        """Runs Bash as root, in its home directory. Raises `RuntimeError` if it fails."""
        systemd = next(pid for pid in self.processes.read_text().split() if int(pid) != self.process.pid)
        environment = {"HOME": "/root", "LANG": "C.UTF-8", "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
        enter = [shutil.which("nsenter"), "--all", "--target", systemd, "--wdns=/root"]
        return run(*enter, "bash", "-c", script, env=environment, input="", timeout=timeout)

    def power_off(self) -> None:
        """Stops without notice, and no longer answers on the network."""
        run("ip", "link", "set", f"to{self.address}", "down")
        self.process.kill()


def mount(stack: ExitStack, place: Path, *arguments: str) -> None:
    place.mkdir()
    run("mount", *arguments, place)
    stack.callback(run, "umount", "--lazy", place)
