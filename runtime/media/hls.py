"""Downloads the playlists, keys and segments of an HLS stream for FFmpeg.

FFmpeg's own downloads of these ignore the certificate authorities that it was given, and PyAV's
build looks for the system's where only Red Hat's systems have them.
Source: RFC 8216, and `open_url` in libavformat/hls.c of FFmpeg.
"""

from __future__ import annotations

import errno
import io
import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPException, HTTPResponse, IncompleteRead
from urllib import request
from urllib.error import HTTPError, URLError
from urllib.parse import quote, unquote, urljoin, urlsplit

PLAYLIST_START = b"#EXTM3U"
MAX_BYTES = 256 << 20
"""The largest playlist or encrypted segment. Only these are held in memory."""

_ENCRYPTED = "crypto+"
"""FFmpeg puts this before the URL of a segment that is encrypted with AES-128."""
_REFERENCE = re.compile(r'^[^#\s].*?(?=\s*$)|(?<=[:,]URI=")[^"]+', re.MULTILINE)
"""A URL in a playlist: a line of its own, or an attribute of a tag."""


class HlsDownloader:
    """The downloads of one stream. A password goes only to the host and port in its URL."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._passwords = request.HTTPPasswordMgrWithDefaultRealm()
        # The default opener would also follow a playlist to local files.
        self._opener = request.OpenerDirector()
        for handler in (
            request.ProxyHandler(),
            request.UnknownHandler(),
            request.HTTPHandler(),
            request.HTTPSHandler(context=ssl.create_default_context()),
            request.HTTPRedirectHandler(),
            request.HTTPCookieProcessor(),
            request.HTTPDigestAuthHandler(self._passwords),
            request.HTTPBasicAuthHandler(self._passwords),
            request.HTTPDefaultErrorHandler(),
            request.HTTPErrorProcessor(),
        ):
            self._opener.add_handler(handler)

    def is_playlist(self, url: str) -> bool:
        """Whether the URL has a playlist. Raises OSError."""
        with _hide_urls_in_errors(), self._get(url, {}) as response:
            return response.read(len(PLAYLIST_START)) == PLAYLIST_START

    def open(self, url: str, _flags: int, options: Mapping[str, str]) -> io.BytesIO | _Segment:
        """The content of a URL, as `io_open` of PyAV. Raises OSError."""
        with _hide_urls_in_errors():
            response = self._get(url.removeprefix(_ENCRYPTED), options)
            if url.startswith(_ENCRYPTED):
                return io.BytesIO(_decrypt(_read_all(response), options["key"], options["iv"]))
            if not response.peek(len(PLAYLIST_START)).startswith(PLAYLIST_START):
                return _Segment(response)

            # FFmpeg does not learn of redirects, so it gets absolute URLs.
            playlist = _REFERENCE.sub(
                lambda found: urljoin(response.url, found[0]),
                _read_all(response).decode(errors="replace"),
            )
            return io.BytesIO(playlist.encode())

    def _get(self, url: str, options: Mapping[str, str]) -> HTTPResponse:
        parts = urlsplit(url)
        place = parts.netloc.rpartition("@")[2]
        if parts.username is not None:
            login = unquote(parts.username), unquote(parts.password or "")
            self._passwords.add_password(None, f"{parts.scheme}://{place}/", *login)

        headers = {"User-Agent": "drlctl"}
        if "end_offset" in options:
            headers["Range"] = f"bytes={options['offset']}-{int(options['end_offset']) - 1}"
        address = quote(parts._replace(netloc=place).geturl(), safe="%/:?#[]@!$&'()*+,;=")
        query = request.Request(address, headers=headers)  # noqa: S310  # only HTTP has a handler
        response = self._opener.open(query, timeout=self._timeout_s)
        if "Range" in headers and response.status != 206:
            response.close()
            raise URLError("the server does not send the byte ranges that its playlist names")
        return response


class _Segment:
    """A download that FFmpeg reads while it arrives."""

    def __init__(self, response: HTTPResponse) -> None:
        self._response = response

    def read(self, size: int) -> bytes:
        with _hide_urls_in_errors():
            part = self._response.read1(size)
            if not part and self._response.length:
                raise IncompleteRead(part)
            return part

    def close(self) -> None:
        self._response.close()


def _read_all(response: HTTPResponse) -> bytes:
    with closing(response):
        content = response.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise URLError(f"a playlist or an encrypted segment has over {MAX_BYTES} bytes")
    if response.length:
        raise IncompleteRead(content)
    return content


def _decrypt(content: bytes, key_hex: str, iv_hex: str) -> bytes:
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
    from cryptography.hazmat.primitives.padding import PKCS7

    cipher = Cipher(algorithms.AES(bytes.fromhex(key_hex)), modes.CBC(bytes.fromhex(iv_hex)))
    unpadder = PKCS7(128).unpadder()
    return unpadder.update(cipher.decryptor().update(content)) + unpadder.finalize()


@contextmanager
def _hide_urls_in_errors() -> Iterator[None]:
    """Turn all errors of a download into an OSError whose `strerror` has no URL."""
    try:
        yield
    except HTTPError as exc:
        exc.close()
        raise OSError(errno.EIO, f"the server returned {exc.code}") from None
    except URLError as exc:
        raise OSError(errno.EIO, str(exc.reason)) from None
    except OSError as exc:
        raise OSError(errno.EIO, str(exc)) from None
    except (HTTPException, ValueError) as exc:
        reason = f"the stream has an invalid URL or response ({type(exc).__name__})"
        raise OSError(errno.EIO, reason) from None
