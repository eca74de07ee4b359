"""Authentication of ZeroMQ connections: CURVE with the keys of a keyring.

libzmq asks a ZAP handler (https://rfc.zeromq.org/spec/27/) about each new connection. Without a
reply, it refuses the connection. The handler knows connections only until they are accepted, so the
receiver checks the key of each message again.
"""

from __future__ import annotations

import logging
import math
import threading
import time

import zmq

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.keys.keyring import CHECK_S, Keyring

log = logging.getLogger(__name__)

MAX_LOGGED = 1000
"""The most refused connections that are logged, so that unknown peers cannot fill the disk."""
_DOMAIN = b"drlctl"
_ZAP_ADDRESS = "inproc://zeromq.zap.01"


class Gatekeeper:
    """Admits the holders of allowed keys to one server socket.

    ConnectionGuard ends the connections of revoked ones.
    """

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], server: zmq.Socket[bytes], keyring: Keyring
    ) -> None:
        self._keyring = keyring
        self._refused: set[tuple[bytes, ...]] = set()
        self.last_refusal = ("", -math.inf)
        """The host that last presented an unknown key, and when it did (`time.monotonic`)."""
        self._stopping = threading.Event()
        self._zap = context.socket(zmq.REP)
        self._zap.setsockopt(zmq.LINGER, 0)
        try:
            self._zap.bind(_ZAP_ADDRESS)
        except zmq.ZMQError as exc:
            self._zap.close()
            raise InvalidConfig(
                "a process can have only one server with keys per ZeroMQ context"
            ) from exc

        server.setsockopt(zmq.CURVE_SERVER, 1)
        server.setsockopt(zmq.CURVE_SECRETKEY, keyring.own.curve_secret)
        server.setsockopt(zmq.ZAP_DOMAIN, _DOMAIN)
        server.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # no handler, no connection
        self._thread = threading.Thread(target=self._run, name="keys", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop admitting connections. Safe to call twice."""
        self._stopping.set()
        self._thread.join()
        self._zap.close()

    def _run(self) -> None:
        while not self._stopping.is_set():
            if self._zap.poll(int(CHECK_S * 1000)):
                self._answer(self._zap.recv_multipart())

    def _answer(self, request: list[bytes]) -> None:
        version, request_id, _domain, address, _identity, mechanism, *credentials = request
        self._keyring.refresh()  # a machine connects with its key a moment after it has joined
        if mechanism == b"CURVE" and len(credentials) == 1:
            holder = self._keyring.find_holder(credentials[0])
        else:
            holder = None
        if holder is None:
            self.last_refusal = address.decode(errors="replace"), time.monotonic()
            self._log_refusal(address, credentials)
            # "temporary", because clients never try again after 400, also if the key is allowed
            # later
            self._zap.send_multipart(
                [version, request_id, b"300", b"this key is not allowed", b"", b""]
            )
        else:
            self._zap.send_multipart(
                [version, request_id, b"200", b"OK", credentials[0].hex().encode(), b""]
            )

    def _log_refusal(self, address: bytes, credentials: list[bytes]) -> None:
        """Log a refusal once per address and key, because clients retry several times a second."""
        refused = (address, *credentials)
        if refused not in self._refused and len(self._refused) < MAX_LOGGED:
            self._refused.add(refused)
            log.warning(
                "refused a connection from %s, because its key is not allowed here",
                address.decode(errors="replace"),
            )


def use_keys(client: zmq.Socket[bytes], own: OwnKey, server: bytes) -> None:
    """Make a socket connect with CURVE, and only to the holder of the X25519 key `server`."""
    client.setsockopt(zmq.CURVE_SERVERKEY, server)
    client.setsockopt(zmq.CURVE_PUBLICKEY, own.curve_public)
    client.setsockopt(zmq.CURVE_SECRETKEY, own.curve_secret)


def read_key(part: zmq.Frame) -> bytes:
    """The X25519 key with which this part of a message was sent to a socket with a Gatekeeper."""
    return bytes.fromhex(str(part.get("User-Id")))
