"""An example lookup service for `probe.upstream`. Usage: python3 lookup_service.py DATABASE [PORT]

GET /transfers/KEY?to=TO&amount=AMOUNT returns the SOAP response for that transfer, or 404 if there is none.
It does not authenticate the caller, which is safe only because KEY is a secret random UUID. With any other key, add
the caller to the query. See docs/reference/probes.md#lookup-services."""

import sqlite3
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote

# The other values are compared too, because a key can be used again after its record has expired.
# oncegate trims XML text, but the API may have stored the whitespace.
QUERY = """SELECT id FROM transfers
    WHERE trim(request_id, char(9, 10, 13, 32)) = ? AND trim(recipient, char(9, 10, 13, 32)) = ? AND amount = ?"""
RESPONSE = """<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>\
<TransferResponse xmlns="urn:bank"><TransferResult>{:d}</TransferResult></TransferResponse>\
</s:Body></s:Envelope>"""


class Lookup(BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        table, _, key = path.rpartition("/")
        fields = dict(parse_qsl(query))
        # 404 lets a retry execute, so nothing but an empty result may return it.
        if table != "/transfers" or fields.keys() != {"to", "amount"}:
            return self.send_error(400)
        try:
            # This must be the primary database. A replica may not have the row yet.
            with closing(sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)) as database:
                row = database.execute(QUERY, [unquote(key), fields["to"], fields["amount"]]).fetchone()
        except sqlite3.Error as error:
            print(error, file=sys.stderr)
            return self.send_error(503)
        if row is None:
            return self.send_error(404)
        body = RESPONSE.format(*row).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/xml; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Logs nothing, because the path contains the key."""


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2]) if len(sys.argv) > 2 else 9500), Lookup).serve_forever()
