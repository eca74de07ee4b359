"""A device compresses the requests in its reports, if its controller can read that."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import DecisionOrigin, DeviceReport, Outcome, Rollout
from drlctl.runtime.messages.feedback import MAX_ENDED
from drlctl.runtime.node.features.reports import Outbox, summarise_outcome
from drlctl.runtime.transport.codecs.lossless import Zstd
from drlctl.runtime.transport.compressed_reports import expand_requests
from tests.support.envs.profiles import make_observation

ENDED = summarise_outcome(1, Outcome(request_id=1, status="ok"))
REPORT = DeviceReport(
    name="door",
    emulated=False,
    nodes=(),
    links=(),
    ended=(ENDED,) * 20,
    origins=(DecisionOrigin(observation=make_observation(), reason="policy"),) * 20,
)


@pytest.mark.parametrize("reads_compressed", [False, True])
def test_only_a_controller_that_says_so_gets_compressed_reports(*, reads_compressed: bool) -> None:
    outbox = Outbox()
    outbox.on_response(Rollout(reads_compressed=reads_compressed))
    (sent,) = outbox.pass_on(REPORT, 0.0)

    sent_bytes, whole_bytes = (len(msgspec.msgpack.encode(each)) for each in (sent, REPORT))
    assert (sent_bytes < whole_bytes / 4) == reads_compressed
    assert expand_requests(sent)[0] == REPORT


@pytest.mark.parametrize(
    "content",
    [b"\xc1", bytes(1 << 20), msgspec.msgpack.encode(((ENDED,) * (MAX_ENDED + 1), ()))],
    ids=["no message", "too large", "too many"],
)
def test_compressed_requests_have_the_limits_of_plain_ones(content: bytes) -> None:
    with pytest.raises(MalformedMessage):
        expand_requests(replace(REPORT, compressed=Zstd().compress(content)))
