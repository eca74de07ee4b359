"""The answers to the frames of a video file, a stream or a camera."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing

from drlctl.client.answers import RequestFailed
from drlctl.client.client import Client
from drlctl.client.submitter import RequestOptions
from drlctl.fronts.summary import report_computation, report_findings
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.video import VideoFrame, follow_frames


def answer_frames(client: Client, source: str, options: RequestOptions, is_live: bool | None = None) -> Generator[dict[str, object]]:
    """Send the frames one after another, through the frame filter, and yield plain values for each.

    Only the newest frames of a live source are sent.  A frame without an answer has a `status` other than ok or late.
    Raises what `read_frames` raises, InvalidInput if the model takes no pictures, and PeerLost if the device is not reached at first.
    """
    manifest = client.describe(options.get("model", ""))
    with closing(follow_frames(source, is_live)) as frames:
        for frame in frames:
            yield {"frame": frame.number, "at_s": frame.at_s, **_answer(client, manifest, frame, options)}


def _answer(client: Client, manifest: Manifest, frame: VideoFrame, options: RequestOptions) -> dict[str, object]:
    try:
        answer = client.infer(frame.pixels, **options | {"stream": "video", "frame_at_s": max(0.0, frame.at_s)})
    except InvalidInput:
        raise  # it would be the same for every frame
    except RequestFailed as exc:
        return {"status": exc.answer.outcome.status, "error": exc.answer.outcome.message}
    except PeerLost as exc:
        return {"status": "peer_lost", "error": str(exc)}
    return {**report_findings(answer, manifest), **report_computation(answer)}
