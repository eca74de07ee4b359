"""Video over TLS verifies every certificate, and a password goes only to its own server."""

from __future__ import annotations

import base64
import shutil
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.media.video import read_frames

pytest.importorskip("av", reason="needs the extra `video`")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (shutil.which("ffmpeg") and shutil.which("openssl")), reason="needs ffmpeg and openssl"
    ),
]

NUM_FRAMES = 10
NAMES = "DNS:localhost,IP:127.0.0.1"
SIGNED = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE"
CERTIFICATES = {
    "ca": "-addext keyUsage=keyCertSign",
    "good": f"-addext subjectAltName={NAMES} {SIGNED}",
    "other-name": f"-addext subjectAltName=DNS:other.example {SIGNED}",
    "other-authority": f"-addext subjectAltName={NAMES}",
}
HLS = "-hls_time 1 -hls_playlist_type vod"
RECORDINGS = (
    "a.mp4",
    f"{HLS} a.m3u8",
    f"{HLS} -hls_key_info_file key.info encrypted.m3u8",
    f"{HLS} -hls_segment_type fmp4 -hls_flags single_file ranges.m3u8",
)
LOGIN = "Basic " + base64.b64encode(b"me:s3c@ret").decode()


class Site(ThreadingHTTPServer):
    """Serves a folder, and keeps the headers of its requests."""

    def __init__(self, folder: Path, certificate: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.folder = folder
        self.requests: list[Any] = []
        self.url = f"http{'s' if certificate else ''}://localhost:{self.server_port}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
            self.socket = context.wrap_socket(self.socket, server_side=True)


class Handler(BaseHTTPRequestHandler):
    """/private/... needs a login, /moved?URL redirects, and /split.m3u8?URL names a segment."""

    server: Site

    def log_message(self, *_: Any) -> None:
        """Print nothing."""

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def parse_request(self) -> bool:
        is_http = super().parse_request()
        self.server.requests.append(self.headers if is_http else {})
        return is_http

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        name = path.rpartition("/")[2]
        if path.startswith("/private/") and self.headers["Authorization"] != LOGIN:
            self.reply(401, b"", {"WWW-Authenticate": 'Basic realm="video"'})
        elif name == "moved":
            self.reply(302, b"", {"Location": unquote(query)})
        elif name == "split.m3u8":
            playlist = (self.server.folder / "a.m3u8").read_text()
            self.reply(200, playlist.replace("a1.ts", unquote(query)).encode(), {})
        elif not (self.server.folder / name).exists():
            self.reply(404, b"", {})
        else:
            self.send_range((self.server.folder / name).read_bytes())

    def send_range(self, content: bytes) -> None:
        first, _, last = self.headers.get("Range", "0-").removeprefix("bytes=").partition("-")
        end = int(last) + 1 if last else len(content)
        headers = {"Content-Range": f"bytes {first}-{end - 1}/{len(content)}"}
        self.reply(206 if "Range" in self.headers else 200, content[int(first) : end], headers)

    def reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Site]]:
    """The name of a certificate -> a server that has it. The empty name is plain HTTP."""
    folder = tmp_path_factory.mktemp("videos")
    (folder / "master.m3u8").write_text("#EXTM3U\n#EXT-X-STREAM-INF:BANDWIDTH=1\na.m3u8\n")
    (folder / "key.bin").write_bytes(bytes(range(16)))
    (folder / "key.info").write_text("key.bin\nkey.bin\n")
    lines = [
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        f" -subj /CN={name} -keyout {name}.key -out {name}.pem {options}"
        for name, options in CERTIFICATES.items()
    ]
    lines += [f"ffmpeg -f lavfi -i testsrc=d=2:s=64x64:r=5 -g 5 {each}" for each in RECORDINGS]
    for line in lines:
        subprocess.run(line.split(), cwd=folder, check=True, capture_output=True)

    with ExitStack() as stack:
        servers = {name: stack.enter_context(Site(folder, name)) for name in ("", *CERTIFICATES)}
        for server in servers.values():
            threading.Thread(target=partial(server.serve_forever, 0.01)).start()
            stack.callback(server.shutdown)
        yield servers


