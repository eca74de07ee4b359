"""Nodes that receive invitations to a training job."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

from drlctl.runtime.core.events import Instruction, Received, Source
from drlctl.runtime.core.node_spec import NodeSpec
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.messages import DataSpec, FitInvite, FitJob, Message
from drlctl.runtime.training.common.invitations import Terms, read_invitation, sign_invitation
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.participant import Participant
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from tests.support.live.keys import allow

TRAINER, EDGE, STRANGER = (OwnKey(bytes([number]) * 32) for number in (1, 2, 3))
JOB = FitJob(
    name="j", model="products", data=DataSpec(source="stock", partition="own", num_clients=1)
)


def participant(keys: Path) -> Participant:
    """A device named `shop` whose keyring knows TRAINER and EDGE."""
    make_keys(keys)
    allow(keys, "trainer", TRAINER.public, ("trainer",))
    allow(keys, "edge", EDGE.public, ("edge", "peer"))
    up = Connection(period_s=1.0, timeout_s=1e9)
    up.note_message(0.0)
    down = Downstream()
    down.register(b"downstream", 0.0)
    ports = Ports(
        NodeSpec(name="shop", tier="device", pid=1, slowdown=1.0, max_waiting=4),
        Peers(up),
        down,
        None,
    )
    return Participant(ports, 1.0, partial(read_invitation, Keyring(keys)))


def invitation(
    key: OwnKey | None = TRAINER,
    job: FitJob = JOB,
    age_s: float = 0.0,
    client: str = "shop",
    *,
    checks_data: bool = False,
) -> FitInvite:
    terms = Terms(
        job=job, clients=(client,), signed_at_s=time.time() - age_s, checks_data=checks_data
    )
    return sign_invitation(terms, key)


def deliver(
    node: Participant, message: Message, at_s: float = 0.0, source: Source = "up", peer: bytes = b""
) -> list[Instruction]:
    """Give a node a message without tensors, and return its instructions."""
    return node.on_message(
        Received(
            source=source, peer=peer, message=message, payload=NO_PAYLOAD, num_bytes=0, at_s=at_s
        )
    )
