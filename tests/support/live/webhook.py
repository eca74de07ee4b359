"""A web server that keeps what is posted to it."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class Hook(ThreadingHTTPServer):
    """Responds with `status`, and keeps the posts that got a 204."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.place = f"127.0.0.1:{self.server_port}"
        self.status = 204
        self.hangs_up = False
        """Whether it closes each connection after a response that has promised to keep it."""
        self.requests: list[tuple[str, str | None]] = []
        """The path and the authorization of all posts."""
        self.results: list[Any] = []


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Hook

    def do_POST(self) -> None:
        result = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.status
        self.server.requests.append((self.path, self.headers["Authorization"]))
        if status == 204:
            self.server.results.append(result)

        self.send_response(status)
        self.send_header("Location", "/elsewhere")
        self.send_header("Content-Length", "0")
        self.end_headers()
        self.close_connection = self.server.hangs_up

    def log_message(self, *_: Any) -> None:
        """Print nothing."""


@contextlib.contextmanager
def serve_webhook() -> Iterator[Hook]:
    with Hook() as hook:
        threading.Thread(target=partial(hook.serve_forever, 0.01)).start()
        try:
            yield hook
        finally:
            hook.shutdown()
