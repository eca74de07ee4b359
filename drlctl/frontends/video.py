"""The responses to the frames of a video file, stream or camera, and to a folder's images."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from pathlib import Path

from drlctl.client.client import Client
from drlctl.client.request_inputs import Data
from drlctl.client.responses import RequestFailed
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.summary import report_computation, report_findings
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.media.images import find_all_images
from drlctl.runtime.media.video import follow_frames


def answer_frames(
    client: Client, source: str, options: RequestOptions, *, is_live: bool | None = None
) -> Generator[dict[str, object]]:
    """Send the frames one after another, through the frame filter, and yield plain values for each.

    The images of a folder bypass the filter. Only the newest frames of a live source are sent. A
    frame without a response has a `status` other than ok or late.
    Raises what `read_frames` raises, InvalidInput if the model takes no images, and PeerLost if the
    device is not reached at first.
    """
    manifest = client.describe(options.get("model", ""))
    if Path(source).is_dir():
        for file in find_all_images(Path(source)):
            yield {"file": str(file), **_answer(client, manifest, file, options)}
        return

    with closing(follow_frames(source, is_live=is_live)) as frames:
        for frame in frames:
            timed = options | {"stream": "video", "frame_at_s": max(0.0, frame.at_s)}
            yield {
                "frame": frame.number,
                "at_s": frame.at_s,
                **_answer(client, manifest, frame.pixels, timed),
            }


def _answer(
    client: Client, manifest: Manifest, data: Data, options: RequestOptions
) -> dict[str, object]:
    try:
        response = client.infer(data, **options)
    except InvalidInput as exc:
        if isinstance(data, Path):
            return {"status": "bad_input", "error": str(exc)}
        raise  # it would be the same for every frame
    except RequestFailed as exc:
        return {"status": exc.response.outcome.status, "error": exc.response.outcome.message}
    except PeerLost as exc:
        return {"status": "peer_lost", "error": str(exc)}
    return {**report_findings(response, manifest), **report_computation(response)}
