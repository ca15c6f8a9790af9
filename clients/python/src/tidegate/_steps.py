"""Runs the same logic in a thread or in an event loop.

The logic is a generator that yields a `Wait` wherever it would block.
No socket belongs to an event loop, so all threads and loops can share the connections.
"""

import _thread
import asyncio
import concurrent.futures
import errno
import select
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar


class Wait(NamedTuple):
    """A pause until a file descriptor or a future is ready, for at most `seconds`."""

    target: int | concurrent.futures.Future[Any] | None
    seconds: float | None
    write: bool = False


T = TypeVar("T")
Steps = Generator[Wait, None, T]

# An event loop has only weak references to its tasks.
_tasks: set[asyncio.Task[Any]] = set()
_blocking = ContextVar("tidegate_blocking", default=False)


def monotonic() -> float:
    """Reads real time. freezegun replaces `time.monotonic`, but cannot stop a node's clock."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def current_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the event loop that drives the calling steps, or `None` if they block a thread."""
    return None if _blocking.get() else asyncio.get_running_loop()


def sleep(seconds: float) -> Steps[None]:
    yield Wait(None, seconds)


def start_thread(function: Callable[..., object], *arguments: object) -> None:
    """Starts a daemon thread, or a greenlet under gevent and eventlet. Raises `OSError`."""
    try:
        # `Thread.start` would block the caller, and its event loop, until the thread runs.
        _thread.start_new_thread(function, arguments)
    except RuntimeError as error:
        raise OSError(errno.ENOMEM, str(error)) from error


def spawn(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that outlives its caller."""
    task = asyncio.create_task(coroutine)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


def run(steps: Steps[T]) -> T:
    """Runs the steps, and blocks the thread between them."""
    token = _blocking.set(True)
    with closing(steps):
        try:
            while True:
                _block(next(steps))
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            _blocking.reset(token)


async def run_async(steps: Steps[T]) -> T:
    """Runs the steps, and suspends the task between them."""
    with closing(steps):
        try:
            while True:
                await _suspend(next(steps))
        except StopIteration as end:
            result: T = end.value
            return result


def _block(wait: Wait) -> None:
    if wait.target is None:
        time.sleep(wait.seconds or 0)
    elif not isinstance(wait.target, int):
        concurrent.futures.wait([wait.target], wait.seconds)
    elif hasattr(select, "poll"):
        poll = select.poll()
        poll.register(wait.target, select.POLLOUT if wait.write else select.POLLIN)
        poll.poll(None if wait.seconds is None else wait.seconds * 1000)
    # eventlet removes `poll`. Unlike the system's `select`, its own accepts any descriptor.
    elif wait.write:
        select.select([], [wait.target], [], wait.seconds)
    else:
        select.select([wait.target], [], [], wait.seconds)


async def _suspend(wait: Wait) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()

    def wake_from_any_thread(_: object) -> None:
        with suppress(RuntimeError):  # The loop may be closed by now.
            loop.call_soon_threadsafe(ready.set)

    if isinstance(wait.target, int):
        (loop.add_writer if wait.write else loop.add_reader)(wait.target, ready.set)
    elif wait.target is not None:
        wait.target.add_done_callback(wake_from_any_thread)
    timer = None if wait.seconds is None else loop.call_later(wait.seconds, ready.set)
    try:
        await ready.wait()
    finally:
        if timer:
            timer.cancel()
        if isinstance(wait.target, int):
            (loop.remove_writer if wait.write else loop.remove_reader)(wait.target)
