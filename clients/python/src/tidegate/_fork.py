"""Per-client state that a forked process must not inherit."""

import os
from typing import Protocol
from weakref import WeakSet


class Resettable(Protocol):
    def _reset(self) -> None: ...


_registered: WeakSet[Resettable] = WeakSet()


def reset_after_fork(state: Resettable) -> None:
    """Unlike `os.register_at_fork`, this does not keep the state alive."""
    _registered.add(state)


def _reset_all() -> None:
    for state in list(_registered):
        state._reset()


os.register_at_fork(after_in_child=_reset_all)
