"""HTTP status pages of a node or the controller: /livez, /readyz, /metrics and /status.

A device adds the addresses below /v2 (drlctl/frontends/http), which have the same protection.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import ipaddress
import json
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache, partial
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Protocol
from urllib.parse import urlsplit

import msgspec

from drlctl.http_server.connection import Handler, HttpRequest, HttpResponse
from drlctl.http_server.server import HttpServer, parse_host_port
from drlctl.http_server.tls import LoadCertificate
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.keyring import METRICS_TOKEN, read_token
from drlctl.runtime.transport.addresses import is_local

if TYPE_CHECKING:
    from drlctl.runtime.node.process import NodeLoop

METRICS = "text/plain; version=0.0.4; charset=utf-8"
PUBLIC = frozenset({"/livez", "/readyz", "/v2/health/live", "/v2/health/ready"})
"""Paths that need no token."""
CONTROLS = "/controls"
"""The only page that changes anything. It exists only under `drlctl up`."""
MAX_ERROR_CHARS = 1000

PAGE_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
"""Headers of the responses that a browser loads.

They forbid content of other origins, frames around the page, and caching.
"""

Routes = Mapping[str, Handler]
"""Path -> the function that makes its page."""


class Health(Protocol):
    """The interface to a node or the controller. Each method must be quick and thread-safe."""

    def live(self) -> bool:
        """Whether the main loop runs, or the process still starts."""

    def ready(self) -> bool:
        """Whether requests are accepted."""

    def status(self) -> dict[str, object]:
        """The content of /status."""

    def exposition(self) -> bytes:
        """The content of /metrics, in the text format of Prometheus."""


class PagesConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Address and protection of status pages.

    Raises InvalidConfig if other hosts could read them without HTTPS and a token.
    """

    address: str
    """HOST:PORT; port 0 is a free one."""
    keys: Path | None = None
    """Folder of a keyring. The pages then have HTTPS, and need its tokens."""
    hosts: tuple[str, ...] = ()
    """Names for the certificate, beside the name and the addresses of this host."""

    def __post_init__(self) -> None:
        host, port = parse_host_port(self.address)
        address = f"http://{host}:{port}"
        if not is_local(address) and not self.keys:
            raise InvalidConfig(
                f"other hosts can reach {address}, so it needs a token and a certificate; listen on"
                " 127.0.0.1"
            )

    def serve(
        self, health: Health, more: Routes | None = None, api: Handler | None = None
    ) -> HttpStatus:
        """Serve the status pages of `health`, the further pages in `more`, and `api` below /v2."""
        if self.keys is None:
            return HttpStatus(self.address, health, more=more, api=api)
        # So that a device with open pages starts sooner.
        from drlctl.http_server.certificate import load_certificate

        certificate = partial(
            load_certificate, self.keys, [*self.hosts, parse_host_port(self.address)[0]]
        )
        return HttpStatus(
            self.address,
            health,
            read_token(self.keys),
            certificate,
            metrics_token=read_token(self.keys, METRICS_TOKEN),
            more=more,
            api=api,
        )


class HttpStatus:
    """Serves the pages until closed."""

    def __init__(
        self,
        address: str,
        health: Health,
        token: str = "",
        certificate: LoadCertificate | None = None,
        *,
        metrics_token: str = "",
        more: Routes | None = None,
        api: Handler | None = None,
    ) -> None:
        """`address` is HOST:PORT, port 0 for a free one.

        Raises InvalidConfig if it cannot be bound, or for an invalid certificate.

        `token`: required as `Authorization: Bearer TOKEN`, or as password, by all pages but those
        about health; empty for none. Without a token, these pages answer only requests that name
        this host.
        `metrics_token`: opens /metrics too, and nothing else.
        `certificate`: for HTTPS.
        """
        host, _ = parse_host_port(address)
        self._node: NodeLoop | None = None
        pages: Routes = {
            "/livez": lambda _: _answer_probe(health.live, "the main loop hangs"),
            "/readyz": lambda _: _answer_probe(
                health.ready, "starting, stopping, hanging or unable to compute"
            ),
            "/metrics": lambda _: self._render(health.exposition, METRICS),
            "/status": lambda _: self._render(
                lambda: msgspec.json.encode(health.status()), "application/json"
            ),
            **(more or {}),
        }
        app = _App(pages, token, metrics_token, host, api)
        self._server = HttpServer(address, app.answer, certificate)
        self.address = self._server.address

    async def _render(self, make_body: Callable[[], bytes], media_type: str) -> HttpResponse:
        """Render a page in a thread, so that no decision waits for it."""
        if self._node is not None:
            self._node.publish_status()
        return HttpResponse(await asyncio.to_thread(make_body), media_type=media_type)

    @contextmanager
    def attach(self, node: NodeLoop) -> Iterator[asyncio.AbstractEventLoop]:
        """Lend the server's event loop to the node whose status it serves.

        If the node then hangs, probes get no response.
        """
        with self._server.lend_loop() as loop:
            self._node = node
            try:
                yield loop
            finally:
                self._node = None

    def close(self) -> None:
        """Stop serving; safe to call twice."""
        self._server.close()


