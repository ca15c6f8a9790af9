"""The network of a soak. Each host is a network namespace, and the soak's own namespace is the router between them.

Traffic within a region is not delayed. Packets between regions pass through a delay line, which needs no netem.
"""

import contextlib
import fcntl
import heapq
import itertools
import multiprocessing
import os
import random
import select
import struct
import time
from functools import partial
from pathlib import Path

import testbed
from history import REGIONS

# The router's address, shared by the clients and the event receiver.
ROUTER = "10.0.0.1"
# One-way delays in seconds, by the sum of two regions' numbers: eu and us, eu and ap, us and ap.
DISTANCES = {3: 0.040, 4: 0.090, 5: 0.075}
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000

# A command may have to wait out a fault.
run = partial(testbed.run, timeout=None)


def number_of(region):
    return REGIONS.index(region) + 1


def subnet(region):
    return f"10.{number_of(region)}.0.0/16"


class Network:
    """The router. It changes the mounts and the network of this process, which must have namespaces of its own."""

    def __init__(self, folder):
        self._addresses = {"localhost": "127.0.0.1"}
        self._numbers = itertools.count(1)
        self._hosts_file = folder / "etc-hosts"
        self._write_hosts()
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "none", "/run/netns")
        run("mount", "--bind", self._hosts_file, "/etc/hosts")
        for setting, value in {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0}.items():
            Path("/proc/sys/net/ipv4", setting).write_text(str(value))
        tun = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"wan", IFF_TUN | IFF_NO_PI))
        run(
            "ip",
            "-batch",
            "-",
            input="link set lo up\nlink set wan up txqueuelen 20000\nroute add default dev wan table 9",
        )
        # Extra delay in seconds, indexed by source region. Up to half of it is jitter.
        self.delays = multiprocessing.RawArray("d", len(REGIONS) + 1)
        multiprocessing.get_context("fork").Process(target=delay_line, args=(tun, self.delays), daemon=True).start()

    def add_host(self, name, region):
        """Makes a host, and returns its first address. That one never changes."""
        run("ip", "-batch", "-", input=f"""
            netns add {name}
            link add {name} type veth peer name eth0 netns {name}
            address add {ROUTER} dev {name}
            link set {name} up
            rule add iif {name} to {subnet(region)} lookup main preference 1
            rule add iif {name} lookup 9 preference 2""")  # fmt: skip
        run("ip", "-netns", name, "-batch", "-", input="link set lo up\nlink set eth0 up")
        return self._add_address(name, region)

    def move(self, name, region):
        """Points a host's name at a new address, and makes the old address unreachable."""
        if old := self._addresses.get(name):
            run("ip", "route", "delete", old)
        self._addresses[name] = self._add_address(name, region)
        self._write_hosts()

    def _write_hosts(self):
        self._hosts_file.write_text("".join(f"{address} {host}\n" for host, address in self._addresses.items()))

    def _add_address(self, name, region):
        high, low = divmod(next(self._numbers), 250)
        address = f"10.{number_of(region)}.{high}.{low + 1}"
        run("ip", "route", "add", address, "dev", name)
        run("ip", "-netns", name, "address", "add", address, "dev", "eth0")
        run("ip", "-netns", name, "route", "replace", "default", "via", ROUTER, "dev", "eth0", "onlink", "src", address)
        return address

    @contextlib.contextmanager
    def dropping(self, *conditions):
        """Drops packets that match any of these nftables conditions while the context is active."""
        table = f"fault{next(self._numbers)}"
        rules = "".join(f"{condition} drop; " for condition in conditions)
        run("nft", f"table ip {table} {{ chain forward {{ type filter hook forward priority 0; {rules}}}; }}")
        try:
            yield
        finally:
            run("nft", "delete", "table", "ip", table)


def delay_line(tun, delays):
    """Reads packets, and writes each back when it is due."""
    waiting = []
    while True:
        timeout = max(0, waiting[0][0] - time.monotonic()) if waiting else None
        if select.select([tun], [], [], timeout)[0]:
            packet = os.read(tun, 1 << 16)
            # In IPv4's header, these are the second bytes of the two addresses.
            source, destination = packet[13], packet[17]
            if packet[0] >> 4 == 4 and source + destination in DISTANCES:
                delay = DISTANCES[source + destination] + delays[source] * random.uniform(0.5, 1)
                heapq.heappush(waiting, (time.monotonic() + delay, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            os.write(tun, heapq.heappop(waiting)[1])
