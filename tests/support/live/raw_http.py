"""Raw connections, handlers and a certificate for tests of the HTTP server."""

from __future__ import annotations

import contextlib
import datetime
import socket
import ssl
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from drlctl.http_server import tls
from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import HttpStatus

TOKEN = "a-token"
LIMIT_S = 30.0


async def echo(request: HttpRequest) -> HttpResponse:
    """Respond with the path, the header `x` and the body. The path /bug raises an error."""
    if request.path == "/bug":
        raise ZeroDivisionError
    body = request.path.encode() + request.headers.get("x", "").encode()
    while part := await request.connection.read(request):
        body += part
    return HttpResponse(body)


class Healthy:
    """A daemon that works."""

    def live(self) -> bool:
        return True

    def ready(self) -> bool:
        return True

    def status(self) -> dict[str, object]:
        return {"ready": True}

    def exposition(self) -> bytes:
        return b"up 1\n"


def from_file(certificate: Path | None) -> tls.LoadCertificate | None:
    return certificate and (lambda context: context.load_cert_chain(certificate))


def code_of(
    url: str, token: str = "", context: ssl.SSLContext | None = None, host: str = ""
) -> int:
    """The status code of a page. `host`: the header Host, by default that of the URL."""
    request = urllib.request.Request(
        url, headers={"Authorization": f"Bearer {token}"} if token else {}
    )
    if host:
        request.add_header("Host", host)

    try:
        with urllib.request.urlopen(request, timeout=LIMIT_S, context=context) as response:
            return int(response.status)
    except urllib.error.HTTPError as exc:
        with exc:
            return int(exc.code)


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    """A certificate for localhost, which signs itself, and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "localhost")])
    now = datetime.datetime.now(datetime.UTC)
    made = (
        x509.CertificateBuilder(
            name,
            name,
            key.public_key(),
            x509.random_serial_number(),
            now,
            now + datetime.timedelta(days=1),
        )
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path = tmp_path / "http.pem"
    path.write_bytes(secret + made.public_bytes(serialization.Encoding.PEM))
    return path


def connect(
    pages: HttpStatus, certificate: Path | None = None, source: str = "127.0.0.1"
) -> socket.socket:
    connection = socket.create_connection(
        ("127.0.0.1", int(pages.address.rpartition(":")[2])), LIMIT_S, (source, 0)
    )
    if certificate is None:
        return connection
    return ssl.create_default_context(cafile=certificate).wrap_socket(
        connection, server_hostname="localhost"
    )


def make_request(path: str, *headers: str) -> bytes:
    return "\r\n".join([f"GET {path} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode()


def read_all(connection: socket.socket) -> bytes:
    parts = []
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        while part := connection.recv(1 << 20):
            parts.append(part)
    return b"".join(parts)
