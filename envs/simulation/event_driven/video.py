"""A simulated camera and simulated video codecs, with the sizes of a scenario's video."""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.envs.inputs import VideoConfig
from drlctl.envs.simulation.event_driven.payload import SimulatedPayload, SimulatedPayloads
from drlctl.runtime.core.events import Coded, Decode, Encode
from drlctl.runtime.core.packet_sizes import estimate_encoded_bytes
from drlctl.runtime.media.video_packets import CodedFrame
from drlctl.runtime.messages import Submit
from drlctl.runtime.messages.video import Packets, Track
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.codecs.raw import TensorHeader
from drlctl.runtime.transport.codecs.video import QUANTISERS
from drlctl.runtime.transport.frame_packets import FramePackets, HeldPackets

TRACK = Track("h264")
"""It has no pixels, so nodes expect its packets to take no time."""


class SimulatedCamera:
    """Gives the requests of one client their packets."""

    def __init__(self, video: VideoConfig) -> None:
        self._key_every = video.key_every
        self._key = bytes(video.key_bytes)
        self._other = bytes(video.frame_bytes)
        self._held = HeldPackets()

    def attach(self, submit: Submit, payload: Payload, at_s: float) -> tuple[Submit, Payload]:
        """The request as the frame with the number of its id."""
        number = submit.request_id
        num_after_key = number % self._key_every
        packets = (self._key, *[self._other] * num_after_key)
        coded = CodedFrame(0, TRACK, number - num_after_key, packets, has_key=True, shown=number)
        message = self._held.attach(submit, payload, FramePackets(coded, 0), at_s)
        self._held.note_sent(submit.stream, coded, at_s)
        return message


class SimulatedCoder:
    """The encoders or decoders of one node. They take no time."""

    def __init__(self, video: VideoConfig, payloads: SimulatedPayloads) -> None:
        self._video = video
        self._payloads = payloads
        self._last_frames: dict[str, int] = {}
        """For each chain that it encodes, the number of the latest frame."""
        self._ends: dict[str, int] = {}
        """For each chain that it decodes, the number of the next packet."""

    def perform(self, job: Encode | Decode, at_s: float) -> Coded:
        """The result of a job."""
        assert isinstance(job.payload, SimulatedPayload), "the payload is not simulated"
        done = Coded(ticket=job.ticket, started_at_s=at_s, finished_at_s=at_s, at_s=at_s)
        if isinstance(job, Encode):
            return replace(done, payload=self._encode(job, job.payload))

        packets = job.payload.headers[0].parameters
        assert isinstance(packets, Packets)
        end = packets.first if packets.track is not None else self._ends.pop(job.chain, None)
        if end is None or (packets.sizes and packets.first != end):
            return replace(done, fault="gap")

        self._ends[job.chain] = end + len(packets.sizes)
        pixels = self._payloads.make(job.payload.simulated_input, job.payload.variant, cut=0)
        return replace(done, payload=pixels)

    def _encode(self, job: Encode, payload: SimulatedPayload) -> Payload:
        number = payload.simulated_input.number
        num_bytes = estimate_encoded_bytes(
            self._video.encoded_key_bytes,
            self._video.encoded_frame_bytes,
            QUANTISERS[job.codec],
            0 if job.restarts else max(1, number - self._last_frames[job.chain]),
        )
        self._last_frames[job.chain] = number

        size = int(num_bytes + 1)
        packets = replace(job.packets, sizes=(size,), track=TRACK if job.restarts else None)
        headers = (TensorHeader(parameters=packets),)
        return replace(payload, codec=job.codec, headers=headers, frames=(bytes(size),))
