"""Opens a video file, a network stream or a camera with PyAV.

FFmpeg verifies the certificate of each TLS connection, with the authorities that Python trusts.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import ssl
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urlsplit
from urllib.request import url2pathname

from drlctl.runtime.host.passwords import hide_password
from drlctl.runtime.media.hls import HlsDownloader

if TYPE_CHECKING:
    from av.container import InputContainer

SILENCE_S = 10.0
"""Time without data after which a live source counts as lost."""

_FILE_FORMATS = "asf,avi,dhav,dv,flv,h264,hevc,matroska,mjpeg,mov,mpeg,mpegts,ogg"
"""FFmpeg's names of the allowed file formats.

Playlists are left out, because they can name any other file.
"""
_NETWORK_PROTOCOLS = "crypto,http,https,rtmp,rtmps,rtp,rtsp,rtsps,srt,tcp,tls,udp"
_TLS_SCHEMES = ("https", "rtmps", "rtsps", "tls")
_ANALYSIS_US = "500000"
"""How much of a stream FFmpeg reads to find its codec, before the first frame."""


def is_stream(source: str) -> bool:
    """Whether the source is a URL other than that of a file."""
    return re.match(r"(?!file:)[a-z][a-z0-9]*://", source, re.IGNORECASE) is not None


def is_camera(source: str) -> bool:
    """Whether the source is a camera of Linux."""
    return source.startswith(("/dev/video", "/dev/v4l/"))


def open_source(source: str, stack: ExitStack) -> InputContainer:
    """Open the source until the stack closes. Raises FFmpeg's errors and OSError."""
    if is_camera(source):
        return _connect(stack, source, "v4l2", {})
    if is_stream(source):
        scheme, _, rest = source.partition("://")
        return _open_stream(f"{scheme.lower()}://{rest}", stack)

    path = url2pathname(urlsplit(source).path) if source.startswith("file://") else source
    options = {"protocol_whitelist": "file", "format_whitelist": _FILE_FORMATS}
    return _connect(stack, f"file:{path}", None, options)


def describe_failure(source: str, exc: Any) -> str:
    """The reason in an error of FFmpeg or the system, without its own text, which has the URL."""
    if hide_password(source).endswith("://..."):
        return f"{exc.strerror}; in a password, write / as %2F, ? as %3F, # as %23 and @ as %40"

    is_tls = source.lower().partition("://")[0] in _TLS_SCHEMES
    # FFmpeg reports a refused certificate only as an I/O error.
    may_be_refused = is_tls and exc.errno == errno.EIO and type(exc) is not OSError
    if may_be_refused or "CERTIFICATE_VERIFY_FAILED" in str(exc.strerror):
        return (
            f"{exc.strerror}; the server's certificate must be for this host and come from a"
            " trusted authority, and SSL_CERT_FILE can name the PEM file of your own one"
        )
    return str(exc.strerror)


def _open_stream(address: str, stack: ExitStack) -> InputContainer:
    """Open a URL. RTSP goes over TCP if the camera can, because lost UDP packets smear the image.

    An MP4 file is downloaded first if there is room. Its index may be at its end, and not every
    server can go back from there.
    """
    import av

    network = {"protocol_whitelist": _NETWORK_PROTOCOLS, "reconnect": "1", "tls_verify": "1"}
    network |= _collect_authorities(stack)
    # With no allowed segments, FFmpeg refuses HLS here.
    options = {
        "rtsp_flags": "prefer_tcp",
        "analyzeduration": _ANALYSIS_US,
        "allowed_segment_extensions": "none",
    }
    try:
        container = _connect(stack, address, None, network | options)
    except av.FFmpegError as exc:
        may_be_hls = isinstance(exc, av.InvalidDataError) or exc.errno == errno.EIO
        if not (address.startswith("http") and may_be_hls):
            raise
        downloader = HlsDownloader(SILENCE_S)
        if not downloader.is_playlist(address):
            raise
        return _open_hls(address, downloader, stack)

    size = container.size or 0
    has_room = 0 < size < shutil.disk_usage(tempfile.gettempdir()).free / 2
    if not has_room or "mp4" not in container.format.name:
        return container

    container.close()
    copy = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
    for part in _connect(stack, address, "data", network | {"raw_packet_size": "65536"}).demux():
        copy.write(part)
        if copy.tell() >= size:
            break
    copy.seek(0)
    return _connect(stack, copy, "mov", {})


def _open_hls(address: str, downloader: HlsDownloader, stack: ExitStack) -> InputContainer:
    # FFmpeg can reuse and overlap only its own connections.
    options = {"analyzeduration": _ANALYSIS_US, "http_persistent": "0", "http_multiple": "0"}
    return _connect(stack, address, "hls", options, io_open=downloader.open)


def _collect_authorities(stack: ExitStack) -> dict[str, str]:
    """FFmpeg's option for a file with the certificate authorities that Python trusts.

    Those are the system's, or what SSL_CERT_FILE and SSL_CERT_DIR name. FFmpeg reads neither
    variable. On Windows, there are no such files, and FFmpeg asks the system.
    """
    paths = ssl.get_default_verify_paths()
    files = [Path(paths.cafile)] if paths.cafile else []
    if paths.capath:
        files += [file for file in Path(paths.capath).glob("*.[0-9]") if os.access(file, os.R_OK)]
    if not files:
        return {}

    folder = stack.enter_context(tempfile.TemporaryDirectory())
    bundle = Path(folder, "authorities.pem")
    bundle.write_bytes(b"\n".join(file.read_bytes() for file in files))
    return {"ca_file": str(bundle)}


def _connect(
    stack: ExitStack, file: str | IO[bytes], kind: str | None, options: dict[str, str], **more: Any
) -> InputContainer:
    import av

    return stack.enter_context(
        av.open(file, "r", format=kind, options=options, timeout=SILENCE_S, **more)
    )
