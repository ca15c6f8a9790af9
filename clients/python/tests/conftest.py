import time
from contextlib import ExitStack

import django
import pytest
from django.conf import settings
from servers import ADMIT, PATIENCE, FakeNode, node_with_token, tcp_server

from tidegate import _backlog, _steps

settings.configure(
    ALLOWED_HOSTS=["*"], SECRET_KEY="test", REST_FRAMEWORK={"UNAUTHENTICATED_USER": None}
)
django.setup()

# A sliding log has no window boundary for a test to cross.
POLICIES = "".join(
    f"""
    [[policy]]
    name = "{name}"
    match = {{ {match} }}
    key = {key}
    limit = [{{ name = "hourly", quota = 2, window = "1h", algorithm = "sliding-log" }}]
    """
    for name, match, key in [
        ("api", 'route = "/api/**"', ["api_key", "ip"]),
        ("network", 'ip = "192.0.2.0/24"', ["ip"]),
    ]
)
POLICIES += """
    [[policy]]
    name = "adapters"
    match = { adapter = "**" }
    key = [["adapter", "key"]]
    request_limits = true
"""


@pytest.fixture(autouse=True)
def no_late_deliveries():
    """A later test's node may get the port of this test's dead one."""
    yield
    for backlog in list(_backlog._backlogs):
        _steps.run(backlog.drain(0, awaits_nodes=False))


@pytest.fixture
def hour_end():
    """Returns the end of an hourly window that the test will not cross."""
    while (left := 3600 - time.time() % 3600) < PATIENCE:
        time.sleep(left + 1)
    return round(time.time() + left)


@pytest.fixture(scope="session")
def url(tmp_path_factory):
    with node_with_token(tmp_path_factory.mktemp("node"), POLICIES) as (address, _):
        yield f"http://{address}"


@pytest.fixture
def fake():
    with ExitStack() as stack:

        def start(script=ADMIT):
            node = FakeNode(script)
            dead = script == {"failure": "dead"}
            node.url = stack.enter_context(tcp_server(None if dead else node.serve))
            return node

        yield start
