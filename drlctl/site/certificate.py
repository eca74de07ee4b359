"""A self-signed certificate for the pages of a machine, so that they have HTTPS without any setup."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from drlctl.runtime.files import write_atomically

LIFETIME = timedelta(days=3650)
CLOCK_ERROR = timedelta(days=1)


def ensure_certificate(keys: Path, hosts: Iterable[str]) -> Path:
    """`http.pem` in the folder of a keyring.  If it is missing, it is made for these names and addresses, and for localhost.

    `http.crt` beside it then has the public part, which clients need.  Raises OSError.
    """
    path = keys / "http.pem"
    if path.exists():
        return path
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "drlctl")])
    now = datetime.now(UTC)
    names = [_subject(host) for host in dict.fromkeys([*hosts, "localhost", "127.0.0.1"]) if host.isascii()]
    unsigned = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - CLOCK_ERROR, now + LIFETIME)
    certificate = unsigned.add_extension(x509.SubjectAlternativeName(names), critical=False).sign(key, hashes.SHA256())
    public = certificate.public_bytes(serialization.Encoding.PEM)
    secret = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_atomically(keys / "http.crt", public)
    write_atomically(path, public + secret)
    return path


def _subject(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
