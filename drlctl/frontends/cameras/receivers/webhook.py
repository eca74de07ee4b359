"""Results as HTTP POST requests. They follow no redirect, so no other host gets a password."""

from __future__ import annotations

import base64
import http.client
import ssl
from collections.abc import Sequence
from urllib.parse import unquote_to_bytes, urlsplit

from drlctl.frontends.cameras.backlog import ResultLine
from drlctl.frontends.cameras.receivers.base import TIMEOUT_S

MAX_REPLY_BYTES = 1 << 16
"""A longer reply ends the connection."""


class Webhook:
    """Posts each result as a JSON object, over one connection."""

    batch_size = 1

    def __init__(self, url: str) -> None:
        place = urlsplit(url)
        login, _, host = place.netloc.rpartition("@")
        self._target = (place.path or "/") + (f"?{place.query}" if place.query else "")
        self._headers = {"Content-Type": "application/json", "User-Agent": "drlctl"}
        if login:
            pair = unquote_to_bytes(login if ":" in login else f"{login}:")
            self._headers["Authorization"] = f"Basic {base64.b64encode(pair).decode()}"

        is_tls = place.scheme == "https"
        kind = http.client.HTTPSConnection if is_tls else http.client.HTTPConnection
        self._connection = kind(host, timeout=TIMEOUT_S)

    def send(self, lines: Sequence[ResultLine]) -> bool:
        """Post the results. Raises OSError, also for a status other than 2xx."""
        for line in lines:
            was_open = self._connection.sock is not None
            try:
                status = self._post(line.text)
            except ConnectionError, ssl.SSLEOFError:
                if not was_open:
                    raise
                status = self._post(line.text)  # servers close connections that are idle
            if not 200 <= status < 300:
                raise OSError(f"it responds with the HTTP status {status}")
        return bool(lines)

    def _post(self, body: bytes) -> int:
        try:
            self._connection.request("POST", self._target, body, self._headers)
            with self._connection.getresponse() as reply:
                reply.read(MAX_REPLY_BYTES)
                if not reply.isclosed():
                    self.close()
                return reply.status
        except OSError:
            self.close()
            raise
        except http.client.HTTPException:  # its text may repeat the request
            self.close()
            raise OSError("its response is no valid HTTP") from None

    def close(self) -> None:
        """End the connection. The next result opens another."""
        self._connection.close()
