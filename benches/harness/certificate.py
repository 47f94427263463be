"""The certificate of an upstream that serves HTTPS."""

from .processes import Workspace, run

SERVER_NAME = "api.test"


class Certificate:
    """A new, self-signed certificate for `SERVER_NAME`, with an ECDSA P-256 key."""

    def __init__(self, workspace: Workspace) -> None:
        self.file = workspace.new_path("api.crt")
        self.key_file = workspace.new_path("api.key")

        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", self.key_file]
        names = ["-subj", f"/CN={SERVER_NAME}", "-addext", f"subjectAltName=DNS:{SERVER_NAME}"]
        # rustls refuses a server that presents the certificate of a CA.
        run("openssl", "req", "-x509", *key, *names, "-addext", "basicConstraints=CA:FALSE", "-out", self.file)
