"""The certificates for the pages of a machine, so that they have HTTPS without any setup.

    http.crt    the machine's own authority, which clients trust. It follows from the machine's key,
                so their copies stay valid.
    http.pem    the server's certificate and key. It is renewed when it is damaged, or lacks an
                address of the machine.

A board may not know the date, so both are valid at all times. Source: RFC 5280, section 4.1.2.5.
"""

from __future__ import annotations

import hashlib
import ipaddress
import os
import socket
import ssl
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.transport.ip_version import hosts_for_others

VALIDITY = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
SERVER_NAME = x509.Name.from_rfc4514_string("CN=drlctl")


def load_certificate(keys: Path, hosts: Iterable[str], tls: ssl.SSLContext) -> None:
    """Load the certificate of the keyring in the folder `keys` into `tls`.

    It is valid for the names `hosts`, and for all addresses of this host.

    An `http.pem` that is a link, or has another subject than SERVER_NAME, is the owner's and is
    used as it is. One without a readable certificate is replaced, and stays in `http.old` until the
    next renewal.
    Raises OSError if TLS refuses the owner's file, and InvalidConfig.
    """
    path = keys / "http.pem"
    all_hosts = {*hosts, socket.gethostname(), *hosts_for_others(), "localhost", "127.0.0.1"}
    names = {_make_subject(host) for host in all_hosts if host and host.isascii()}
    secret = hashlib.sha256(b"drlctl certificates\n" + Keyring(keys).own.curve_secret).digest()

    # 31 bytes are always below the curve's order.
    signer = ec.derive_private_key(int.from_bytes(secret[:31]), ec.SECP256R1())
    # drlctl makes no links, so a link is the owner's.
    if path.is_symlink() or _may_stay(path, signer, names):
        tls.load_cert_chain(path)
        return

    authority, server = _make_certificates(signer, names)
    with suppress(OSError):
        if path.exists():
            path.replace(path.with_suffix(".old"))  # it may be the owner's, and only half written
        write_atomically(keys / "http.crt", authority)
        write_atomically(path, server)

    if sys.platform != "linux":
        tls.load_cert_chain(path)
        return

    # The disk may have refused the files, so the certificate is loaded from memory.
    with _offer_as_file(server) as certificate, _offer_as_file(server) as key:
        tls.load_cert_chain(certificate, key)


@contextmanager
def _offer_as_file(data: bytes) -> Iterator[str]:
    """The path of a pipe with a few kilobytes, because Python reads a certificate only by path."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as file:
            file.write(data)
        yield f"/proc/self/fd/{reading}"


def _may_stay(path: Path, signer: ec.EllipticCurvePrivateKey, names: set[x509.GeneralName]) -> bool:
    """Whether the certificate is the owner's, or intact, signed by `signer` and for all `names`."""
    try:
        server = x509.load_pem_x509_certificate(path.read_bytes())
        if server.subject != SERVER_NAME:
            return True
        serialization.load_pem_private_key(path.read_bytes(), None)
        authority = x509.load_pem_x509_certificate(path.with_suffix(".crt").read_bytes())
        server.verify_directly_issued_by(authority)
        known = server.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except FileNotFoundError, ValueError, InvalidSignature, x509.ExtensionNotFound:
        return False
    return authority.public_key() == signer.public_key() and names.issubset(known)


def _make_certificates(
    signer: ec.EllipticCurvePrivateKey, names: set[x509.GeneralName]
) -> tuple[bytes, bytes]:
    """The contents of http.crt and http.pem, with the extensions that strict clients demand."""
    identifier = x509.SubjectKeyIdentifier.from_public_key(signer.public_key())
    issuer = x509.Name.from_rfc4514_string(f"CN=drlctl {identifier.digest.hex()[:12]}")
    only_signs_certificates = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    authority = (
        x509.CertificateBuilder(
            issuer, issuer, signer.public_key(), x509.random_serial_number(), *VALIDITY
        )
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(only_signs_certificates, critical=True)
        .add_extension(identifier, critical=False)
    )
    key = ec.generate_private_key(ec.SECP256R1())
    server = (
        x509.CertificateBuilder(
            issuer, SERVER_NAME, key.public_key(), x509.random_serial_number(), *VALIDITY
        )
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier),
            critical=False,
        )
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    authority_pem = authority.sign(signer, hashes.SHA256()).public_bytes(pem)
    server_pem = server.sign(signer, hashes.SHA256()).public_bytes(pem)
    return authority_pem, server_pem + secret


def _make_subject(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
