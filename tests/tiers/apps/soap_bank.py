"""An ordinary spyne SOAP service on SQLite, without any idempotency handling. Run it with gunicorn.

`Transfer` needs a WS-Security password, and returns the ID of a new row. Each user's password is its name.
"""

import logging
import os
import sqlite3
from contextlib import closing

from lxml import etree
from spyne import Application, Fault, Integer, ServiceBase, Unicode, rpc
from spyne.protocol.soap import Soap11
from spyne.server.wsgi import WsgiApplication

logging.disable()

WSSE = "http://docs.oasis-open.org/wss/2004/01/oasis-200401-wss-wssecurity-secext-1.0.xsd"


def execute(statement, *values):
    with closing(sqlite3.connect(os.environ["APP_DATABASE"], timeout=0.2)) as database, database:
        return database.execute(statement, values).lastrowid


def authenticate(header):
    text = {element.tag.split("}")[-1]: element.text for block in header or [] for element in block.iter()}
    if not text.get("Username") or text.get("Password") != text["Username"]:
        raise Fault("Client.AuthenticationError", "wrong password")
    return text["Username"]


class Bank(ServiceBase):
    @rpc(Unicode, Unicode, Integer, _returns=Integer)
    def Transfer(context, RequestId, To, Amount):
        owner = authenticate(context.in_header_doc)
        statement = "INSERT INTO transfers (owner, request_id, recipient, amount) VALUES (?, ?, ?, ?)"
        return execute(statement, owner, RequestId, To, Amount)


def use_standard_fault(context):
    """spyne can only make codes in the envelope's namespace."""
    code = context.out_document.find(".//faultcode")
    if code.text.endswith(":Client.AuthenticationError"):
        standard = etree.Element("faultcode", nsmap={"wsse": WSSE})
        standard.text = "wsse:FailedAuthentication"
        code.getparent().replace(code, standard)


Bank.event_manager.add_listener("method_exception_document", use_standard_fault)

protocols = {"in_protocol": Soap11(validator="lxml"), "out_protocol": Soap11()}
application = WsgiApplication(Application([Bank], "urn:bank", **protocols))
