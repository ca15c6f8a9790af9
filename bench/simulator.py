#!/usr/bin/env python3
"""Measures how many requests the simulator handles in a second of processor time.

    cargo build --release -p tidegate-sim
    bench/simulator.py target/release/tidegate-sim [ANOTHER BUILD ...]

With several builds, they take turns, and each has a column.
"""

import json
import resource
import subprocess
import sys
import tempfile
from dataclasses import dataclass

REGIONS = ["us-east", "us-west", "eu-west", "ap-south"]


@dataclass
class Size:
    callers: int
    regions: int
    nodes_per_region: int
    per_second: int
    seconds: int
    # Per caller per minute.
    quota: int


SIZES = [
    Size(callers=1, regions=3, nodes_per_region=1, per_second=3_000, seconds=120, quota=60_000),
    Size(callers=100, regions=3, nodes_per_region=1, per_second=1_000, seconds=120, quota=600),
    Size(callers=1_000, regions=4, nodes_per_region=3, per_second=1_000, seconds=120, quota=100),
    Size(callers=10_000, regions=4, nodes_per_region=1, per_second=1_000, seconds=180, quota=100),
    Size(callers=10_000, regions=4, nodes_per_region=3, per_second=1_000, seconds=120, quota=100),
]


def scenario(size: Size, consistency: str, algorithm: str = "fixed-window") -> str:
    return f'''name = "speed"
duration = "{size.seconds}s"
policies = """
[[policy]]
name = "api"
key = ["api_key"]
[[policy.limit]]
name = "minute"
quota = {size.quota}
window = "1m"
algorithm = "{algorithm}"
scope = "global"
consistency = "{consistency}"
"""
[topology]
regions = {json.dumps(REGIONS[: size.regions])}
nodes_per_region = {size.nodes_per_region}
[[load]]
caller = "api_key"
callers = {size.callers}
per_second = {size.per_second}.0
'''


def processor_time() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def requests_per_second(simulator: str, text: str) -> float:
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        file.write(text)
        file.flush()
        before = processor_time()
        report = subprocess.run([simulator, "run", file.name, "--json"], stdout=subprocess.PIPE, check=True).stdout
        return json.loads(report)["offered"] / (processor_time() - before)


def main(simulators: list[str]) -> None:
    print(f"| callers | nodes | consistency | {' | '.join(simulators)} |")
    print("|--:|--:|---|" + "--:|" * len(simulators))
    for size in SIZES:
        for consistency in ["eventual", "strict"]:
            rates = [f"{requests_per_second(one, scenario(size, consistency)):,.0f}" for one in simulators]
            nodes = size.regions * size.nodes_per_region
            print(f"| {size.callers:,} | {nodes} | `{consistency}` | {' | '.join(rates)} |", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1:])
