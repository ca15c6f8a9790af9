"""Acts on the status of a request's response, which may make the request free."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ._calls import post
from ._region import Region
from ._settlement import refund_in_background

Finish = Callable[[int], None]

# Not an argument, because applications and tests replace `check` with their own.
_will_finish = ContextVar("tidegate_will_finish", default=False)


@contextmanager
def promising_finish() -> Iterator[None]:
    """Promises to call `Decision.finish` for the checks in this block."""
    token = _will_finish.set(True)
    try:
        yield
    finally:
        _will_finish.reset(token)


def will_finish() -> bool:
    """Whether a check that fails open should wait for its status before it is delivered."""
    return _will_finish.get()


def once(finish: Finish) -> Finish:
    """Ignores all statuses but the first."""
    pending = [finish]

    def finish_once(status: int) -> None:
        if pending:
            pending.pop()(status)

    return finish_once


def redeem(region: Region, node: int, receipt: str, status: int) -> None:
    """Refunds a check if its receipt, such as `5xx.429.80fd`, lists the status."""
    if {str(status), f"{status // 100}xx"} & set(receipt.split(".")):
        refund = post("/v1/refund", {"receipt": receipt, "status": status})
        refund_in_background(region, refund, node)