def make_file_route(package: str, name: str, head: str = "") -> Handler:
    """A route that serves an HTML, CSS or JavaScript file of a package.

    `head` is added to the head of a page.
    """
    original = (resources.files(package) / name).read_bytes()
    content = original.replace(b"</head>", f"{head}</head>".encode())
    kind = name.partition(".")[2].replace("js", "javascript")
    return lambda _: HttpResponse(
        content, headers=PAGE_HEADERS, media_type=f"text/{kind}; charset=utf-8"
    )


def make_asset_routes(package: str, *names: str) -> Routes:
    """A route for each of these files, under its name."""
    return {"/" + name: make_file_route(package, name) for name in names}


def make_api_error(
    status: int, text: str, headers: Mapping[str, str] | None = None
) -> HttpResponse:
    """An error response in the format of the Open Inference Protocol."""
    headers = {**(headers or {}), **({"Retry-After": "1"} if status == 503 else {})}
    return HttpResponse(
        json.dumps({"error": text[:MAX_ERROR_CHARS]}).encode() + b"\n",
        status,
        "application/json",
        headers,
    )


def _make_text_error(
    status: int, text: str, headers: Mapping[str, str] | None = None
) -> HttpResponse:
    return HttpResponse(f"{text}\n".encode(), status, headers=headers or {})


class _App:
    """Routes the requests of a server, and checks that their senders have access."""

    def __init__(
        self, pages: Routes, token: str, metrics_token: str, host: str, api: Handler | None
    ) -> None:
        self._pages = pages
        self._token = token
        self._metrics_token = metrics_token
        self._api = api
        self._own_names = ("localhost", host.lower(), socket.gethostname().lower())

    def answer(self, request: HttpRequest) -> HttpResponse | Awaitable[HttpResponse]:
        """The response of the request's route, or an error.

        A connection is trusted once one of its requests has passed the access checks.
        """
        path = request.path
        is_api = self._api is not None and (path == "/v2" or path.startswith("/v2/"))
        route = self._api if is_api else self._pages.get(path)
        if route is None:
            return _make_text_error(404, f"pages: {', '.join(self._list_paths())}")

        methods = ("POST",) if path == CONTROLS else ("GET", "HEAD")
        if not is_api and request.method not in methods:
            return _make_text_error(
                405, f"expected {methods[0]}, got {request.method}", {"Allow": ", ".join(methods)}
            )
        if path in PUBLIC:
            return route(request)

        refusal = self._find_refusal(request, is_api=is_api)
        if refusal is not None:
            return refusal

        if not request.connection.is_trusted:
            request.connection.trust()
        return route(request)

    def _list_paths(self) -> list[str]:
        if self._api is None:
            return list(self._pages)
        return [*self._pages, "/v2"]

    def _find_refusal(self, request: HttpRequest, *, is_api: bool) -> HttpResponse | None:
        """The error for a request with a wrong token, host or origin; None if it may pass."""
        error = make_api_error if is_api else _make_text_error
        token = self._token
        if token and not self._has_token(request):
            # For "Basic", a browser asks its user for a password. Programs read /metrics and
            # /status.
            asks_browser = not is_api and request.path not in ("/metrics", "/status")
            headers = {"WWW-Authenticate": 'Basic realm="drlctl"' if asks_browser else "Bearer"}
            file = METRICS_TOKEN if request.path == "/metrics" else "http.token"
            return error(
                401,
                f"this page needs the token in keys/{file} in the folder of the site or machine",
                headers,
            )

        if not token and not _names_this_host(request.headers.get("host", ""), self._own_names):
            return error(
                421,
                "without keys, use an IP address, localhost, this host's name or the name in"
                " --http",
            )

        if (is_api or request.path == CONTROLS) and is_from_another_site(request):
            return error(403, "a web page of another origin may not send requests")
        return None

    def _has_token(self, request: HttpRequest) -> bool:
        """Whether the request has a token that opens its path."""
        given = _read_given_token(request)
        if hmac.compare_digest(given, self._token.encode()):
            return True
        is_scrape = request.path == "/metrics" and bool(self._metrics_token)
        return is_scrape and hmac.compare_digest(given, self._metrics_token.encode())


def is_from_another_site(request: HttpRequest) -> bool:
    """Whether a browser has sent the request for a page of another origin.

    It would add a password that it remembers.

    Source: the Fetch standard's headers Sec-Fetch-Site and Origin, as CrossOriginProtection of Go's
    net/http reads them.
    """
    if (site := request.headers.get("sec-fetch-site")) is not None:
        return site not in ("same-origin", "none")
    origin = request.headers.get("origin")
    return origin is not None and origin.partition("://")[2] != request.headers.get("host")


@lru_cache(maxsize=8)
def _names_this_host(header: str, own_names: tuple[str, ...]) -> bool:
    """Whether the header Host has an IP address or one of the names.

    Any other name may belong to a stranger, who can make it resolve to this host so that a web page
    reads the response (DNS rebinding).
    """
    try:
        name = urlsplit(f"//{header}").hostname or ""
        if name not in own_names:
            ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _read_given_token(request: HttpRequest) -> bytes:
    """The bearer token, or the password for which a browser has asked its user.

    The result is empty without one.
    """
    scheme, _, value = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return value.encode()
    if scheme.lower() != "basic":
        return b""
    try:
        return base64.b64decode(value).partition(b":")[2]
    except ValueError:
        return b""


def _answer_probe(is_good: Callable[[], bool], otherwise: str) -> HttpResponse:
    if is_good():
        return HttpResponse(b"ok\n")
    return _make_text_error(503, otherwise)
