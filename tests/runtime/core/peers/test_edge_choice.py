"""Tests of which edges a device asks and uses."""

from __future__ import annotations

import math
from typing import Any

import pytest
from msgspec.structs import astuple, replace

from drlctl.runtime.core.events import Announced, Connect, ConnectionChanged, Instruction
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.edge_choice import EdgeChoice
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.messages import Leaving, Message, NodeTelemetry, Offer, OfferQuery, Pong
from tests.support.core.machines import received, sent, tick
from tests.support.core.parts import HALF_SPEED, make_attempt, make_request

EDGE, CLOUD = NodeTelemetry(tier="edge", versions={"tiny": "v1"}), NodeTelemetry(tier="cloud")


class Chooser:
    """A device's choice among edges whose addresses are letters. It trusts all but `x`."""

    def __init__(
        self, listed: str, announced: str = "", preset: bytes = b"", **options: Any
    ) -> None:
        self.peers = Peers(Connection(0.1, 1.0, preset))
        self.choice = EdgeChoice(
            "pi", {"tiny": "v1"}, self.peers, list(listed), "x".__ne__, **options
        )
        self.choice.handle(Announced(addresses=tuple(announced), at_s=1.0))
        self.first = self.choice.handle(tick(1.0))
        for name in self.peers.by_name:
            self.choice.handle(ConnectionChanged(source="up", change="opened", at_s=1.0, peer=name))

    def tell(self, name: str, message: Message, at_s: float = 1.0) -> list[Instruction]:
        return self.choice.handle(
            replace(received(message, at_s=at_s, source="up"), peer=name.encode())
        )

    def offer(
        self, name: str, *nodes: NodeTelemetry, at_s: float = 1.0, **fields: Any
    ) -> list[Instruction]:
        load = Pong(sequence=0, nodes=nodes or (EDGE,))
        offer = Offer(request_id=0, name=name, instance=name, models={"tiny": "v1"}, load=load)
        return self.tell(name, replace(offer, **fields), at_s)

    def ask(self, at_s: float) -> list[OfferQuery]:
        return sent(self.choice.handle(tick(at_s)), "up")

    @property
    def routes(self) -> str:
        return "".join(peer.name.decode() for peer in self.peers.routes)

    @property
    def states(self) -> list[str]:
        return [view.state for view in self.choice.list_views()]


def test_a_starting_device_waits_briefly_for_its_preferred_edge() -> None:
    chooser = Chooser("ab")
    chooser.offer("b")
    chooser.ask(1.49)
    assert chooser.routes == ""
    chooser.ask(1.5)
    assert chooser.routes == "b"


@pytest.mark.parametrize(
    ("nodes", "fields", "home"),
    [
        ((EDGE,), {}, "b"),
        ((replace(EDGE, backlog_s=0.3),), {}, "c"),
        ((EDGE,), {"request_id": 1_850_000}, "c"),
        ((EDGE,), {"request_id": 1_950_000}, "b"),
        ((replace(EDGE, backlog_s=0.3), CLOUD), {}, "b"),
        ((CLOUD,), {}, "c"),
        ((EDGE,), {"stopping": True}, "c"),
        ((EDGE,), {"moved_to": "c"}, "c"),
        ((EDGE,), {"models": {"tiny": "v2"}}, "c"),
        ((replace(EDGE, other_versions=("v1",)),), {"models": {"tiny": "v2"}}, "b"),
    ],
)
def test_the_next_home_is_a_ready_edge_with_a_cloud_or_else_the_fastest(
    nodes: tuple[NodeTelemetry, ...], fields: dict[str, Any], home: str
) -> None:
    """The round trip to c is 100 ms. A query's id is its time in microseconds."""
    chooser = Chooser("a", "bc")
    chooser.offer("a")
    chooser.offer("b", *nodes, at_s=2.0, **fields)
    chooser.offer("c", at_s=2.0, request_id=1_900_000)
    out = chooser.offer("a", at_s=2.0, stopping=True)
    assert (chooser.routes, sent(out, "up")[-1]) == (home, Leaving())


def test_a_spare_edge_is_silent_after_three_unanswered_queries() -> None:
    chooser = Chooser("ab")
    for name in "ab":
        chooser.offer(name)
    queries = [chooser.ask(at_s) for at_s in (1.4, 1.5, 1.9, 2.0, 2.5)]
    assert [len(each) for each in queries] == [0, 2, 0, 2, 2]
    assert [(each.used_by, each.is_idle) for each in queries[1]] == [("pi", False), (None, False)]
    assert chooser.states == ["in use", "ready"]
    chooser.ask(3.0)
    assert chooser.states == ["in use", "does not answer"]


@pytest.mark.parametrize(("version", "next_at_s"), [("v1", 6.0), ("v2", 1.5)])
def test_an_only_edge_is_asked_rarely_while_it_keeps_its_models(
    version: str, next_at_s: float
) -> None:
    chooser = Chooser("a")
    chooser.offer("a", replace(EDGE, versions={"tiny": version}))
    assert [len(chooser.ask(at_s)) for at_s in (next_at_s - 0.1, next_at_s)] == [0, 1]


