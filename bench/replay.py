"""Times `tidegate-sim replay` on logs of growing length, and reports its peak memory.

    python3 bench/replay.py target/release/tidegate-sim [LINES…]
"""

import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

START = 1_806_228_000
PER_SECOND = 500
POLICIES = """
[[policy]]
name = "site"
key = ["ip"]
limit = [
  { name = "rate", quota = 10, window = "1s", algorithm = "token-bucket", scope = "region" },
  { name = "daily", quota = 200, window = "day" },
]

[[policy]]
name = "orders"
match = { route = "/orders/*" }
key = ["ip"]
limit = [{ name = "per-minute", quota = 30, window = "1m" }]
"""


def write_log(path: Path, lines: int) -> None:
    """Writes a combined log with a tenth as many addresses and paths as lines. A few addresses send most."""
    draw = random.Random(1)
    with path.open("w") as log:
        for second in range(lines // PER_SECOND):
            stamp = time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime(START + second))
            for _ in range(PER_SECOND):
                caller, order = int(draw.random() ** 3 * (lines // 10)), draw.randrange(lines // 10)
                address = f"10.{caller >> 16}.{caller >> 8 & 255}.{caller & 255}"
                log.write(f'{address} - - [{stamp}] "GET /orders/{order} HTTP/1.1" 200 512 "-" "Mozilla/5.0 (X11; Linux x86_64)"\n')


def main() -> None:
    program, *sizes = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        policies, log = Path(folder, "policies.toml"), Path(folder, "access.log")
        policies.write_text(POLICIES)
        for lines in map(int, sizes or ["1000000", "10000000"]):
            write_log(log, lines)
            began = time.monotonic()
            replay = subprocess.Popen([program, "replay", policies, log], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            _, status, usage = os.wait4(replay.pid, 0)
            if status:
                sys.exit(f"the replay of {lines} lines failed")
            print(f"{lines} lines: {time.monotonic() - began:.0f} s, {usage.ru_maxrss // 1024} MiB")


if __name__ == "__main__":
    main()
