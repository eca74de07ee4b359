"""Test of the limit on the parts of model files that one peer asks for at once."""

from __future__ import annotations

from drlctl.runtime.messages import ChunkQuery
from drlctl.runtime.protocol.events import PartRead, ReadPart
from drlctl.runtime.protocol.loading.uploads import MAX_READS
from tests.runtime.protocol_helpers import make_node, received


def test_a_peer_that_floods_a_node_with_queries_takes_nothing_from_another() -> None:
    node = make_node()

    def reads(peer: bytes, number: int) -> list[ReadPart]:
        query = received(ChunkQuery(sha256="0a" * 32, offset=0), at_s=1.0, peer=peer)
        return [one for _ in range(number) for one in node.handle(query) if isinstance(one, ReadPart)]

    first, *others = reads(b"flood", 100)
    assert len(others) == MAX_READS - 1
    assert len(reads(b"honest", 1)) == 1
    node.handle(PartRead(part=first, at_s=1.0, data=b"x", num_bytes=1))
    assert len(reads(b"flood", 100)) == 1
