"""The result for one frame or image, and its line of JSON."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from drlctl.client.client import Client, infer_in_scope
from drlctl.client.request_inputs import Data
from drlctl.client.responses import FoundObject, InferenceResponse, RequestFailed
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.summary import report_computation, report_findings
from drlctl.frontends.video.carrying import CARRIED
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.messages import Outcome, Status


class FrameResult(msgspec.Struct, frozen=True, kw_only=True):
    """The response for one frame, or the reason why it has none."""

    status: Status | Literal["expired"]
    """`ok` or `late` if there is a response; `expired` if none is recent enough to be carried."""
    error: str = ""
    """The reason for any other status."""
    response: InferenceResponse | None = None
    """If it is carried, its objects have been moved to this frame, and it is not `exact`."""
    manifest: Manifest | None = None
    """The model of the response."""
    outcome: Outcome | None = None
    """That of the response or of the failed request, if the device has sent one."""
    carried_from: int | None = None
    """The number of the frame for which the response was computed, if that is another."""
    age_s: float = 0.0
    """The time from that frame to this one. It is negative if that frame is later."""

    @property
    def is_carried(self) -> bool:
        """Whether the response was computed for another frame."""
        return self.carried_from is not None

    @property
    def objects(self) -> tuple[FoundObject, ...]:
        """A detector's objects in pixels of this frame; none without a response."""
        return () if self.response is None else self.response.objects

    def to_line(self) -> dict[str, object]:
        """The result as plain values, for JSON."""
        if self.response is None or self.manifest is None:
            return {"status": self.status, "error": self.error}

        line = {
            **report_findings(self.response, self.manifest),
            **report_computation(self.response),
        }
        if self.is_carried:
            line |= {"reused": CARRIED, "carried_from": self.carried_from, "age_s": self.age_s}
        return line


class AnsweredFrame(NamedTuple):
    """A frame of a video, with its result."""

    frame: VideoFrame
    result: FrameResult

    def to_line(self) -> dict[str, object]:
        """The line that `drlctl infer` prints, as plain values."""
        frame = self.frame
        about = {"frame": frame.number, "at_s": frame.at_s, "damaged": frame.is_damaged}
        return about | self.result.to_line()


def request_result(
    client: Client, data: Data, options: RequestOptions, scope: ExitStack | None = None
) -> FrameResult:
    """Send a frame or an image file, and wait for its result.

    Another thread may close `scope`, which cancels the request. Its status is then `peer_lost`.
    Raises InvalidInput for a frame that the model cannot take, because all others would fail too.
    """
    try:
        response = infer_in_scope(client, data, options, scope or ExitStack())
        manifest = client.describe(options.get("model", ""), response.version)
    except InvalidInput as exc:
        if isinstance(data, Path):
            return FrameResult(status="bad_input", error=str(exc))
        raise
    except RequestFailed as exc:
        outcome = exc.response.outcome
        return FrameResult(status=outcome.status, error=outcome.message, outcome=outcome)
    except PeerLost as exc:
        return FrameResult(status="peer_lost", error=str(exc))

    outcome = response.outcome
    return FrameResult(status=outcome.status, response=response, manifest=manifest, outcome=outcome)
