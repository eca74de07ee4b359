"""Decodes the packets of a video track, dates its frames, and accounts for damage."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.media.video_gaps import FrameNumbers, SkippedBytes
from drlctl.runtime.media.video_image import VideoImage, find_display
from drlctl.runtime.media.video_packets import CodedFrame, PacketLog

if TYPE_CHECKING:
    import av
    from av.container import InputContainer

DEFAULT_FRAMES_PER_S = 25
"""The rate of a track that does not tell its own, as in FFmpeg."""
MAX_JUMP_S = 10.0
"""A longer step of a transport stream's timestamps is a splice. Source: FFmpeg's command."""
MISSING_S = 0.25
"""A file is incomplete if it lacks more than this and two frames of its declared duration."""

_DECLARING_FORMATS = ("avi", "matroska,webm", "mov,mp4,m4a,3gp,3g2,mj2")
"""FFmpeg's names of the formats whose header has the duration. For others, it is estimated."""
_SKIPPING_FORMATS = ("flv", "matroska,webm")
"""The formats in which FFmpeg passes over a damaged part, and flags no packet."""


class DecodedFrame(NamedTuple):
    """A frame as the decoder returns it."""

    image: VideoImage
    at_s: float
    """The time since the first frame. It only rises."""
    is_damaged: bool
    """Whether data are missing of it, or of a frame since the last key frame."""
    coded: CodedFrame | None
    """None for a damaged frame too, which another decoder may patch differently."""


class Timeline:
    """Turns timestamps, which may be missing or begin again, into rising times.

    Args:
        period_s: The usual time between two frames.
        has_splices: Whether the format allows timestamps to begin again, as MPEG-TS does.
    """

    def __init__(self, period_s: float, *, has_splices: bool) -> None:
        self._period_s = period_s
        self._has_splices = has_splices
        self._offset_s: float | None = None
        self._last_s = -period_s

    def date(self, stamp_s: float | None) -> float:
        """The time of the next frame. Without a usable timestamp, it follows the last one."""
        at_s = self._last_s + self._period_s
        if stamp_s is not None:
            if self._offset_s is None or self._is_splice(stamp_s + self._offset_s):
                self._offset_s = at_s - stamp_s
            if stamp_s + self._offset_s > self._last_s:
                at_s = stamp_s + self._offset_s

        self._last_s = at_s
        return at_s

    def _is_splice(self, at_s: float) -> bool:
        return self._has_splices and not 0 < at_s - self._last_s <= MAX_JUMP_S


class TrackDecoder:
    """Decodes one track of a container. `name` stands for the source in messages."""

    def __init__(self, container: InputContainer, track: av.VideoStream, name: str) -> None:
        import av

        self.num_frames = 0
        self._container = container
        self._track = track
        self._name = name
        self._period_s = 1 / float(track.guessed_rate or DEFAULT_FRAMES_PER_S)
        has_splices = bool(container.format.flags & av.format.Flags.ts_discont.value)
        self._timeline = Timeline(self._period_s, has_splices=has_splices)
        self._end_s = 0.0
        """The end of the packets so far, of all tracks."""
        self._has_loss = False
        """Whether a packet is damaged whose frame has yet to come."""
        self._is_damaged = False
        self._skipped = SkippedBytes(self._period_s)
        self._may_skip = container.format.name in _SKIPPING_FORMATS
        codec = track.codec_context
        self._numbers = FrameNumbers(codec.extradata or b"") if codec.name == "h264" else None
        self._log = PacketLog(track.codec_context)
        # PyAV invents presentation times, which are in the wrong order for B-frames in AVI.
        container.flags &= ~av.container.Flags.gen_pts.value

    def read_packets(self) -> Iterator[av.Packet[Any]]:
        """The track's packets. Those of other tracks only count towards the duration."""
        for packet in self._container.demux():
            stamp = packet.dts if packet.pts is None else packet.pts
            if stamp is not None and packet.time_base is not None:
                end_s = float((stamp + (packet.duration or 0)) * packet.time_base)
                self._end_s = max(self._end_s, end_s)
            if self._may_skip:
                side_bytes = sum(side.data_size for side in packet.iter_sidedata())
                self._skipped.add(packet.pos, packet.size + side_bytes)
            if packet.stream is self._track:
                packet.is_corrupt |= self._follows_gap(packet)
                yield packet

    def _follows_gap(self, packet: av.Packet[Any]) -> bool:
        stamp = packet.dts if packet.pts is None else packet.pts
        has_gap = False
        if stamp is not None and packet.time_base is not None:
            has_gap = self._skipped.follows_gap(float(stamp * packet.time_base))
        if self._numbers is not None and packet.size:
            has_gap |= self._numbers.follows_gap(bytes(packet), is_key=packet.is_keyframe)
        return has_gap

    def decode(self, packet: av.Packet[Any]) -> Iterator[DecodedFrame]:
        """The frames that a packet completes. Each stretch of damage is logged once."""
        import av

        self._has_loss |= packet.is_corrupt
        self._log.add(packet)
        try:
            frames = self._track.decode(packet)
        except av.FFmpegError:  # the image recovers at the next key frame
            frames = []
            self._has_loss = True
        if self._has_loss:
            self._note_damage()

        for frame in frames:
            if frame.is_corrupt:
                self._note_damage()
            elif frame.key_frame and not self._has_loss:
                self._is_damaged = False
            self._has_loss = False

            at_s = self._timeline.date(_find_stamp_s(frame))
            display = find_display(frame, float(self._track.sample_aspect_ratio or 1))
            coded = self._log.describe(frame, display)
            image = VideoImage(frame, display)
            yield DecodedFrame(image, at_s, self._is_damaged, None if self._is_damaged else coded)
            self.num_frames += 1

    def _note_damage(self) -> None:
        if not self._is_damaged:
            self._is_damaged = True
            log_state(
                "the video is damaged; frames may be missing or smeared until its next key frame",
                {"source": self._name, "frame": self.num_frames},
                "warning",
            )

    def check_complete(self) -> None:
        """Raise InvalidDataset if the packets have ended before the duration in the header."""
        declared_s = self._find_declared_s()
        if declared_s - self._end_s > MISSING_S + 2 * self._period_s:
            raise InvalidDataset(
                f"{self._name} ends after {self._end_s:.1f} s and {self.num_frames} frames, but its"
                f" header declares {declared_s:.1f} s; it is damaged, or was copied only in part"
            )

    def _find_declared_s(self) -> float:
        """The duration in the header; 0 if there is none."""
        container, track = self._container, self._track
        if container.format.name not in _DECLARING_FORMATS:
            return 0.0
        if container.format.name != "avi":
            return (container.duration or 0) / 1e6

        # FFmpeg shortens an AVI's duration to fit the file. One from a pipe has a made-up count.
        is_made_up = track.frames >= 1 << 30
        return 0.0 if is_made_up else float(track.frames * (track.time_base or 0))


def _find_stamp_s(frame: av.VideoFrame) -> float | None:
    """The presentation time, or else the decoding time of the packet that completed the frame."""
    stamp = frame.dts if frame.pts is None else frame.pts
    return None if stamp is None or frame.time_base is None else float(stamp * frame.time_base)
