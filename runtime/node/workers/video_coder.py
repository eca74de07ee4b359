"""The encoders and decoders of a worker process, one for each chain of a video's packets."""

from __future__ import annotations

import threading
import time
import zlib
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import Coded, Decode, Encode
from drlctl.runtime.core.packet_sizes import IDLE_S
from drlctl.runtime.errors import describe_error
from drlctl.runtime.host.durations import ShortestDurations
from drlctl.runtime.media.h264 import H264Encoder, read_input
from drlctl.runtime.media.images import Frame, fit_pixels
from drlctl.runtime.media.video_image import VideoImage
from drlctl.runtime.media.video_packets import PacketDecoder, count_coded_pixels, split_packets
from drlctl.runtime.messages.video import Packets, Track, VideoFault
from drlctl.runtime.transport.codecs.interface import get_parameters
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload, pack, unpack
from drlctl.runtime.transport.codecs.raw import TensorHeader
from drlctl.runtime.transport.codecs.video import CAMERA, QUANTISERS

# The tuning constants are judgements, and do not come from measurements.
MAX_CHAINS = 256
MAX_PIXELS = 1 << 26
"""The most chains, and the most pixels of one frame of each.

That is 27 cameras with 1080p, or 170 with a model's input of 640 x 384. A decoder holds about ten
frames, so they take up to 1 GB.
"""
SPARE_AFTER_S = 2.0
"""A chain that has been idle for this long gives its room to a new one."""
MAX_JOB_S = 1.5
"""The longest time for a job. The worker process would count as hung after twice as long."""


class _Gap(Exception):
    """The decoder lacks packets that the frame needs."""


@dataclass(slots=True)
class _Chain:
    coder: H264Encoder | PacketDecoder
    used_at_s: float


class VideoCoder:
    """Performs Encode and Decode. Threads may share it, if only one has the jobs of each chain."""

    def __init__(self) -> None:
        self._chains: dict[str, _Chain] = {}
        self._changing = threading.Lock()
        self._durations = ShortestDurations()

    def perform(self, job: Encode | Decode) -> Coded:
        """Encode or decode on the caller's thread. On emulated tiers this takes the tier's time."""
        started_at_s = time.perf_counter()
        payload = NO_PAYLOAD
        fault: VideoFault = ""
        error = ""
        try:
            payload = self._encode(job) if isinstance(job, Encode) else self._decode(job)
        except Exception as exc:  # noqa: BLE001  # whatever the packets cause, they end only the chain
            fault = "gap" if isinstance(exc, _Gap) else "unusable"
            error = describe_error(exc) if fault == "unusable" else str(exc)
            with self._changing:
                self._chains.pop(job.chain, None)

        if job.slowdown > 1 and not fault:
            self._pace(job, started_at_s)
        at_s = time.perf_counter()
        return Coded(
            ticket=job.ticket,
            payload=payload,
            started_at_s=started_at_s,
            finished_at_s=at_s,
            at_s=at_s,
            fault=fault,
            error=error,
        )

    def free_idle(self, at_s: float) -> None:
        """Free the chains that their devices have given up."""
        with self._changing:
            self._drop_before(at_s - 1.5 * IDLE_S)

    def _pace(self, job: Encode | Decode, started_at_s: float) -> None:
        """Wait until the emulated tier would be done, by the shortest job of this kind."""
        key = job.payload.specs, job.payload.codec
        least_s = self._durations.add(key, time.perf_counter() - started_at_s, None)
        until_s = started_at_s + min(job.slowdown * least_s, MAX_JOB_S)
        time.sleep(max(0.0, until_s - time.perf_counter()))

    def _encode(self, job: Encode) -> Payload:
        (image,) = unpack(job.payload).tensors
        encoder = self._find(job.chain)
        packets = job.packets
        if job.restarts or not isinstance(encoder, H264Encoder):
            encoder = H264Encoder(image.shape, QUANTISERS[job.codec])
            self._make_room(job.chain, encoder.track)
            self._keep(job.chain, encoder)
            packets = replace(packets, track=encoder.track)

        packet = encoder.encode(image)
        header = TensorHeader(parameters=replace(packets, sizes=(len(packet),)))
        return replace(job.payload, codec=job.codec, headers=(header,), frames=(packet,))

    def _decode(self, job: Decode) -> Payload:
        (header,), (content,), (spec,) = job.payload.headers, job.payload.frames, job.payload.specs
        packets = get_parameters(header, Packets)
        until_s = time.perf_counter() + MAX_JOB_S
        decoder = self._find_decoder(job.chain, packets)
        for packet in split_packets(content, packets.sizes):
            decoder.decode(packet)
            if time.perf_counter() > until_s:
                raise TimeoutError(f"decoding takes more than {MAX_JOB_S:g} s")

        frame = decoder.find(packets.shown)
        if frame is None:
            raise (ValueError if packets.track else _Gap)(f"packet {packets.shown} has no frame")
        if job.payload.codec != CAMERA:
            return pack([read_input(frame, spec.shape)])

        image = VideoImage(frame, decoder.track.display)
        return pack([_rebuild_input(image, job.framing, packets.checksum)])

    def _find_decoder(self, name: str, packets: Packets) -> PacketDecoder:
        """The decoder that takes these packets next."""
        if packets.track is not None:
            self._make_room(name, packets.track)
            self._keep(name, PacketDecoder(packets.track, packets.first))

        decoder = self._find(name)
        if not isinstance(decoder, PacketDecoder):
            raise _Gap(f"expected a key frame, got packet {packets.first}")
        if packets.sizes and packets.first != decoder.end:
            raise _Gap(f"expected packet {decoder.end}, got packet {packets.first}")
        return decoder

    def _find(self, name: str) -> H264Encoder | PacketDecoder | None:
        chain = self._chains.get(name)
        if chain is None:
            return None
        chain.used_at_s = time.perf_counter()
        return chain.coder

    def _keep(self, name: str, coder: H264Encoder | PacketDecoder) -> None:
        with self._changing:
            self._chains[name] = _Chain(coder, time.perf_counter())

    def _make_room(self, name: str, track: Track) -> None:
        """Raises MemoryError if running chains leave none. They stay, or all would take turns."""
        with self._changing:
            self._chains.pop(name, None)
            if not self._has_room(track):
                self._drop_before(time.perf_counter() - SPARE_AFTER_S)
            if not self._has_room(track):
                raise MemoryError(
                    f"{len(self._chains)} videos leave no room for one of {track.width} x"
                    f" {track.height} pixels"
                )

    def _has_room(self, track: Track) -> bool:
        tracks = [track, *(chain.coder.track for chain in self._chains.values())]
        return len(tracks) <= MAX_CHAINS and sum(map(count_coded_pixels, tracks)) <= MAX_PIXELS

    def _drop_before(self, at_s: float) -> None:
        self._chains = {name: each for name, each in self._chains.items() if each.used_at_s >= at_s}


def _rebuild_input(
    image: VideoImage, framing: tuple[int, Frame], checksum: int | None
) -> np.ndarray:
    """The input that the client has made of a frame. Raises ValueError if this one differs."""
    tensor = fit_pixels(image.pixels, *framing)
    if zlib.crc32(tensor.data) != checksum:
        raise ValueError("the packets give other pixels than on the device")
    return tensor
