"""The payments API, and stand-ins for the vendor APIs that SDKs expect. The stand-ins do not verify credentials."""

import secrets

from django.http import HttpResponse, JsonResponse
from django.shortcuts import redirect
from django.urls import path
from rest_framework.authtoken.models import Token
from rest_framework.decorators import api_view
from rest_framework.response import Response
from rest_framework_simplejwt.views import TokenObtainPairView, TokenRefreshView

from .ledger import pay


@api_view(["POST"])
def payments(request):
    return Response({"amount": request.data["amount"], "id": pay()}, status=201)


@api_view(["GET"])
def me(request):
    return Response({"id": request.user.id})


def login_redirect(request):
    return redirect("/login")


@api_view(["POST"])
def rotate_opaque_token(request):
    Token.objects.filter(user=request.user).delete()
    return Response({"token": Token.objects.create(user=request.user).key})


def start_session(request, member):
    request.session["member"] = member
    return JsonResponse({})


def member_payments(request):
    return JsonResponse({"member": request.session["member"], "id": pay()}, status=201)


def stripe_charges(request):
    return JsonResponse({"object": "charge", "amount": int(request.POST["amount"]), "id": pay()})


def stripe_files(request):
    return JsonResponse({"object": "file", "size": request.FILES["file"].size, "id": pay()})


def aws(request):
    if b"Action=RunInstances" in request.body:
        xml = f"<RunInstancesResponse><reservationId>{pay()}</reservationId></RunInstancesResponse>"
        return HttpResponse(xml, content_type="text/xml")
    payment = pay()
    return JsonResponse({"id": payment, "tasks": [{"taskArn": payment}]})


def digest_payments(request):
    if request.body and request.headers.get("Authorization", "").startswith("Digest "):
        return JsonResponse({"id": pay()})
    challenge = f'Digest realm="shop", qop="auth", nonce="{secrets.token_hex()}"'
    return HttpResponse(status=401, headers={"WWW-Authenticate": challenge})


urlpatterns = [
    path("payments", payments),
    path("me", me),
    path("me/logged-out", login_redirect),
    path("token", TokenObtainPairView.as_view()),
    path("token/refresh", TokenRefreshView.as_view()),
    path("token/opaque", rotate_opaque_token),
    path("session/<member>", start_session),
    path("session-payments", member_payments),
    path("v1/charges", stripe_charges),
    path("v1/files", stripe_files),
    path("", aws),
    path("digest/payments", digest_payments),
]
