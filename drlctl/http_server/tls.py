"""TLS for the HTTP server.

The event loop's own TLS would let each stranger's connection fill half a megabyte of buffers.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache

from drlctl.runtime.errors import InvalidConfig

TLS_BUFFER_BYTES = 1 << 15
"""Most bytes that OpenSSL gets at once, because its buffers never shrink."""
RENEW_S = 30.0

LoadCertificate = Callable[[ssl.SSLContext], None]
"""Gives a server its present certificate. Raises OSError and InvalidConfig."""


def make_tls_context(load_certificate: LoadCertificate) -> ssl.SSLContext:
    """A context whose handshakes get a certificate that was loaded within RENEW_S.

    Raises InvalidConfig.
    """

    # `_period` is only the key of the cache, so that the certificate is loaded once in each period.
    @lru_cache(maxsize=1)
    def load(_period: float) -> ssl.SSLContext:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.options |= ssl.OP_NO_RENEGOTIATION
        try:
            load_certificate(tls)
        except OSError as exc:  # also of the ssl module
            raise InvalidConfig(
                "keys/http.pem must have a certificate and its private key in PEM format, or be"
                f" deleted: {exc}"
            ) from exc
        return tls

    def renew(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:
        with suppress(InvalidConfig):  # the connection keeps the first certificate
            connection.context = load(time.monotonic() // RENEW_S)

    first = load(time.monotonic() // RENEW_S)
    first.set_servername_callback(renew)  # called in each handshake
    return first


class TlsSession:
    """The server's end of one TLS connection."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def receive(self, data: bytes, transport: asyncio.Transport) -> bytes:
        """Decrypt received bytes, and answer those of the handshake.

        Closes the transport after an error or the client's close_notify.
        """
        parts = []
        for start in range(0, len(data), TLS_BUFFER_BYTES):
            self._incoming.write(data[start : start + TLS_BUFFER_BYTES])
            try:
                while part := self._tls.read(TLS_BUFFER_BYTES):
                    parts.append(part)
                farewell = self.close()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError:
                farewell = self._outgoing.read()
            transport.write(farewell)
            transport.close()
            return b""

        transport.write(self._outgoing.read())
        return b"".join(parts)

    def encrypt(self, data: bytes) -> bytes:
        """The TLS records for these bytes."""
        records = []
        for start in range(0, len(data), TLS_BUFFER_BYTES):
            self._tls.write(data[start : start + TLS_BUFFER_BYTES])
            records.append(self._outgoing.read())
        return b"".join(records)

    def close(self) -> bytes:
        """The close_notify alert."""
        with suppress(ssl.SSLError):  # it would wait for the client's alert
            self._tls.unwrap()
        return self._outgoing.read()
