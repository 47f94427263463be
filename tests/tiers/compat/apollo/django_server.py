"""bank.js as a Django application with Ariadne, sessions and CSRF protection. Run it with one gunicorn worker.

GET / is a guest's page, and GET /login logs Alice in. Both return the CSRF token. GET /rows lists the transfers.
"""

import json
import logging
from pathlib import Path

from ariadne import MutationType, ObjectType, QueryType, graphql_sync, make_executable_schema
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse
from django.middleware.csrf import get_token
from django.urls import path
from graphql import GraphQLError

settings.configure(
    SECRET_KEY="used-only-by-the-tests-and-therefore-not-secret",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "django.middleware.csrf.CsrfViewMiddleware"],
)
logging.disable()

rows = []
query, mutation, payload = QueryType(), MutationType(), ObjectType("Payload")


def unauthenticated():
    return GraphQLError("log in", extensions={"code": "UNAUTHENTICATED"})


def user_of(info):
    if user := info.context.session.get("user"):
        return user
    raise unauthenticated()


@query.field("me")
def me(_, info):
    return {"id": user_of(info)}


@query.field("balance")
def balance(*_):
    raise GraphQLError("the balance is unavailable")


@query.field("transfers")
def transfers(_, info, reference):
    user = user_of(info)
    return [row for row in rows if (row["user"], row.get("reference")) == (user, reference)]


@mutation.field("createTransfer")
def create_transfer(_, info, input):
    user = user_of(info)
    if input["amount"] > 1000:
        return {"userErrors": [{"code": "INSUFFICIENT_FUNDS"}]}

    number = sum(row["to"] == input["to"] for row in rows) + 1
    rows.append({**input, "id": f"{input['to']}-{number}", "user": user, "status": "PAID"})
    return {"id": rows[-1]["id"], "userErrors": []}


@mutation.field("subscribe")
def subscribe(*_, email):
    return "@" in email


@payload.field("receipt")
def receipt(transfer, _):
    if transfer["id"] == "late-1":
        raise unauthenticated()
    return "sent"


schema = make_executable_schema(Path(__file__).with_name("schema.graphql").read_text(), query, mutation, payload)


def graphql(request):
    _, result = graphql_sync(schema, json.loads(request.body), context_value=request)
    return JsonResponse(result)


def page(request):
    return HttpResponse(get_token(request))


def log_in(request):
    request.session["user"] = "alice"
    return page(request)


urlpatterns = [
    path("", page),
    path("login", log_in),
    path("graphql", graphql),
    path("rows", lambda _: JsonResponse(rows, safe=False)),
]
application = get_wsgi_application()
