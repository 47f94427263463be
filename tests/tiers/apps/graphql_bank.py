"""An ordinary Ariadne GraphQL server on SQLite, without any idempotency handling. Run it with gunicorn.

`application` reports a locked database inside a 200. With the header `X-Mail-Server: down`, it fails after the commit.
`lookup` is its lookup service. The bearer token is the user's name.
"""

import json
import logging
import os
import sqlite3
from contextlib import closing

from ariadne import MutationType, make_executable_schema
from ariadne.wsgi import GraphQL

logging.disable()

SCHEMA = """
input Details { to: String!, amount: Int!, reference: String }
type Entry { id: Int! }
type Query { version: Int }
type Mutation {
    createTransfer(input: Details!): Entry
    createRefund(input: Details!): Entry
    sendVoucher(input: Details!): Entry
}
"""


def connect():
    return closing(sqlite3.connect(os.environ["APP_DATABASE"], timeout=0.2))


def insert_into(table):
    def resolve(_, info, input):
        request = info.context["request"]
        values = request["HTTP_AUTHORIZATION"].split()[1], input.get("reference"), input["to"], input["amount"]
        with connect() as database, database:
            statement = f"INSERT INTO {table} (owner, request_id, recipient, amount) VALUES (?, ?, ?, ?)"
            row = database.execute(statement, values).lastrowid
        if request.get("HTTP_X_MAIL_SERVER") == "down":
            raise ConnectionError("cannot send the receipt")
        return {"id": row}

    return resolve


mutation = MutationType()
for field, table in [("createTransfer", "transfers"), ("createRefund", "refunds"), ("sendVoucher", "vouchers")]:
    mutation.set_field(field, insert_into(table))
application = GraphQL(make_executable_schema(SCHEMA, mutation))


def lookup(request, start_response):
    stamp = request["PATH_INFO"].removeprefix("/transfers/")
    with connect() as database:
        row = database.execute("SELECT id FROM transfers WHERE request_id = ?", [stamp]).fetchone()
    start_response("200 OK" if row else "404 Not Found", [("Content-Type", "application/json")])
    return [json.dumps({"data": {"createTransfer": {"id": row[0]}}}).encode()] if row else []
