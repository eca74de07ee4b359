"""Tests of which messages a node accepts from whom."""

from __future__ import annotations

from typing import get_args

import pytest

from drlctl.runtime.core.permissions import ALLOWED, Permissions, trusts_edge
from drlctl.runtime.keys.identity import OwnKey, generate_seed, insert_key
from drlctl.runtime.keys.keyring import Holder, Keyring, Role, make_keys
from drlctl.runtime.messages import (
    ChunkQuery,
    Decided,
    Decision,
    DevicesQuery,
    FitJob,
    FitStart,
    FrigateReport,
    Gossip,
    Join,
    Leaving,
    ManifestQuery,
    Message,
    OfferQuery,
    Pong,
    Refused,
    Reply,
    StatusQuery,
    Submit,
    Tier,
    Work,
)
from tests.support.live.keys import allow

DECISION = Decision(model="m", variant="fp32", cuts=(0, 0), exit=0)
SUBMIT = Submit(request_id=1, model="m", deadline_s=1.0)
WORK = Work(request_id=1, decision=DECISION, stage=0, budget_s=1.0)
START = FitStart(request_id=1, job=FitJob(name="j"), role="client")
DECIDED = Decided(request_id=1, decision=DECISION)
KEYS = {name: OwnKey(generate_seed()).public for name in ("device", "device-1", "boss")}


@pytest.fixture(scope="module")
def keyring(tmp_path_factory: pytest.TempPathFactory) -> Keyring:
    """Two devices, and a controller."""
    folder = tmp_path_factory.mktemp("keys") / "keys"
    make_keys(folder)
    for name, key in KEYS.items():
        allow(folder, name, key, ("peer",))
    return Keyring(folder)


def permissions(keyring: Keyring | None, tier: Tier = "edge") -> Permissions:
    return Permissions(tier, keyring)


def holder(*roles: Role, name: str = "somebody") -> Holder:
    return Holder(name=name, key="", roles=roles)


@pytest.mark.parametrize(
    ("message", "roles"),
    [
        (SUBMIT, {"client"}),
        (WORK, {"peer"}),
        (START, {"trainer"}),
        (StatusQuery(request_id=1), {"client", "trainer", "peer", "operator"}),
        (ManifestQuery(request_id=1, model="m"), {"client", "trainer"}),
        (FrigateReport(request_id=1), {"client"}),
        (ChunkQuery(sha256="a" * 64, offset=0), set()),
        (Leaving(), {"peer"}),
        (OfferQuery(request_id=1), {"peer", "edge", "operator"}),
        (DevicesQuery(request_id=1), {"operator"}),
        (DECIDED, {"client"}),
        (Pong(sequence=1, nodes=()), set()),
    ],
    ids=lambda value: type(value).__name__,
)
def test_each_message_needs_a_role(keyring: Keyring, message: Message, roles: set[Role]) -> None:
    """The role belongs to the key of the sender."""
    rules = permissions(keyring)
    assert {
        role for role in get_args(Role) if not rules.find_refusal("down", message, holder(role))
    } == roles
    assert rules.find_refusal("down", message, None)
    assert not permissions(None).find_refusal("down", message, None), (
        "without keys the sender is a process of this host"
    )


def test_upstream_nodes_and_controllers_only_answer(keyring: Keyring) -> None:
    """With and without keys."""
    for rules in (permissions(keyring), permissions(None)):
        assert [
            bool(rules.find_refusal("controller", message, None))
            for message in (DECIDED, Refused(request_id=1, message=""))
        ] == [
            True,
            False,
        ]
        assert all(
            rules.find_refusal(source, message, None)
            for source in ("controller", "up")
            for message in (START, SUBMIT)
        )  # type: ignore[arg-type]
        assert not rules.find_refusal("up", Pong(sequence=1, nodes=()), None)


CLAIMS = (
    Join(job="j", client="device", num_examples=1),
    Reply(job="j", client="device", id=(b"", 1)),
    Gossip(request_id=1, job="j", client="device", target="x", weight=1.0),
)


@pytest.mark.parametrize("message", CLAIMS, ids=lambda value: type(value).__name__)
def test_nobody_trains_under_the_name_of_another(keyring: Keyring, message: Message) -> None:
    """An edge knows the keys of its devices.

    The cloud knows those of edges, which speak for their devices.
    """
    assert not permissions(keyring).find_refusal("down", message, holder("peer", name="device"))
    assert "device" in permissions(keyring).find_refusal(
        "down", message, holder("peer", name="device-1")
    )
    assert permissions(keyring, "cloud").find_refusal(
        "down", message, holder("peer", name="edge")
    ), "device has a key of its own here"
    if isinstance(message, Join):
        unknown = Join(job="j", client="device-7", num_examples=1)
        assert not permissions(keyring, "cloud").find_refusal(
            "down", unknown, holder("peer", name="edge")
        )
        assert permissions(keyring).find_refusal("down", unknown, holder("peer", name="edge"))


def test_an_edge_is_trusted_by_its_key(keyring: Keyring) -> None:
    """A node with keys cannot be led to a connection without them."""
    place = "tcp://127.0.0.1:1"
    assert trusts_edge(keyring, insert_key(place, keyring.own.public))
    assert not any(
        trusts_edge(keyring, address)
        for address in (place, insert_key(place, KEYS["device"]), insert_key(place, "0" * 64))
    )
    assert (trusts_edge(None, place), trusts_edge(None, insert_key(place, keyring.own.public))) == (
        True,
        False,
    )


def test_every_role_has_messages() -> None:
    """The table has no message that a node never receives from downstream."""
    assert set(ALLOWED) == set(get_args(Role))
    assert not any(kind in kinds for kinds in ALLOWED.values() for kind in (Pong, Refused))


def test_each_reason_is_logged_once_until_there_are_too_many(
    keyring: Keyring, caplog: pytest.LogCaptureFixture
) -> None:
    rules = permissions(keyring)
    assert not rules.find_refusal("down", WORK, holder("peer"))
    for number in range(2100):
        rules.find_refusal("down", WORK, holder("client", name=f"app-{number // 2}"))
    assert len(set(caplog.messages)) == len(caplog.messages) == 1000
    assert caplog.messages[0].endswith("app-0 is client, and Work needs the role peer")
