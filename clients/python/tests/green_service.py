"""Exercises the client under monkey patching, which needs a process of its own."""

import sys

runtime, frozen_url, url, ca_file = sys.argv[1:]
if runtime == "eventlet":
    from eventlet import monkey_patch
else:
    from gevent.monkey import patch_all as monkey_patch


def main():
    from time import sleep as block_process

    monkey_patch()

    import time
    from concurrent.futures import ThreadPoolExecutor

    from tidegate import Client

    client = Client([frozen_url, url], ca_file=ca_file, max_connections=2)
    with ThreadPoolExecutor(20) as greenlets:
        decisions = greenlets.map(client.check, [{"user": "burst"}] * 20)
        block_process(1.1)
        outcomes = sorted(decision.outcome for decision in decisions)
    assert outcomes == ["admitted"] * 10 + ["denied"] * 10, outcomes

    with client.reserve({"user": "idle"}, 9, ttl=1.5) as reservation:
        time.sleep(2)
        reservation.use(cost=4)
    assert client.usage({"user": "idle"})[0]["used"] == 4


main()
