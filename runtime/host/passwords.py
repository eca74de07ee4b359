"""Remove the passwords of URLs from what drlctl prints and saves."""

from __future__ import annotations

import re

_PLACE = re.compile(r"([\w.-]+|\[[\w:]+\])(:\d+)?")
"""HOST or HOST:PORT."""
_SCHEME = r"\b(?P<scheme>[a-z][a-z0-9]{1,15})://?+"
"""A URL that was taken for a path has only one slash."""
_SPACED_LOGIN = r"[^\s/:@]*:(?!\d+(?!\w))(?:(?!://)[^\n@]){1,200}@"
"""USER:PASSWORD@ with spaces in the password. A number after the colon is a port."""
_URL_IN_TEXT = re.compile(
    rf"{_SCHEME}(?P<rest>(?:{_SPACED_LOGIN})?\S*[^\s\"'`,;:.)])", re.IGNORECASE
)
_URL_IN_ARGUMENT = re.compile(rf"{_SCHEME}(?P<rest>.+)", re.IGNORECASE | re.DOTALL)
_PUBLIC_SCHEMES = ("file", "hf", "ipc", "tcp")
"""In these, "@" follows a node's public key, or precedes a model's revision."""
_USER_AND_PASSWORD = re.compile(r"[^/@]*:.*@")


def hide_password(source: str) -> str:
    """Only the scheme, host and port of a URL. Any other source stays as it is.

    Cameras and services also take passwords in paths and queries.
    """
    url = _URL_IN_ARGUMENT.match(source)
    if url is None or url["scheme"].lower() == "file":
        return source
    return _shorten(url)


def redact_url(url: str) -> str:
    """The value of a setting: whole, unless it may have a password or a query."""
    if not any(sign in url for sign in "@?="):
        return url
    return hide_password(url) if _URL_IN_ARGUMENT.match(url) else "..."


def hide_passwords(text: str) -> str:
    """The text with only the scheme, host and port of each URL that may have a password."""
    return _URL_IN_TEXT.sub(lambda url: _shorten(url) if _is_suspect(url) else url[0], text)


def hide_in_argument(word: str) -> str:
    """A word of a command line, without all that could be a password in a URL that ends it."""

    def hide(url: re.Match[str]) -> str:
        is_public = url["scheme"].lower() in _PUBLIC_SCHEMES and not _is_suspect(url)
        return url[0] if is_public else _shorten(url)

    return _URL_IN_ARGUMENT.sub(hide, word)


def _is_suspect(url: re.Match[str]) -> bool:
    scheme, rest = url["scheme"].lower(), url["rest"]
    if scheme in _PUBLIC_SCHEMES:
        return "?" in rest or _USER_AND_PASSWORD.match(rest) is not None
    return scheme.startswith(("rtsp", "rtmp")) or any(sign in rest for sign in "@?=")


def _shorten(url: re.Match[str]) -> str:
    head, *tail = re.split(r"[/?#]", url["rest"])
    place = head.rpartition("@")[2]
    # A later "@" may end a password that has one of those characters.
    if "@" in "".join(tail) or not _PLACE.fullmatch(place):
        place = "..."
    return f"{url['scheme']}://{place}"