@pytest.mark.parametrize(("at_s", "is_unconfirmed"), [(2.9, False), (3.1, True)])
def test_a_lost_edge_is_replaced_and_an_old_offer_is_doubted(
    at_s: float, *, is_unconfirmed: bool
) -> None:
    chooser = Chooser("abc")
    for name, instance in zip("abc", "aac", strict=True):
        chooser.offer(name, instance=instance)
    chooser.peers.up.mark_lost("silent")
    chooser.ask(at_s)
    assert (chooser.routes, chooser.peers.up.heartbeat.is_unconfirmed) == ("c", is_unconfirmed)


def test_an_edge_that_leaves_or_closes_is_not_ready_at_any_address() -> None:
    chooser = Chooser("abcd")
    for name, instance in zip("abcd", "abbd", strict=True):
        chooser.offer(name, instance=instance)
    chooser.tell("b", Leaving())
    chooser.choice.handle(ConnectionChanged(source="up", change="closed", at_s=1.0, peer=b"d"))
    assert chooser.states == ["in use", "stopping", "stopping", "does not answer"]


def test_a_former_edge_is_left_after_its_last_request() -> None:
    chooser = Chooser("a")
    chooser.offer("a")
    former = chooser.peers.upstream
    former.attempts[0] = make_attempt(make_request())
    assert Connect(addresses=frozenset({b"a", b"b"})) in chooser.offer("a", moved_to="b")
    assert Leaving() not in sent(chooser.offer("b"), "up")
    former.attempts.clear()
    assert (chooser.routes, sent(chooser.offer("b"), "up")) == ("b", [Leaving()])


def test_an_untrusted_edge_is_ignored_and_logged_once_up_to_a_limit() -> None:
    chooser = Chooser("a", "bx")
    connect, note = chooser.first
    assert (connect.addresses, note.details["edge"]) == ({b"a", b"b"}, "x")
    assert not chooser.offer("x") + chooser.choice.handle(tick(1.5))[2:]

    choice, out = EdgeChoice("pi", {}, Peers(Connection(0.1, 1.0)), [], lambda _: False), []
    for number in range(120):
        choice.handle(Announced(addresses=(f"stranger-{number}",), at_s=1.0))
        out += choice.handle(tick(1.0))
    assert len(out) == 100


def test_further_routes_follow_the_offers_and_know_their_shared_links() -> None:
    chooser = Chooser("abc", preset=b"a", link_to={"a": "wifi", "b": "wifi", "c": "lte"}.get)
    a, b, c = (peer.connection for peer in chooser.peers.routes)
    assert [each.on_same_link for each in (a, b, c)] == [[b], [a], []]
    a.note_message(1.0)
    chooser.offer("a", models={})
    chooser.offer("b", stopping=True)
    chooser.offer("c", moved_to="z")
    assert chooser.routes == "a"
    chooser.offer("b")
    assert (chooser.routes, chooser.states[1]) == ("ab", "in use")


def test_the_route_map_has_what_is_known_about_each_edge() -> None:
    chooser = Chooser("abc")
    edge = replace(EDGE, speeds={"v1": HALF_SPEED}, time_factor=3.0, cores=4, backlog_s=0.5)
    for name in "abc":
        chooser.offer(name, edge, CLOUD)
    chooser.choice.handle(ConnectionChanged(source="up", change="closed", at_s=1.0, peer=b"b"))
    assert [astuple(report) for report in chooser.choice.list_reports(1.0)] == [
        ("a", "in use", 6.0, 4, 0.5, 1e6, True, 0),
        ("c", "ready", 6.0, 4, 0.5, 0.0, True, 0),
        ("b", "does not answer", 0.0, 0, 0.0, 0.0, False, 0),
    ]


def test_a_home_edge_that_loses_the_devices_models_is_left() -> None:
    chooser = Chooser("ab")
    for name, models in (("a", {"tiny": "v1"}), ("b", {"tiny": "v1"}), ("a", {})):
        chooser.offer(name, models=models)
    assert chooser.routes == "b"


def test_a_resting_device_asks_at_once_when_it_loses_its_edge() -> None:
    chooser = Chooser("a")
    chooser.offer("a")
    chooser.peers.up.heartbeat.rest_s = math.inf
    assert [[query.is_idle for query in chooser.ask(at_s)] for at_s in (1.5, 9.0)] == [[True], []]
    chooser.peers.up.mark_lost("silent")
    assert chooser.ask(10.0) + chooser.ask(10.1)


def test_a_sick_home_edge_is_left_only_for_a_healthy_one() -> None:
    chooser, sick = Chooser("abc"), replace(EDGE, is_sick=True)
    for name in "ab":
        chooser.offer(name, sick)
    assert chooser.routes == "a"

    chooser.offer("c")
    assert chooser.routes == "c"
    chooser.offer("a")
    assert chooser.routes == "c", "a change would cost the estimates of the link"
