"""The web page that shows each camera's newest frame with its result.

The page asks /frames for the frames that it has not seen, one request at a time. So it needs one
connection for any number of cameras, a slow viewer skips frames, and no frame is converted, drawn
or compressed while nobody asks.
"""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Annotated
from urllib.parse import parse_qsl

import msgspec

from drlctl.frontends.cameras.camera import Camera
from drlctl.frontends.cameras.drawing import draw_result, name_object
from drlctl.frontends.cameras.process import CameraProcess
from drlctl.frontends.http.pages import DASHBOARD_PACKAGE
from drlctl.frontends.video.results import AnsweredFrame
from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import (
    PAGE_HEADERS,
    HttpStatus,
    PagesConfig,
    is_from_another_site,
    make_asset_routes,
    make_file_route,
)

WAIT_S, LOOK_S = 1.0, 0.02
"""The longest wait of a request for a new frame, and the time between two looks for one."""
MAX_SIDE = 1920
JPEG_QUALITY = 80
JPEG_SUBSAMPLING = "4:4:4"
"""Less colour resolution would smear thin boxes and small labels."""

_PAINTER = ThreadPoolExecutor(1, "live view")
"""One thread, so that viewers take one core at most."""


class _Wish(msgspec.Struct):
    """The parameter `want` of /frames."""

    seen: dict[str, int]
    """The cameras to show, each with the `count` of the frame that the page has; 0 for none."""
    width: Annotated[int, msgspec.Meta(ge=16)]


def serve_live_view(pages: PagesConfig, process: CameraProcess) -> HttpStatus:
    """Serve the page beside the process's status pages. Raises InvalidConfig."""

    async def send_frames(request: HttpRequest) -> HttpResponse:
        if is_from_another_site(request):
            return HttpResponse(b"a web page of another origin may not ask for frames\n", 403)
        try:
            wish = msgspec.json.decode(dict(parse_qsl(request.query)).get("want", ""), type=_Wish)
        except msgspec.DecodeError as exc:
            return HttpResponse(f"invalid `want`: {exc}\n".encode(), 400, headers=PAGE_HEADERS)

        unseen = await _wait_for_unseen(process.cameras, wish.seen)
        loop = asyncio.get_running_loop()
        frames = await loop.run_in_executor(_PAINTER, _paint, unseen, min(wish.width, MAX_SIDE))
        reply = {"now": datetime.now(UTC), "frames": frames, **process.status()}
        return HttpResponse(msgspec.json.encode(reply), 200, "application/json", PAGE_HEADERS)

    routes = {
        "/": make_file_route(__package__, "index.html"),
        "/frames": send_frames,
        **make_asset_routes(__package__, "cameras.css", "cameras.js"),
        **make_asset_routes(DASHBOARD_PACKAGE, "page.css", "elements.js"),
    }
    return pages.serve(process, routes)


async def _wait_for_unseen(
    cameras: list[Camera], seen: Mapping[str, int]
) -> dict[str, tuple[int, AnsweredFrame]]:
    until_s = time.monotonic() + WAIT_S
    while True:
        unseen = {
            camera.name: newest
            for camera in cameras
            if (newest := camera.newest) and newest[0] != seen.get(camera.name, newest[0])
        }
        if unseen or not seen or time.monotonic() > until_s:
            return unseen
        await asyncio.sleep(LOOK_S)


def _paint(unseen: Mapping[str, tuple[int, AnsweredFrame]], width: int) -> list[dict[str, object]]:
    frames: list[dict[str, object]] = []
    for name, (count, answered) in unseen.items():
        jpeg = io.BytesIO()
        draw_result(answered, (width, width)).save(
            jpeg, "JPEG", quality=JPEG_QUALITY, subsampling=JPEG_SUBSAMPLING
        )
        frames.append(
            {
                "camera": name,
                "count": count,
                "jpeg": jpeg.getvalue(),
                "read_s_ago": time.monotonic() - answered.frame.read_at_s,
                "size": answered.frame.image.size,
                "result": _summarise(answered),
            }
        )
    return frames


def _summarise(answered: AnsweredFrame) -> dict[str, object]:
    """The members of the frame's line that the page shows."""
    result = answered.result
    if (response := result.response) is None:
        return {"error": f"{result.status}: {result.error}"}
    return {
        "names": [name_object(one) for one in response.objects]
        or [one.name for one in response.classes[:1]],
        "computed_on": response.computed_on,
        "produced_by": response.produced_by,
        "latency_s": response.outcome.latency_s,
        "is_late": result.status == "late",
        "is_emulated": response.emulated,
    }
