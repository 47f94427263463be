"""A FastAPI shop. `api.py PORT` serves it with uvicorn, and with the parser that `uvicorn[standard]` installs."""

import asyncio
import sys

import uvicorn
from fastapi import BackgroundTasks, FastAPI, Request

# A database takes this many seconds.
QUERY_TIME = 0.1

app = FastAPI()
state = {"lookups": [], "payers": [], "failed_tasks": 0}
payment_started = asyncio.Event()


def user(request):
    return request.headers["Authorization"].removeprefix("Bearer ")


@app.get("/me")
async def me(request: Request):
    state["lookups"].append(user(request))
    await asyncio.sleep(QUERY_TIME)
    return {"id": user(request)}


@app.post("/pay", status_code=201)
async def pay(request: Request):
    await request.body()
    state["payers"].append(user(request))
    payment_started.set()

    await asyncio.sleep(QUERY_TIME)
    return {"payer": user(request)}


@app.post("/upload")
async def upload(request: Request):
    return {"bytes": len(await request.body())}


@app.post("/sign-up")
async def sign_up(tasks: BackgroundTasks):
    tasks.add_task(fail_during_the_next_payment)


async def fail_during_the_next_payment():
    await payment_started.wait()
    state["failed_tasks"] += 1
    raise ConnectionError("the mail server is down")


@app.get("/state")
async def read_state(request: Request):
    return state | {"other_connections": len(server.server_state.connections) - 1, "client_port": request.client.port}


server = uvicorn.Server(uvicorn.Config(app, port=int(sys.argv[1]), http="httptools", log_level="critical"))
server.run()
