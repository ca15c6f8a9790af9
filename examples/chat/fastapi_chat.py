from fastapi import Body, Depends, FastAPI, Header
from fastapi.responses import StreamingResponse
from model import count_tokens, generate
from tidegate import Client, NotAllowedError
from tidegate.fastapi import denial_handler

tidegate = Client()  # Reads TIDEGATE_URL. Reservations fail closed.
app = FastAPI(exception_handlers={NotAllowedError: denial_handler})


async def reserve(x_api_key: str = Header(min_length=1), prompt: str = Body(), max_tokens: int = Body(gt=0)):
    estimate = {"tokens": count_tokens(prompt) + max_tokens}
    async with await tidegate.areserve({"api_key": x_api_key}, costs=estimate) as budget:
        yield budget  # Settles after the stream ends, even if the customer disconnects.


@app.post("/chat")
async def chat(prompt: str = Body(), max_tokens: int = Body(gt=0), budget=Depends(reserve)):
    async def answer():
        await budget.use(costs={"tokens": count_tokens(prompt)})
        async for token in generate(prompt, max_tokens):
            has_quota = await budget.use(costs={"tokens": 1})  # Count first: `yield` may not return.
            yield token
            if not has_quota:
                break

    return StreamingResponse(answer(), media_type="text/plain", headers=budget.decision.headers)
