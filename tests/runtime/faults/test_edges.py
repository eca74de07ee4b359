"""Simulation tests: a device chooses among edges, and changes its edge under load."""

from __future__ import annotations

import copy
import copyreg
import itertools

import msgspec
import pytest

from drlctl.runtime.core.events import Send
from drlctl.runtime.core.peers.edge_choice import MAX_EDGES, SILENT, UNTRUSTED
from drlctl.runtime.core.peers.heartbeat import compute_patience_s
from drlctl.runtime.core.routes import ROUTINGS
from drlctl.runtime.messages import DevicesQuery, EpisodeStarted, Failure, Result, StartEpisode
from tests.support.core.machines import FixedFallback, decision, received, sent
from tests.support.faults.edges import ALSO_A, AT, A, B, Edges
from tests.support.faults.injection import break_something
from tests.support.faults.network import DEVICE, EDGE, OTHER, Process
from tests.support.faults.seeds import seeds


@pytest.mark.slow
@pytest.mark.parametrize("how", ["move", "stop", "kill", "cut"])
def test_no_request_fails_when_the_edge_goes(how: str) -> None:
    """After a move or a stop, the old edge answers what it has.

    Its second address does not count as another edge.
    """
    for seed in seeds(4):
        network = Edges(seed, (A,), (B,)) if how == "move" else Edges(seed, (A, ALSO_A, B))
        network.load(is_pinned=how in ("move", "stop"))
        network.wait(0.5)
        match how:
            case "move":
                network.redirect(EDGE, B)
            case "cut":
                network.cut.add(frozenset({DEVICE, EDGE}))
            case _:
                getattr(network, how)(EDGE)

        assert network.wait()[B] == "in use"
        assert network.statuses() == {"ok": 40}, f"seed {seed}"
        assert network.results(EDGE) > 0 < network.results(OTHER)
        assert network.processes[DEVICE].machine.node.counters["edge_changes"] == 1
        assert network.processes[EDGE].alive == (how in ("move", "cut"))


