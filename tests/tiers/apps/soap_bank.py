"""An ordinary spyne SOAP service on SQLite, without any idempotency handling. Run it with gunicorn.

`Transfer` needs a WS-Security password, and returns the ID of a new row. Each user's password is its name.
The password `expired` gets the fault that Apache CXF sends for any refused credential.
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
FOREIGN_CODES = {
    "Client.AuthenticationError": ("wsse", WSSE, "FailedAuthentication"),
    "Client.Expired": ("ns1", "http://ws.apache.org/wss4j", "SecurityError"),
}
LIMIT = 10_000


def execute(statement, *values):
    with closing(sqlite3.connect(os.environ["APP_DATABASE"], timeout=0.2)) as database, database:
        return database.execute(statement, values).lastrowid


def authenticate(header):
    text = {element.tag.split("}")[-1]: element.text for block in header or [] for element in block.iter()}
    if text.get("Password") == "expired":
        raise Fault("Client.Expired", "A security error was encountered when verifying the message")
    if not text.get("Username") or text.get("Password") != text["Username"]:
        raise Fault("Client.AuthenticationError", "wrong password")
    return text["Username"]


class Bank(ServiceBase):
    @rpc(Unicode, Unicode, Integer, _returns=Integer)
    def Transfer(context, RequestId, To, Amount):
        owner = authenticate(context.in_header_doc)
        if Amount > LIMIT:
            raise Fault("Client.Declined", "over the limit")

        statement = "INSERT INTO transfers (owner, request_id, recipient, amount) VALUES (?, ?, ?, ?)"
        return execute(statement, owner, RequestId, To, Amount)

    @rpc(Unicode, _returns=Integer)
    def Total(context, To):
        query = "SELECT total(amount) FROM transfers WHERE owner = ? AND recipient = ?"
        with closing(sqlite3.connect(os.environ["APP_DATABASE"])) as database:
            return int(database.execute(query, [authenticate(context.in_header_doc), To]).fetchone()[0])


def use_foreign_code(context):
    """spyne can only make codes in the envelope's namespace."""
    code = context.out_document.find(".//faultcode")
    if foreign := FOREIGN_CODES.get(code.text.split(":")[-1]):
        prefix, namespace, name = foreign
        replacement = etree.Element("faultcode", nsmap={prefix: namespace})
        replacement.text = f"{prefix}:{name}"
        code.getparent().replace(code, replacement)


Bank.event_manager.add_listener("method_exception_document", use_foreign_code)

protocols = {"in_protocol": Soap11(validator="lxml"), "out_protocol": Soap11()}
application = WsgiApplication(Application([Bank], "urn:bank", **protocols))
