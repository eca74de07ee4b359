"""The result for one frame or image, and its line of JSON."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import msgspec

from drlctl.client.client import Client
from drlctl.client.request_inputs import Data
from drlctl.client.responses import FoundObject, InferenceResponse, RequestFailed
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.summary import report_computation, report_findings
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.messages import Status


class FrameResult(msgspec.Struct, frozen=True, kw_only=True):
    """The response for one frame, or the reason why it has none."""

    status: Status
    """`ok` or `late` if there is a response."""
    error: str = ""
    """The reason for any other status."""
    response: InferenceResponse | None = None
    """If it is carried, its objects have been moved to this frame, and it is not `exact`."""
    manifest: Manifest | None = None
    """The model of the response."""
    is_carried: bool = False
    """Whether the response was computed for an earlier frame."""
    age_s: float = 0.0
    """The time in the video from that frame to this one."""

    @property
    def objects(self) -> tuple[FoundObject, ...]:
        """A detector's objects in pixels of this frame; none without a response."""
        return () if self.response is None else self.response.objects

    def to_line(self) -> dict[str, object]:
        """The result as plain values, for JSON."""
        if self.response is None or self.manifest is None:
            return {"status": self.status, "error": self.error}

        return {
            **report_findings(self.response, self.manifest),
            **report_computation(self.response),
        }


class AnsweredFrame(NamedTuple):
    """A frame of a video, with its result."""

    frame: VideoFrame
    result: FrameResult

    def to_line(self) -> dict[str, object]:
        """The line that `drlctl infer` prints, as plain values."""
        frame = self.frame
        about = {"frame": frame.number, "at_s": frame.at_s, "damaged": frame.is_damaged}
        return about | self.result.to_line()


def request_result(client: Client, data: Data, options: RequestOptions) -> FrameResult:
    """Send a frame or an image file, and wait for its result.

    Raises InvalidInput for a frame that the model cannot take, because all others would fail too.
    """
    try:
        response = client.infer(data, **options)
        manifest = client.describe(options.get("model", ""), response.version)
    except InvalidInput as exc:
        if isinstance(data, Path):
            return FrameResult(status="bad_input", error=str(exc))
        raise
    except RequestFailed as exc:
        return FrameResult(status=exc.response.outcome.status, error=exc.response.outcome.message)
    except PeerLost as exc:
        return FrameResult(status="peer_lost", error=str(exc))

    return FrameResult(status=response.outcome.status, response=response, manifest=manifest)
