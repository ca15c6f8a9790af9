"""A FastAPI service behind the middleware, with default settings."""

import os

import uvicorn
from fastapi import FastAPI
from tidegate import Client
from tidegate.fastapi import RateLimitMiddleware

client = Client(os.environ["TIDEGATE_URL"].split(","))
app = FastAPI()
app.add_middleware(RateLimitMiddleware, client=client, key=lambda request: request.headers["X-API-Key"])


@app.get("/orders")
async def orders():
    return "no orders"


uvicorn.run(app, port=int(os.environ["PORT"]), access_log=False)
