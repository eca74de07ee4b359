"""Generated clips, and a site in virtual time whose nodes really encode and decode them."""

from __future__ import annotations

from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import numpy as np
from msgspec.structs import replace

from drlctl.client.request_inputs import to_input
from drlctl.runtime.artifacts.manifest import ImageInput, Manifest
from drlctl.runtime.core.events import Decode, Encode, Instruction, Run, Send
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.messages import Decision, Submit, TensorSpec, Work
from drlctl.runtime.node.workers.video_coder import VideoCoder
from drlctl.runtime.transport.codecs.payload import pack, unpack
from drlctl.runtime.transport.frame_packets import FramePackets, HeldPackets
from drlctl.runtime.transport.frames import seal
from tests.support.core.exact_site import ExactSite
from tests.support.core.machines import Decide, tiny_manifest
from tests.support.faults.machines import Worker
from tests.support.faults.network import CLIENT, DEVICE


def write_clip(
    path: Path,
    encoder: str = "libx264",
    *,
    count: int = 24,
    size: tuple[int, int] = (96, 64),
    rotation: int = 0,
    settings: dict[str, Any] | None = None,
    **options: str,
) -> str:
    """A coloured pattern that drifts. `settings` are attributes of the encoder."""
    width, height = size
    rows, columns = np.mgrid[:height, :width]
    with av.open(str(path), "w") as clip:
        track = clip.add_stream(encoder, 10, options=options)
        settings = {"width": width, "height": height, "pix_fmt": "yuv420p"} | (settings or {})
        for name, value in settings.items():
            setattr(track.codec_context, name, value)
        if rotation:
            track.set_display_rotation(rotation)

        for number in range(count):
            waves = [np.sin((columns + 2 * number) / step + rows / 11) for step in (5, 9, 14)]
            pixels = (128 + 90 * np.stack(waves, axis=-1)).astype(np.uint8)
            frame = av.VideoFrame.from_ndarray(pixels, "rgb24")
            frame.pts, frame.time_base = number, Fraction(1, 10)
            clip.mux(track.encode(frame))
        clip.mux(track.encode())
    return str(path)


def make_image_manifest(shape: tuple[int, ...] = (1, 3, 47, 65)) -> Manifest:
    """The small manifest for images."""
    manifest = tiny_manifest()
    variant = manifest.variants["fp32"]
    cuts = ((TensorSpec(shape=shape, dtype="uint8"),), *variant.cuts[1:])
    images = ImageInput(decode_s=0.0, decode_s_per_byte=0.0)
    variants = {"fp32": replace(variant, cuts=cuts)}
    return replace(manifest, variants=variants, images=images, input_names=("input",))


class CodingWorker:
    """A worker with the real video codecs, which take no time."""

    def __init__(self, worker: Worker) -> None:
        self.coder = VideoCoder()
        self._worker = worker

    def perform(self, job: Instruction, at_s: float) -> Any:
        if not isinstance(job, Encode | Decode):
            return self._worker.perform(job, at_s)
        done = self.coder.perform(replace(job, slowdown=1.0))
        return replace(done, started_at_s=at_s, finished_at_s=at_s, at_s=at_s)


class VideoSite(ExactSite):
    """`without` names the tiers that lack PyAV."""

    def __init__(
        self, policy: Decide | Decision, *, without: tuple[str, ...] = (), **options: Any
    ) -> None:
        self.workers: dict[str, CodingWorker] = {}
        self.inputs: dict[int, np.ndarray] = {}
        """Request id -> the input that its client has sent."""
        self.computed: dict[int, np.ndarray] = {}
        """Request id -> the input that a model has got."""
        self.works: list[Send] = []
        self._held = HeldPackets()
        options.setdefault("manifest", make_image_manifest())
        specs = {name: {"has_video": name not in without} for name in self.names}
        super().__init__(policy, **specs, **options)

    def start(self, name: str) -> None:
        super().start(name)
        process = self.processes[name]
        process._worker = self.workers[name] = CodingWorker(process._worker)

    def time_run(self, name: str, run: Run) -> float:
        (self.computed[run.request_id & 0xFFFF],) = unpack(run.payload).tensors
        return super().time_run(name, run)

    def time_message(self, send: Send) -> float:
        if isinstance(send.message, Work):
            self.works.append(send)
        return super().time_message(send)

    def send_frame(self, frame: VideoFrame, stream: str = "gate", **fields: Any) -> int:
        """Submit a frame as a client does, and return the request's id."""
        request_id = len(self.sent)
        sent = to_input(frame, self._manifest)
        (self.inputs[request_id],) = sent.tensors
        fields.setdefault("deadline_s", 5.0)
        submit = Submit(request_id=request_id, model="tiny", stream=stream, **fields)
        payload = pack(sent.tensors)
        if sent.coded is not None:
            packets = FramePackets.of(sent.coded, sent.tensors[0])
            submit, payload = self._held.attach(submit, payload, packets, self.clock.now_s)
            self._held.note_sent(stream, sent.coded, self.clock.now_s)

        device = self.processes[DEVICE]
        self.sent[request_id] = self.clock.now_s, submit, device
        self._deliver(device, "down", CLIENT, seal(submit, payload))
        return request_id

    def play(self, frames: list[VideoFrame], **fields: Any) -> None:
        """Submit each frame when the one before has been answered."""
        for frame in frames:
            self.send_frame(frame, **fields)
            self.finish()

    def list_starts(self) -> list[int]:
        """The requests whose Work has begun a chain, on any link."""
        headers = [(send.message, header) for send in self.works for header in send.payload.headers]
        return [work.request_id for work, header in headers if header.parameters.track is not None]

    def find_largest_error(self) -> float:
        """The largest mean difference between a submitted input and the computed one."""
        assert self.computed.keys() == self.inputs.keys()
        pairs = [(self.inputs[key], self.computed[key]) for key in self.inputs]
        return max(float(np.abs(sent.astype(int) - got).mean()) for sent, got in pairs)
