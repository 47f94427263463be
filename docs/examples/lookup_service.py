"""An example lookup service for `probe.upstream`. Usage: python3 lookup_service.py DATABASE [PORT]

GET /transfers/KEY?to=TO&amount=AMOUNT&user=USER&password=PASSWORD returns the SOAP response for that user's transfer
if it is paid, 409 if it has any other status, and 404 only if there is none. It returns 403 if the password is wrong or
the transfer is another user's. See docs/reference/probes.md#lookup-services."""

import hashlib
import hmac
import sqlite3
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote

# The other values are compared too, because a key can be used again after its record has expired.
# oncegate trims XML text, but the API may have stored the whitespace. It may also have changed the case of a UUID.
# The status is no filter, or a pending transfer would be made again. It only puts a paid retry before a declined one.
QUERY = """SELECT id, owner, status FROM transfers
    WHERE lower(trim(request_id, char(9, 10, 13, 32))) = lower(?)
    AND trim(recipient, char(9, 10, 13, 32)) = ? AND amount = ?
    ORDER BY status = 'paid' DESC"""
RESPONSE = """<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>\
<TransferResponse xmlns="urn:bank"><TransferResult>{:d}</TransferResult></TransferResponse>\
</s:Body></s:Envelope>"""


def is_authentic(database: sqlite3.Connection, user: str, password: str) -> bool:
    """Replace this with your service's own check."""
    row = database.execute("SELECT salt, iterations, password_hash FROM users WHERE name = ?", [user]).fetchone()
    if row is None:
        return False

    salt, iterations, expected = row
    return hmac.compare_digest(hashlib.pbkdf2_hmac("sha256", password.encode(), salt, iterations), expected)


class Lookup(BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        table, _, key = path.rpartition("/")
        fields = dict(parse_qsl(query))
        # 404 lets a retry execute, so nothing but an empty result may return it.
        if table != "/transfers" or fields.keys() != {"to", "amount", "user", "password"}:
            return self.send_error(400)
        try:
            # This must be the primary database. A replica may not have the row yet.
            with closing(sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)) as database:
                if not is_authentic(database, fields["user"], fields["password"]):
                    return self.send_error(403)
                row = database.execute(QUERY, [unquote(key), fields["to"], fields["amount"]]).fetchone()
        except sqlite3.Error as error:
            print(error, file=sys.stderr)
            return self.send_error(503)
        if row is None:
            return self.send_error(404)
        transfer, owner, status = row
        # A 404 would repeat the transfer if the API has stored the name in another spelling.
        if owner != fields["user"]:
            return self.send_error(403)
        if status != "paid":
            return self.send_error(409)
        body = RESPONSE.format(transfer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/xml; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Logs nothing, because the path contains the key and the password."""


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2]) if len(sys.argv) > 2 else 9500), Lookup).serve_forever()
