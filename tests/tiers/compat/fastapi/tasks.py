"""A FastAPI application that goes on working after each response. Run it with gunicorn's ASGI worker."""

import asyncio
from typing import Any

from fastapi import BackgroundTasks, FastAPI, Request
from fastapi.responses import JSONResponse
from starlette.types import Receive, Scope, Send

# This is longer than the three seconds that gunicorn grants after a disconnect.
TASK_SECONDS = 5

api = FastAPI()
state: dict[str, list[Any]] = {"started": [], "finished": [], "cancelled": [], "uploads": []}


async def work(name: str) -> None:
    state["started"].append(name)
    try:
        await asyncio.sleep(TASK_SECONDS)
    except asyncio.CancelledError:
        state["cancelled"].append(name)
        raise
    state["finished"].append(name)


@api.get("/state")
async def read_state() -> dict[str, list[Any]]:
    return state


@api.api_route("/{name}", methods=["GET", "POST"])
async def respond_and_work(name: str, request: Request, tasks: BackgroundTasks) -> JSONResponse:
    await request.body()

    # Health checks repeat, and one task is enough to see what becomes of theirs.
    if name != "health" or name not in state["started"]:
        tasks.add_task(work, name)
    return JSONResponse({"id": 1})


async def accept_and_read(receive: Receive, send: Send) -> None:
    await send({"type": "http.response.start", "status": 202, "headers": []})
    await send({"type": "http.response.body", "body": b"accepted"})

    size = 0
    while True:
        message = await receive()
        size += len(message.get("body", b""))
        if not message.get("more_body"):
            break
    state["uploads"].append(size)
    await work("upload")


async def app(scope: Scope, receive: Receive, send: Send) -> None:
    if scope.get("path") == "/upload":
        await accept_and_read(receive, send)
    else:
        await api(scope, receive, send)
