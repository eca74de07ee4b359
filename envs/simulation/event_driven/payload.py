"""Simulated payloads, which have the size of real tensors and a reference to the request's input.

State machines only use a payload's specs, codec and size.

If a model's examples are image files, a request that is sent before its first stage travels as its
original file, whose size differs from request to request. A codec for images encodes the image
anew. That payload, like the rest, has one size for each partition point and codec.
"""

from __future__ import annotations

from dataclasses import dataclass

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.peers.connection import PROBE_WIRE_BYTES
from drlctl.runtime.messages import Decision, Message, Ping, Pong, Result, TensorSpec, Tier, Work
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.codecs import is_for_images, is_for_video
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload
from drlctl.runtime.transport.frames import HEADER_BYTES, count_frame_bytes, seal


@dataclass(slots=True)
class SimulatedInput:
    """The input of one request."""

    example: int
    """Index in the split."""
    image: int
    """An id that is equal for equal images.

    It is `example`, or a negative number of its own if the workload has altered the image, as by
    noise.
    """
    decision: Decision | None = None
    """None before the decision."""
    number: int = 0
    """The request's index among those of its device."""


class SimulatedPayload(Payload, frozen=True, kw_only=True):
    """The tensors of one request at one partition point."""

    simulated_input: SimulatedInput
    variant: str
    cut: int


class SimulatedPayloads:
    """Makes payloads of one model with the sizes in its profile."""

    def __init__(self, profile: Profile, manifest: Manifest, split: str) -> None:
        self._profile = profile
        self._manifest = manifest
        self._file_bytes = profile.files.num_bytes[split] if profile.files is not None else ()
        self._content = memoryview(bytes(max(self._file_bytes, default=0)))
        self._known: dict[
            tuple[str, int, str], tuple[tuple[TensorSpec, ...], tuple[bytes, ...]]
        ] = {}

    def make(
        self,
        simulated_input: SimulatedInput,
        variant: str,
        cut: int,
        codec: str = IDENTITY,
        *,
        as_tensors: bool = False,
    ) -> SimulatedPayload:
        """The payload of a request at `cut`.

        With `as_tensors`, it is the decoded image in place of its file.
        """
        if self._is_file(cut, codec) and not as_tensors:
            size = self._file_bytes[simulated_input.example]
            file = TensorSpec(shape=(size,), dtype="uint8")
            return SimulatedPayload(
                specs=(file,),
                frames=(self._content[:size],),
                simulated_input=simulated_input,
                variant=variant,
                cut=cut,
            )

        key = variant, cut, codec
        if key not in self._known:
            size = max(0, self.get_work_bytes(*key) - HEADER_BYTES)
            self._known[key] = self._manifest.variants[variant].cuts[cut], (bytes(size),)

        specs, frames = self._known[key]
        return SimulatedPayload(
            specs=specs,
            codec=codec,
            frames=frames,
            simulated_input=simulated_input,
            variant=variant,
            cut=cut,
        )

    def get_work_bytes(self, variant: str, cut: int, codec: str) -> int:
        """Size of a Work message on the wire, header included."""
        info = self._profile.variants[variant]
        sizes = info.codecs[codec].cut_bytes if codec in info.codecs else info.cut_bytes
        return sizes[cut]

    def estimate_decode_s(self, payload: Payload, tier: Tier) -> float:
        """Seconds to decode an image file on this tier; 0 for other payloads."""
        if self._profile.files is None or not self._manifest.is_file(payload.specs):
            return 0.0
        fixed_s, per_byte_s = self._profile.files.decode_s[tier]
        return fixed_s + per_byte_s * len(payload.frames[0])

    def _is_file(self, cut: int, codec: str) -> bool:
        return cut == 0 and bool(self._file_bytes) and not is_for_images(codec)

    def count_bytes(self, message: Message, payload: Payload) -> int:
        """Size of any message on the wire."""
        match message:
            case Work(decision=decision) if is_for_video(decision.codec):
                return len(payload.frames[0]) + HEADER_BYTES
            case Work(decision=decision, stage=stage) if self._is_file(stage, decision.codec):
                return len(payload.frames[0]) + HEADER_BYTES
            case Work(decision=decision, stage=stage):
                return self.get_work_bytes(decision.variant, stage, decision.codec)
            # Only a probe and its echo have a payload. A real one grows by a byte or two with its
            # sequence number.
            case Ping() | Pong():
                return PROBE_WIRE_BYTES
            case Result():
                return self._profile.result_bytes
            case _:
                return count_frame_bytes(seal(message, payload))
