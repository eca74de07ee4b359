"""The compressed form of the requests in a device's report.

Their records repeat the same field names. Uncompressed, they add a third to a quiet camera's bytes.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import DecisionOrigin, DeviceReport, Ended
from drlctl.runtime.messages.feedback import MAX_ENDED
from drlctl.runtime.transport.codecs.lossless import Zstd
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES

_LIMIT = msgspec.Meta(max_length=MAX_ENDED)
_DECODER = msgspec.msgpack.Decoder(
    tuple[Annotated[tuple[Ended, ...], _LIMIT], Annotated[tuple[DecisionOrigin, ...], _LIMIT]]
)


def compress_requests(report: DeviceReport) -> DeviceReport:
    """The report with its `ended` and `origins` in `compressed`."""
    if not report.ended:
        return report
    encoded = msgspec.msgpack.encode((report.ended, report.origins))
    return replace(report, ended=(), origins=(), compressed=Zstd().compress(encoded))


def expand_requests(report: DeviceReport) -> tuple[DeviceReport, int]:
    """Invert `compress_requests`, and count the expanded bytes. Raises MalformedMessage."""
    if not report.compressed:
        return report, 0

    encoded = Zstd().decompress(report.compressed, MAX_HEADER_BYTES)
    try:
        ended, origins = _DECODER.decode(encoded)
    except (msgspec.MsgspecError, ValueError, RecursionError) as exc:
        raise MalformedMessage(f"cannot decode the requests of a report: {exc}") from exc
    return replace(report, ended=ended, origins=origins, compressed=msgspec.UNSET), len(encoded)