@pytest.fixture(autouse=True)
def copyable_counters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the tests question a copy of a node. Both go on with numbers that are still unused."""
    count = itertools.count
    monkeypatch.setitem(copyreg.dispatch_table, count, lambda old: (count, (next(old),)))


def test_an_only_edge_is_rarely_asked_but_counts_the_device_and_loses_its_trust_at_once() -> None:
    network = Edges(0, (), (A,))
    network.announce(A)
    assert network.wait(1.5) == {A: "in use"}
    num_offers = network.num_offers
    network.wait(2.5)
    assert network.num_offers == num_offers
    edge = copy.deepcopy(network.processes[EDGE].machine)
    assert (
        sent(edge.handle(received(DevicesQuery(request_id=0), at_s=network.clock.now_s)), "down")[
            -1
        ].num_devices
        == 1
    )
    network.trusted.clear()
    assert network.wait(0.3) == {A: UNTRUSTED}


@pytest.mark.slow
def test_an_idle_device_counts_in_a_move_and_follows_it_at_once() -> None:
    """It knows the new edge only from the old one, which may be stopped afterwards."""
    network = Edges(0, (A,), (B,))

    def num_staying(name: str) -> int:
        edge = copy.deepcopy(network.processes[name].machine)
        return sent(
            edge.handle(received(DevicesQuery(request_id=0), at_s=network.clock.now_s)), "down"
        )[-1].num_devices

    network.wait(40)
    assert num_staying(EDGE) == 1
    network.redirect(EDGE, B)
    assert network.wait(5)[B] == "in use"
    assert (num_staying(EDGE), num_staying(OTHER)) == (0, 1)


@pytest.mark.slow
def test_the_first_request_after_a_pause_waits_for_only_one_silent_edge() -> None:
    """The offer of the second edge is as old as the pause.

    The deadline has time to notice one loss, not two.
    """
    network = Edges(0)
    network.wait(40)
    network.cut |= {frozenset({DEVICE, EDGE}), frozenset({DEVICE, OTHER})}
    network.deciding_s = None
    device = network.processes[DEVICE].machine
    device.decider.fallback = FixedFallback(
        lambda seen: decision((0, 3) if seen.nodes[1].reachable else (3, 3))
    )
    network.submit(
        1,
        None,
        1.9 * compute_patience_s(device.node.peers.up.heartbeat, device.node.peers.up.estimate),
    )
    network.wait(5)
    assert (
        network.statuses(),
        device.node.counters["decided_again"] + device.node.counters["overdue"],
    ) == ({"ok": 1}, 1)


def test_requests_of_a_former_edge_that_dies_are_decided_again() -> None:
    num_again = 0
    for seed in seeds(10):
        network = Edges(seed)
        network.load(is_pinned=False)
        network.wait(0.5)
        network.redirect(EDGE, B)
        while network.wait(0.01)[B] != "in use":
            continue
        network.kill(EDGE)
        network.wait()
        assert network.statuses() == {"ok": 40}
        num_again += network.processes[DEVICE].machine.node.counters["decided_again"]
    assert num_again


def test_an_untrusted_edge_gets_no_message() -> None:
    """Not if it is announced, named as the successor, or the last one left.

    Trust may come and go while the device runs.
    """
    network = Edges(0, (A,))
    network.announce(B)
    network.redirect(EDGE, B)
    assert network.wait() == {A: "in use", B: UNTRUSTED}
    network.kill(EDGE)
    assert network.wait() == {A: SILENT, B: UNTRUSTED}
    assert network.contacted == {A}
    network.trusted.add(B)
    assert network.wait()[B] == "in use"
    network.trusted.clear()
    network.wait(0.6)
    network.contacted.clear()
    network.load()
    assert network.wait()[B] == UNTRUSTED
    assert B not in network.contacted


def test_announcements_do_not_take_edges_away() -> None:
    network = Edges(0, (), (A, B))
    network.announce(A, B)
    before = network.wait()
    assert sorted(before.values()) == ["in use", "ready"]
    network.announce(*(f"tcp://stranger:{port}" for port in range(1000)))
    after = network.wait()
    assert len(after) == MAX_EDGES
    assert before.items() <= after.items()


@pytest.mark.parametrize(
    ("models", "state"),
    [({}, "does not have tiny"), ({"tiny": "old"}, "has another version of tiny")],
)
def test_an_edge_needs_the_models_of_the_device(models: dict[str, str], state: str) -> None:
    network = Edges(0, (), (A,))
    network.offered[EDGE] = models
    network.announce(A)
    network.load()
    assert network.wait() == {A: state}
    assert not network.results(EDGE)


def test_a_device_does_not_go_back_and_forth() -> None:
    """Neither when its first edge returns, nor when two edges name each other.

    A moved edge is better than none.
    """
    network = Edges(0)
    network.kill(EDGE)
    network.wait()
    network.start(EDGE)
    assert network.wait() == {A: "ready", B: "in use"}
    network.redirect(EDGE, B)
    network.wait()
    network.redirect(OTHER, A)
    assert network.wait() == {A: "moved", B: "in use"}
    network.kill(OTHER)
    assert network.wait() == {A: "in use", B: SILENT}
    assert network.processes[DEVICE].machine.node.counters["edge_changes"] == 2


@pytest.mark.long
def test_every_request_is_answered_once_whatever_fails() -> None:
    """Random faults during a move. Afterwards the device uses an edge."""
    for seed in seeds(30):
        network = Edges(
            seed, (A, ALSO_A, B), routing=ROUTINGS[seed % len(ROUTINGS)] if seed % 4 else "home"
        )
        clock, rng = network.clock, network.rng
        network.load(is_pinned=rng.random() < 0.5)
        clock.at(clock.now_s + rng.random(), network.redirect, EDGE, B)
        for _ in range(5):
            clock.at(clock.now_s + rng.random(), break_something, network)

        assert "in use" in network.wait(3.6).values(), f"seed {seed}"
        assert all(
            len(network.outcomes[number]) == 1
            for number, (_, _, device) in network.sent.items()
            if device.alive
        ), f"seed {seed}"


@pytest.mark.slow
@pytest.mark.parametrize("gone", [EDGE, OTHER])
@pytest.mark.parametrize("how", ["stop", "kill", "cut"])
def test_no_request_fails_when_one_of_two_routes_goes(how: str, gone: str) -> None:
    """The first edge has two addresses, and is one route."""
    for seed in seeds(2):
        network = Edges(seed, (A, ALSO_A, B), routing="round-robin")
        assert network.wait(0.6) == {A: "in use", ALSO_A: "ready", B: "in use"}
        network.load(is_pinned=how == "stop")
        network.wait(0.7)
        if how == "cut":
            network.cut.add(frozenset({DEVICE, gone}))
        else:
            getattr(network, how)(gone)

        states = network.wait(4)
        assert [AT[address] for address, state in states.items() if state == "in use"] == [
            OTHER if gone == EDGE else EDGE
        ]
        assert network.statuses() == {"ok": 40}, f"seed {seed}"
        assert network.results(EDGE) > 0 < network.results(OTHER)
        assert network.processes[gone].alive == (how == "cut")


def test_an_edge_that_joins_gets_requests_until_it_is_no_longer_trusted() -> None:
    network = Edges(0, (A,), (B,), routing="round-robin")
    network.announce(B)
    network.wait(1)
    network.load()
    network.wait()
    assert (network.results(EDGE), network.results(OTHER)) == (20, 20)
    network.trusted.clear()
    network.wait(0.6)
    network.contacted.clear()
    network.submit(99, decision((0, 3)), 2.0)
    network.submit(100, decision((0, 3)), 2.0)
    assert network.wait()[B] == UNTRUSTED
    assert (network.contacted, network.statuses()) == ({A}, {"ok": 42})


def test_a_decision_may_name_its_route() -> None:
    """Both edges are called `edge`, so their routes are called by their addresses."""
    network = Edges(0, routing="round-robin")
    network.wait(1)
    for request_id, name in enumerate([B] * 4 + ["nowhere"]):
        network.submit(request_id, msgspec.structs.replace(decision((0, 3)), route=name), 2.0)

    network.wait()
    ended = [network.outcomes[request_id][0][1] for request_id in range(5)]
    assert [(outcome.status, outcome.route) for outcome in ended] == [("ok", B)] * 4 + [
        ("peer_lost", "")
    ]
    assert "no route 'nowhere'" in ended[4].message
    assert (network.results(EDGE), network.results(OTHER)) == (0, 4)


def test_an_episode_starts_although_the_home_edge_has_just_gone() -> None:
    network = Edges(0, routing="price")
    network.wait(1)
    network.cut.add(frozenset({DEVICE, EDGE}))
    responses = []
    send = network.send
    network.send = lambda sender, one: (
        responses.append(one.message) if one.peer == b"evaluation" else send(sender, one)
    )
    network.processes[DEVICE].receive("down", b"evaluation", StartEpisode(seed=7, starts_in_s=0.1))
    network.wait(4)
    assert responses == [EpisodeStarted(seed=7)]


@pytest.mark.parametrize("status", ["overload", "internal"])
def test_another_edge_answers_what_one_has_refused_or_failed(status: str) -> None:
    class OneFails(Edges):
        def send(self, sender: Process, send: Send) -> None:
            if sender.name == EDGE and isinstance(result := send.message, Result):
                failure = Failure(
                    request_id=result.request_id,
                    client=result.client,
                    attempt=result.attempt,
                    status=status,
                    message="",
                )
                send = Send(target=send.target, peer=send.peer, message=failure)
            super().send(sender, send)

    network = OneFails(0, routing="round-robin")
    network.client_decides = False
    device = network.processes[DEVICE].machine
    device.decider.fallback = FixedFallback(lambda _: decision((0, 3)))
    # Else the device itself is the fastest backup.
    device.node.scheduler.capacities.find_first().slowdown.assume(10.0)
    for request_id in range(30):
        network.submit(request_id, None, 2.0)
        network.wait(0.5)
    assert network.statuses() == {"ok": 30}
    outcomes = [outcome for responses in network.outcomes.values() for _, outcome in responses]
    assert {
        one.decision.cuts
        for one in outcomes
        if one.first_decision and one.first_decision.cuts[1] == 3
    } == {(0, 3)}
