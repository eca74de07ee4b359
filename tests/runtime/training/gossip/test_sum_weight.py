"""Gossip conserves the weighted mean and leads to consensus."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.training.gossip.sum_weight import (
    GossipState,
    can_send,
    compute_consensus,
    compute_consensus_distance,
    pick_random_peer,
    pick_ring_peer,
    receive,
    send_half,
    start_gossip,
)

NUM_NODES = 4
EVENTS = st.lists(
    st.tuples(st.integers(0, NUM_NODES - 1), st.integers(0, 2**16), st.booleans()), max_size=40
)


def starting_nodes(seed: int = 0) -> list[GossipState]:
    """Nodes with different vectors."""
    rng = np.random.default_rng(seed)
    return [
        start_gossip(rng.normal(size=3).astype(np.float32), NUM_NODES) for _ in range(NUM_NODES)
    ]


def test_one_exchange_by_hand() -> None:
    """With both weights 1/2, the receiver ends at (1/2 0 + 1/4 6) / (3/4) = 2 with weight 3/4."""
    sender, receiver = (GossipState(weight=0.5, vector=np.float32([value])) for value in (6.0, 0.0))
    kept, message = send_half(sender)
    mixed = receive(receiver, message)
    assert (kept.weight, float(kept.vector[0])) == (0.25, 6.0)
    assert (mixed.weight, float(mixed.vector[0])) == (0.75, pytest.approx(2.0))


@pytest.mark.slow
@settings(max_examples=60)
@given(EVENTS, st.integers(0, 100))
def test_mass_is_conserved_and_distance_never_grows(
    events: list[tuple[int, int, bool]], seed: int
) -> None:
    """For any order of messages, including those in transit."""
    nodes, under_way = starting_nodes(seed), list[tuple[int, GossipState]]()
    before, distance = compute_consensus(nodes), compute_consensus_distance(nodes)
    for node, pick, sends in events:
        if sends or not under_way:
            nodes[node], message = send_half(nodes[node])
            under_way.append(
                (pick_random_peer(node, NUM_NODES, np.random.default_rng(pick)), message)
            )
        else:
            target, message = under_way.pop(pick % len(under_way))
            nodes[target] = receive(nodes[target], message)

        everything = nodes + [message for _, message in under_way]
        assert sum(state.weight for state in everything) == pytest.approx(1.0, abs=1e-12)
        np.testing.assert_allclose(compute_consensus(everything), before, atol=1e-5)
        assert compute_consensus_distance(everything) <= distance + 1e-5
        distance = compute_consensus_distance(everything)


@pytest.mark.parametrize("topology", ["ring", "random"])
def test_nodes_agree_in_the_end(topology: str) -> None:
    """After fifty rounds, the distance is a thousandth of the initial one, and all nodes are at the
    mean.
    """
    nodes, rng = starting_nodes(), np.random.default_rng(1)
    mean, distance = (
        np.mean([node.vector for node in nodes], axis=0),
        compute_consensus_distance(nodes),
    )
    for _ in range(50):
        for node in range(NUM_NODES):
            peer = (
                pick_ring_peer(node, NUM_NODES)
                if topology == "ring"
                else pick_random_peer(node, NUM_NODES, rng)
            )
            nodes[node], message = send_half(nodes[node])
            nodes[peer] = receive(nodes[peer], message)

    assert compute_consensus_distance(nodes) < distance / 1000
    for node in nodes:
        np.testing.assert_allclose(node.vector, mean, atol=1e-2)


def test_a_message_taken_back_changes_nothing() -> None:
    """The sender averages an undelivered message back in."""
    state = GossipState(weight=0.25, vector=np.float32([1.5, -2.0]))
    kept, message = send_half(state)
    again = receive(kept, message)
    assert again.weight == state.weight
    np.testing.assert_array_equal(again.vector, state.vector)


def test_peers_are_others_and_all_of_them() -> None:
    """A node never selects itself, and the ring is closed."""
    rng = np.random.default_rng(0)
    assert {pick_random_peer(1, 4, rng) for _ in range(200)} == {0, 2, 3}
    assert [pick_ring_peer(node, 3) for node in range(3)] == [1, 2, 0]


def test_bad_messages_never_mix() -> None:
    """NaN, another length, or an invalid weight."""
    state = start_gossip(np.zeros(2, np.float32), 2)
    for vector in (np.float32([np.nan, 0]), np.float32([1, 2, 3])):
        with pytest.raises(InvalidTensor, match="gossip message is"):
            receive(state, GossipState(weight=0.5, vector=vector))
    for weight in (0.0, -1.0, float("nan"), float("inf")):
        with pytest.raises(InvalidInput, match="gossip weight"):
            GossipState(weight=weight, vector=state.vector)


def test_a_node_that_gave_almost_all_away_stops_sending() -> None:
    state = start_gossip(np.zeros(1, np.float32), 2)
    for _ in range(100):
        if can_send(state):
            state, _ = send_half(state)
    assert 2.0**-66 < state.weight < 2.0**-63
