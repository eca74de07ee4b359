"""Finds the lost packets that FFmpeg passes over without a flag or an error.

Its demuxers skip a damaged part of a file, and a packet that UDP has lost may be a whole frame.
Its H.264 decoder then repeats a frame in place of the missing one, and smears those that follow.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

MAX_FRAMING_BYTES = 64
"""The headers between two packets of Matroska or FLV are shorter than this."""
MAX_STEP_PERIODS = 1.5

_START_CODE = re.compile(b"\0\0\1")
_SLICE, _IDR_SLICE, _PARAMETERS = 1, 5, 7
_HEADER_BYTES = {_SLICE: 16, _IDR_SLICE: 16, _PARAMETERS: 1024}
"""By the type of a NAL unit: enough of its beginning for the fields that are read."""
_HIGH_PROFILES = (44, 83, 86, 100, 110, 118, 122, 128, 134, 135, 138, 139, 244)


class SkippedBytes:
    """Follows the places of a file's packets. `period_s`: the usual time between two frames.

    A loss has skipped both bytes and time. Metadata skip only bytes, and a pause only time.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._end: int | None = None
        self._has_skipped = False
        """Whether bytes were skipped since the last packet of the video."""
        self._last_s: float | None = None

    def add(self, position: int | None, size: int) -> None:
        """Take in a packet of any track. Those in one block of Matroska share their position."""
        if position is not None:
            end = position if self._end is None else self._end
            self._has_skipped |= position > end + MAX_FRAMING_BYTES
            self._end = max(position, end) + size

    def follows_gap(self, stamp_s: float) -> bool:
        """Whether frames are missing before the video's packet that was added last."""
        last_s = stamp_s if self._last_s is None else self._last_s
        has_skipped, self._has_skipped = self._has_skipped, False
        self._last_s = max(last_s, stamp_s)
        return has_skipped and stamp_s > last_s + MAX_STEP_PERIODS * self._period_s


class FrameNumbers:
    """Follows `frame_num` in the slices of H.264, which rises by 1 after each reference frame.

    Source: ITU-T H.264, 7.3.2.1.1 and 7.4.3, and ISO/IEC 14496-15 for `extradata`.
    """

    def __init__(self, extradata: bytes) -> None:
        self._length_bytes = 0
        """The size of the length before each NAL unit; 0 if they have start codes."""
        self._num_bits = 0
        """The size of `frame_num`; 0 while it is unknown, or the stream may have gaps."""
        self._has_planes = False
        self._last: int | None = None

        if len(extradata) > 8 and extradata[0] == 1:
            self._length_bytes = (extradata[4] & 3) + 1
            extradata = b"\0\0\1" + extradata[8:]
        self._find_gap(extradata, 0)

    def follows_gap(self, packet: bytes, *, is_key: bool) -> bool:
        """Whether a frame that this packet depends on has not arrived."""
        return self._find_gap(packet, self._length_bytes) and not is_key

    def _find_gap(self, data: bytes, length_bytes: int) -> bool:
        try:
            for start in _find_units(data, length_bytes):
                kind = data[start] & 31
                if kind not in _HEADER_BYTES:
                    continue
                bits = _Bits(data[start + 1 : start + _HEADER_BYTES[kind]])
                if kind == _PARAMETERS:
                    self._read_parameters(bits)
                elif self._num_bits:
                    is_reference = bool(data[start] & 0x60)
                    return self._read_slice(bits, is_reference=is_reference) and kind == _SLICE
        except IndexError:  # the decoder reports a header that is damaged
            self._last = None
        return False

    def _read_slice(self, bits: _Bits, *, is_reference: bool) -> bool:
        bits.skip_numbers(3)
        bits.read(2 * self._has_planes)
        number = bits.read(self._num_bits)

        has_gap = self._last is not None and (number - self._last) % (1 << self._num_bits) > 1
        if is_reference or has_gap:
            self._last = number if is_reference else number - 1
        return has_gap

    def _read_parameters(self, bits: _Bits) -> None:
        self._num_bits = 0
        profile = bits.read(24) >> 16
        bits.skip_numbers(1)
        self._has_planes = profile in _HIGH_PROFILES and _skip_format(bits)
        num_bits = bits.read_number() + 4

        order_type = bits.read_number()
        if order_type == 0:
            bits.skip_numbers(1)
        elif order_type == 1:
            bits.read(1)
            bits.skip_numbers(2)
            bits.skip_numbers(bits.read_number())
        bits.skip_numbers(1)

        may_have_gaps = bits.read(1)
        self._num_bits = 0 if may_have_gaps or num_bits > 16 else num_bits


def _skip_format(bits: _Bits) -> bool:
    """Skip the fields of the high profiles, and tell whether each colour has its own slices."""
    is_444 = bits.read_number() == 3
    has_planes = is_444 and bool(bits.read(1))
    bits.skip_numbers(2)
    bits.read(1)

    num_lists = bits.read(1) * (12 if is_444 else 8)
    for index in range(num_lists):
        scale = 8
        for _ in range(bits.read(1) * (16 if index < 6 else 64)):
            code = bits.read_number()
            scale = (scale + ((code + 1) // 2 if code % 2 else -code // 2)) % 256
            if not scale:
                break
    return has_planes


def _find_units(data: bytes, length_bytes: int) -> Iterator[int]:
    """The position of each NAL unit."""
    if not length_bytes:
        yield from (code.end() for code in _START_CODE.finditer(data))
        return

    at = 0
    while at + length_bytes < len(data):
        yield at + length_bytes
        at += length_bytes + int.from_bytes(data[at : at + length_bytes])


class _Bits:
    """Reads the fields of a NAL unit. Raises IndexError after its end."""

    def __init__(self, escaped: bytes) -> None:
        data = escaped.replace(b"\0\0\3", b"\0\0")
        self._rest = int.from_bytes(data)
        self._num_left = 8 * len(data)

    def read(self, count: int) -> int:
        if count > self._num_left:
            raise IndexError("the header ends early")
        self._num_left -= count
        value, self._rest = divmod(self._rest, 1 << self._num_left)
        return value

    def read_number(self) -> int:
        """An Exp-Golomb code."""
        num_zeros = self._num_left - self._rest.bit_length()
        return self.read(2 * num_zeros + 1) - 1

    def skip_numbers(self, count: int) -> None:
        for _ in range(count):
            self.read_number()