@pytest.fixture(autouse=True)
def _trust_the_authority(sites: dict[str, Site], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(sites[""].folder / "ca.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(sites[""].folder))
    monkeypatch.setenv("no_proxy", "*")
    for site in sites.values():
        site.requests.clear()


def read_pixels(source: str) -> list[np.ndarray]:
    return [frame.pixels for frame in read_frames(source)]


WAYS = (
    "{url}/a.mp4",
    "{numeric}/a.mp4",
    "{url}/master.m3u8",
    "{url}/encrypted.m3u8",
    "{url}/ranges.m3u8",
    "{good}/moved?{url}/a.mp4",
    "{plain}/moved?{url}/a.mp4",
    "{plain}/moved?{url}/a.m3u8",
    "{good}/split.m3u8?{url}/a1.ts",
    "{plain}/split.m3u8?{url}/a1.ts",
)
"""Sources that lead to the server at `url`."""


def fill(way: str, sites: dict[str, Site], certificate: str) -> str:
    url = sites[certificate].url
    numeric = url.replace("localhost", "127.0.0.1")
    return way.format(url=url, numeric=numeric, good=sites["good"].url, plain=sites[""].url)


@pytest.mark.parametrize("way", WAYS)
def test_a_trusted_server_gives_all_frames(way: str, sites: dict[str, Site]) -> None:
    expected = read_pixels(str(sites[""].folder / "a.mp4"))
    assert len(expected) == NUM_FRAMES
    np.testing.assert_array_equal(read_pixels(fill(way, sites, "good")), expected)


@pytest.mark.parametrize("certificate", ["other-name", "other-authority"])
@pytest.mark.parametrize("way", WAYS)
def test_an_untrusted_server_gets_no_request(
    way: str, certificate: str, sites: dict[str, Site]
) -> None:
    with pytest.raises(InvalidDataset, match="SSL_CERT_FILE"):
        read_pixels(fill(way, sites, certificate))
    assert sites[certificate].requests == []


@pytest.mark.parametrize("scheme", ["rtsps", "rtmps"])
@pytest.mark.parametrize("certificate", ["good", "other-name", "other-authority"])
def test_other_protocols_verify_too(
    scheme: str, certificate: str, sites: dict[str, Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server speaks only HTTP, so even a trusted one gives no video."""
    monkeypatch.setattr("drlctl.runtime.media.video_source.SILENCE_S", 0.5)
    with pytest.raises(InvalidDataset) as failure:
        read_pixels(f"{scheme}://127.0.0.1:{sites[certificate].server_port}/door")
    assert bool(sites[certificate].requests) == (certificate == "good")
    assert certificate == "good" or "SSL_CERT_FILE" in str(failure.value)


def test_the_authority_may_be_in_a_folder_but_must_be_named(
    sites: dict[str, Site], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")
    with pytest.raises(InvalidDataset, match="SSL_CERT_FILE"):
        read_pixels(f"{sites['good'].url}/a.mp4")

    shutil.copy(sites[""].folder / "ca.pem", tmp_path)
    subprocess.run(["openssl", "rehash", tmp_path], check=True)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert len(read_pixels(f"{sites['good'].url}/a.mp4")) == NUM_FRAMES


@pytest.mark.parametrize(
    "path", ["a.mp4", "master.m3u8", "moved?{}/a.mp4", "moved?{}/a.m3u8", "split.m3u8?{}/a1.ts"]
)
def test_a_password_goes_only_to_its_server(path: str, sites: dict[str, Site]) -> None:
    own, other = sites["good"], sites[""]
    source = f"{own.url}/private/{path.format(other.url)}".replace("//", "//me:s3c%40ret@", 1)
    assert len(read_pixels(source)) == NUM_FRAMES
    assert not any("Authorization" in headers for headers in other.requests)


def test_another_server_cannot_ask_for_the_password(sites: dict[str, Site]) -> None:
    own, other = sites["good"].url.replace("//", "//me:s3c%40ret@"), sites[""]
    for path in ("moved?{}/private/a.mp4", "split.m3u8?{}/private/a1.ts"):
        with pytest.raises(InvalidDataset, match="401") as failure:
            read_pixels(f"{own}/private/{path.format(other.url)}")
        assert "s3c" not in str(failure.value)
    assert not any("Authorization" in headers for headers in other.requests)


@pytest.mark.parametrize("segment", ["file://{}/a1.ts", "missing.ts%3Ftoken=s3cret"])
def test_a_local_or_missing_segment_is_an_error(segment: str, sites: dict[str, Site]) -> None:
    with pytest.raises(InvalidDataset) as failure:
        read_pixels(f"{sites[''].url}/split.m3u8?{segment.format(sites[''].folder)}")
    assert "s3c" not in str(failure.value)
