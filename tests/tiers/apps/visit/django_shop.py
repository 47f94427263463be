"""The shop of ../visit.rs, on Django REST framework with simplejwt. Run it with gunicorn."""

import json
import os
import secrets

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="used-only-by-the-tests-and-therefore-not-secret",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{os.environ['SHOP_DIR']}/users.db"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    MIDDLEWARE=["django.middleware.common.CommonMiddleware", "django.middleware.csrf.CsrfViewMiddleware"],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    REST_FRAMEWORK={
        "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework_simplejwt.authentication.JWTAuthentication"],
        "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    },
)
django.setup()

from django.contrib.auth.models import User
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from rest_framework import serializers
from rest_framework.decorators import api_view
from rest_framework.response import Response
from rest_framework_simplejwt.views import TokenObtainPairView, TokenRefreshView


class Form(serializers.Serializer):
    order_id = serializers.CharField()
    postcode = serializers.RegexField(r"^\d{5}$")
    card = serializers.CharField()


@api_view(["GET"])
def me(request):
    return Response({"id": request.user.pk})


@api_view(["POST"])
def pay(request):
    form = Form(data=request.data)
    form.is_valid(raise_exception=True)
    if form.data["card"] == "declined":
        return Response({"error": "declined"}, status=402)

    payment = {"id": secrets.token_hex(16), "user": request.user.username, "order_id": form.data["order_id"]}
    with open(f"{os.environ['SHOP_DIR']}/payments", "a") as payments:
        payments.write(json.dumps(payment) + "\n")
    return Response(payment, status=201)


urlpatterns = [
    path("health", lambda request: HttpResponse()),
    path("api/token/", TokenObtainPairView.as_view()),
    path("api/token/refresh/", TokenRefreshView.as_view()),
    path("me", me),
    path("api/payments", pay),
]
application = get_wsgi_application()

call_command("migrate", verbosity=0)
for name in ["alice", "bob"]:
    User.objects.create_user(name, password="password")
