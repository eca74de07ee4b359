"""The TOML file that names cameras and receivers.

Its URLs may have passwords, so no error repeats a value.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.parsing import Config, decode_config, load_toml
from drlctl.runtime.errors import InvalidConfig, describe_unknown_name
from drlctl.runtime.host.passwords import hide_password
from drlctl.runtime.media.video_source import is_camera, is_stream

STDOUT = "-"
MQTT_SCHEMES = ("mqtt", "mqtts")
WEBHOOK_SCHEMES = ("http", "https")
MAX_NAME_CHARS = 64
EXAMPLE = '[cameras.door] and source = "rtsp://USER:PASSWORD@HOST/PATH"'

_TABLES = ("cameras", "receivers")


class CameraConfig(Config, kw_only=True):
    """One table below `cameras`. The last four keys are the options of its requests."""

    source: str
    """A URL, a camera of Linux, or a video file."""
    fps: Annotated[float, msgspec.Meta(gt=0)] | None = None
    """The most frames to answer in a second; by default all."""
    model: str = ""
    tenant: str = ""
    exact: bool = False
    max_similarity: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0

    @property
    def is_live(self) -> bool:
        """Every URL counts as live, so that a camera which ends its stream is opened again."""
        return is_stream(self.source) or is_camera(self.source)


class CamerasConfig(NamedTuple):
    """The whole file. Its paths are absolute."""

    path: Path
    cameras: dict[str, CameraConfig]
    receivers: dict[str, str]
    """By name: a URL, the path of a file, or STDOUT."""

    @property
    def files(self) -> list[Path]:
        """The receivers that are files."""
        targets = self.receivers.values()
        return [Path(target) for target in targets if target != STDOUT and not is_stream(target)]

    @property
    def has_broker(self) -> bool:
        """Whether a receiver needs MQTT."""
        return any(get_scheme(target) in MQTT_SCHEMES for target in self.receivers.values())

    @property
    def has_live_source(self) -> bool:
        """Whether the results never end."""
        return any(camera.is_live for camera in self.cameras.values())

    @property
    def may_have_passwords(self) -> bool:
        """Whether a URL has a user or a query."""
        targets = [*self.receivers.values(), *(each.source for each in self.cameras.values())]
        return any(is_stream(target) and re.search("[@?]", target) for target in targets)


def load_cameras(path: Path) -> CamerasConfig:
    """Read and check the file. Raises InvalidConfig."""
    tables = load_toml(path)
    for name, table in tables.items():
        if name not in _TABLES:
            raise InvalidConfig(f"{path}: {describe_unknown_name('table', name, _TABLES)}")
        if not isinstance(table, dict):
            raise InvalidConfig(f"{path}: `{name}` must be a table, in which each has a name")
    if not tables.get("cameras"):
        raise InvalidConfig(f"{path} names no camera; write the lines {EXAMPLE}")

    cameras = {name: _read_camera(path, name, each) for name, each in tables["cameras"].items()}
    receivers = {
        name: _read_receiver(path, name, target)
        for name, target in tables.get("receivers", {}).items()
    }
    if len(set(receivers.values())) < len(receivers):
        raise InvalidConfig(f"{path}: two receivers are the same; remove one")
    return CamerasConfig(path.absolute(), cameras, receivers)


def _read_camera(path: Path, name: str, table: Any) -> CameraConfig:
    is_plain = name.isprintable() and not re.search("[/+#]", name)
    if not (is_plain and 0 < len(name) <= MAX_NAME_CHARS):
        raise InvalidConfig(
            f"{path}: a camera's name is part of MQTT topics, so it has 1 to {MAX_NAME_CHARS}"
            f" printable characters other than /, + and #; got {name!r}"
        )

    origin = f"{path}, camera {name}"
    if not (isinstance(table, dict) and isinstance(table.get("source"), str)):
        raise InvalidConfig(f"{origin}: expected a table with a source, like {EXAMPLE}")
    camera = decode_config(table, CameraConfig, origin)
    if camera.is_live:
        return camera

    file = _locate(path, camera.source)
    if not file.is_file():
        raise InvalidConfig(
            f"{origin}: its source must be a URL like rtsp://HOST/PATH, a camera like /dev/video0,"
            " or a video file that exists"
        )
    return replace(camera, source=str(file))


def _read_receiver(path: Path, name: str, target: Any) -> str:
    origin = f"{path}, receiver {name}"
    if isinstance(target, str):
        if target == STDOUT:
            return target
        if get_scheme(target) in (*MQTT_SCHEMES, *WEBHOOK_SCHEMES):
            _check_url(origin, target)
            return target
        if target.endswith(".jsonl") and not is_stream(target):
            return str(_locate(path, target))

    raise InvalidConfig(
        f"{origin}: expected a URL with mqtt://, mqtts://, http:// or https://, a file that ends in"
        f' .jsonl, or "{STDOUT}" for standard output'
    )


def _locate(path: Path, name: str) -> Path:
    """The file that the configuration at `path` names."""
    return path.absolute().parent / os.path.expanduser(name)  # Path's raises for an unknown user


def get_scheme(target: str) -> str:
    """The scheme of a URL in lower case; empty for anything else."""
    return target.partition("://")[0].lower() if is_stream(target) else ""


def _check_url(origin: str, url: str) -> None:
    try:
        place = urlsplit(url)
        has_place = bool(place.hostname) and place.port != 0
    except ValueError:
        has_place = False

    is_escaped = re.fullmatch(r"[!-~]+", url) and "#" not in url
    if not (has_place and is_escaped) or hide_password(url).endswith("://..."):
        raise InvalidConfig(
            f"{origin}: expected SCHEME://[USER:PASSWORD@]HOST[:PORT][/PATH] in ASCII; in a"
            " password or path, write a space as %20, / as %2F, ? as %3F, # as %23 and @ as %40"
        )
    if get_scheme(url) in MQTT_SCHEMES and (place.query or re.search(r"\+|%2[3bB]", place.path)):
        raise InvalidConfig(f"{origin}: the path begins each topic, so it cannot have +, # or ?")
