"""An ordinary Ariadne GraphQL server on SQLite, without any idempotency handling. Run it with gunicorn.

`application` reports a locked database inside a 200. With the header `X-Mail-Server: down`, it fails after the commit.
The bearer token is the user's name.
"""

import logging
import os
import sqlite3
from contextlib import closing

from ariadne import MutationType, QueryType, make_executable_schema
from ariadne.wsgi import GraphQL
from graphql import GraphQLResolveInfo

logging.disable()

SCHEMA = """
input Details { to: String!, amount: Int!, reference: String }
type Entry { id: Int!, reference: String, status: String }
type User { id: ID! }
type Query { me: User, transfers(reference: String!): [Entry!]! }
type Mutation {
    createTransfer(input: Details!): Entry
    createRefund(input: Details!): Entry
    sendVoucher(input: Details!): Entry
}
"""


def connect():
    return closing(sqlite3.connect(os.environ["APP_DATABASE"], timeout=0.2))


def user_of(info: GraphQLResolveInfo) -> str:
    return info.context["request"]["HTTP_AUTHORIZATION"].split()[1]


def insert_into(table):
    def resolve(_, info, input):
        request = info.context["request"]
        values = user_of(info), input.get("reference"), input["to"], input["amount"]
        with connect() as database, database:
            statement = f"INSERT INTO {table} (owner, request_id, recipient, amount) VALUES (?, ?, ?, ?)"
            row = database.execute(statement, values).lastrowid
        if request.get("HTTP_X_MAIL_SERVER") == "down":
            raise ConnectionError("cannot send the receipt")
        return {"id": row}

    return resolve


def resolve_transfers(_: None, info: GraphQLResolveInfo, reference: str) -> list[dict[str, int | str]]:
    with connect() as database:
        statement = "SELECT id FROM transfers WHERE owner = ? AND request_id = ?"
        rows = database.execute(statement, [user_of(info), reference]).fetchall()
    return [{"id": row, "reference": reference, "status": "PAID"} for (row,) in rows]


query = QueryType()
query.set_field("me", lambda _, info: {"id": user_of(info)})
query.set_field("transfers", resolve_transfers)

mutation = MutationType()
for field, table in [("createTransfer", "transfers"), ("createRefund", "refunds"), ("sendVoucher", "vouchers")]:
    mutation.set_field(field, insert_into(table))
application = GraphQL(make_executable_schema(SCHEMA, query, mutation))
