"""The shop of ../checkout.rs, with Django's sessions, logins and CSRF check. Run it with gunicorn.

Guests can order too, but a form that was shown to a user needs that user's login.
"""

import os
from pathlib import Path
from uuid import uuid4

from django.conf import settings
from django.contrib import auth
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.middleware.csrf import get_token
from django.shortcuts import redirect
from django.urls import path

ORDERS = Path(os.environ["SHOP_DIR"], "orders")
CHECKOUT = os.environ["CHECKOUT_PATH"]

settings.configure(
    SECRET_KEY="used-only-by-the-tests-and-therefore-not-secret",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ORDERS.with_name("shop.db")}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    MIGRATION_MODULES={"auth": None, "contenttypes": None, "sessions": None},
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
)


def form(request, title, field, **hidden):
    hidden["csrfmiddlewaretoken"] = get_token(request)
    inputs = "".join(f'<input type="hidden" name="{name}" value="{value}">' for name, value in hidden.items())
    return HttpResponse(f'<h1>{title}</h1><form method="post">{inputs}<input name="{field}"><button>Go</button></form>')


def log_in(request):
    if request.method == "GET":
        return form(request, "Log in", "password")

    auth.login(request, auth.authenticate(username="alice", password=request.POST["password"]))
    return redirect(CHECKOUT)


def checkout(request):
    user = request.user.get_username()
    hidden = {"user": user, "email": f"{user or 'guest'}@example.com"}
    if os.environ["HAS_HIDDEN_FIELD"] == "true":
        hidden["submission_id"] = uuid4()

    if request.method == "GET":
        return form(request, "Checkout", "card", **hidden)
    if request.POST["user"] != user:
        return redirect("/login")
    if request.POST["card"] == "declined":
        return form(request, "Declined", "card", **hidden)

    with ORDERS.open("a") as orders:
        orders.write(f"{user or 'guest'}\n")
    return redirect(f"/orders/{len(ORDERS.read_text().split())}")


def order(_request, number):
    return HttpResponse(f"<h1>Order {number} of {ORDERS.read_text().split()[number - 1]}</h1>")


urlpatterns = [
    path("health", lambda _request: HttpResponse()),
    path("login", log_in),
    path(CHECKOUT.removeprefix("/"), checkout),
    path("orders/<int:number>", order),
]
application = get_wsgi_application()

if not connection.introspection.table_names():
    call_command("migrate", run_syncdb=True, verbosity=0)
    auth.get_user_model().objects.create_user("alice", password="password")
connection.close()
