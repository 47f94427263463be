"""An API whose orders need Flask-WTF's CSRF header. See csrf.rs."""

from flask import Flask
from flask_wtf.csrf import CSRFProtect, generate_csrf

application = Flask(__name__)
application.secret_key = "used only by the tests"
CSRFProtect(application)
orders = []


@application.get("/health")
def count_orders():
    return {"orders": len(orders)}


@application.get("/token")
def issue_token():
    return generate_csrf()


@application.post("/api/payments")
def order():
    orders.append(f"pay_{len(orders) + 1}")
    return {"id": orders[-1]}, 201
