"""The shop of ../visit.rs, on Flask-Login with strong session protection. Run it with gunicorn."""

import json
import os
import re
import secrets
import time

from flask import Flask, abort, request, session
from flask_login import LoginManager, UserMixin, current_user, login_required, login_user, logout_user

application = Flask(__name__)
application.secret_key = "used-only-by-the-tests-and-therefore-not-secret"

login_manager = LoginManager(application)
# This ends a session that is used with another address or User-Agent.
login_manager.session_protection = "strong"


@login_manager.user_loader
class User(UserMixin):
    def __init__(self, name):
        self.id = name


@application.get("/health")
def health():
    return ""


@application.post("/login")
def log_in():
    if request.json["password"] != "password":
        abort(401)
    login_user(User(request.json["username"]))
    # Otherwise two logins within a second would get the same cookie.
    session["logged_in_at"] = time.time()
    return "", 204


@application.post("/logout")
def log_out():
    logout_user()
    return "", 204


@application.get("/me")
@login_required
def me():
    return {"id": current_user.get_id()}


@application.post("/api/payments")
@login_required
def pay():
    if not re.fullmatch(r"\d{5}", request.json["postcode"]):
        return {"error": "postcode"}, 400
    if request.json["card"] == "declined":
        return {"error": "declined"}, 402

    payment = {"id": secrets.token_hex(16), "user": current_user.id, "order_id": request.json["order_id"]}
    with open(f"{os.environ['SHOP_DIR']}/payments", "a") as payments:
        payments.write(json.dumps(payment) + "\n")
    return payment, 201
