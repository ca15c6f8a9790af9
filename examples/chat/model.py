"""A mock language model. Each word is one token."""

import asyncio
from itertools import cycle, islice

ANSWER_TOKENS = 700


def count_tokens(text):
    return len(text.split())


async def generate(prompt, max_tokens):
    """Repeats the words of the prompt, until the response is complete or reaches `max_tokens`."""
    for word in islice(cycle(prompt.split() or ["tide"]), min(max_tokens, ANSWER_TOKENS)):
        await asyncio.sleep(0.001)
        yield f"{word} "
