"""Ties a concurrency slot to the lifetime of a Django response."""

import asyncio
import weakref
from collections.abc import AsyncIterator
from typing import Any

from .._decision import Decision
from .._settlement import Slot


def defer_release(response: Any, decision: Decision) -> bool:
    """Hands the slot to a streaming response. Returns `False` if the caller must release it."""
    slot = decision._slot
    if slot is None or not getattr(response, "streaming", False):
        return False

    response._resource_closers.append(slot.release)
    # Django does not close a response after an ASGI disconnect, or if a middleware replaces it.
    if getattr(response, "is_async", False):
        response.streaming_content = _release_with_task(response.streaming_content, slot)
    weakref.finalize(response, slot.release_in_background).atexit = False
    return True


async def _release_with_task(content: AsyncIterator[bytes], slot: Slot) -> AsyncIterator[bytes]:
    # A `finally` block would miss a cancellation that arrives while a chunk is being sent.
    if task := asyncio.current_task():
        task.add_done_callback(lambda _: slot.release_in_background())
    async for chunk in content:
        yield chunk
