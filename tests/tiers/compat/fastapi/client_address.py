"""Tells each client how the API sees it. `client_address.py PORT` serves it with uvicorn's default trust in proxies."""

import sys

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import PlainTextResponse

app = FastAPI()


@app.api_route("/client", methods=["GET", "POST"])
async def client(request: Request):
    return PlainTextResponse(f"{request.client.host} {request.url.scheme}://{request.headers['Host']}")


uvicorn.run(app, port=int(sys.argv[1]), log_level="critical")
