"""Tests of the choice of segments in memory."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from tests.runtime.distribution_helpers import GRAPH_BYTES, WEIGHTS_BYTES, loadable_manifest, segment

ALL = [segment(start, stop, exit, variant) for variant in ("fp32", "int8") for start, stop, exit in ((0, 1, None), (1, 3, 1), (0, 3, 1))]


def make(max_bytes: int | None) -> ModelMemory:
    return ModelMemory([loadable_manifest()], max_bytes)


def test_a_variants_weights_count_once_and_go_with_its_last_piece() -> None:
    """Segments of a variant share its weights, which leave memory with the last segment."""
    model_memory = make(None)
    assert model_memory.admit([segment(0, 1), segment(1, 3, 1)], ()) == []
    assert model_memory.num_bytes == 2 * GRAPH_BYTES + WEIGHTS_BYTES
    model_memory.remove(segment(0, 1))
    assert model_memory.num_bytes == GRAPH_BYTES + WEIGHTS_BYTES
    model_memory.remove(segment(1, 3, 1))
    assert model_memory.num_bytes == 0


def test_the_least_recently_used_make_room() -> None:
    """The segments whose last use is longest ago are evicted, as few as necessary."""
    model_memory = make(3 * GRAPH_BYTES + WEIGHTS_BYTES)
    for one in (segment(0, 1), segment(1, 3, 1), segment(0, 3, 1)):
        assert model_memory.admit([one], ()) == []
    model_memory.use([segment(0, 1)])
    assert model_memory.admit([segment(0, 2)], ()) == [segment(1, 3, 1)]


def test_what_is_in_use_is_never_evicted() -> None:
    """Segments in use are never evicted."""
    model_memory = make(GRAPH_BYTES + WEIGHTS_BYTES)
    assert model_memory.admit([segment(0, 1)], ()) == []
    assert model_memory.admit([segment(1, 3, 1)], {segment(0, 1)}) is None
    assert list(model_memory) == [segment(0, 1)]
    assert model_memory.admit([segment(1, 3, 1)], ()) == [segment(0, 1)]


@pytest.mark.slow
@settings(max_examples=100)
@given(
    options=st.lists(
        st.tuples(st.sets(st.sampled_from(ALL), min_size=1, max_size=3), st.sets(st.sampled_from(ALL), max_size=2)), max_size=12
    ),
    graphs=st.integers(1, 6),
    weights=st.integers(1, 2),
)
def test_any_requests_stay_within_the_budget(options: list[tuple[set[Segment], set[Segment]]], graphs: int, weights: int) -> None:
    """After any requests, the memory is within its limit, and segments in use are still loaded."""
    budget = graphs * GRAPH_BYTES + weights * WEIGHTS_BYTES
    model_memory = make(budget)
    for wished, in_use in options:
        before = set(model_memory)
        evicted = model_memory.admit(sorted(wished, key=str), in_use)
        assert model_memory.num_bytes <= budget
        assert model_memory.num_bytes == make(None).needed_bytes(model_memory)
        if evicted is None:
            assert set(model_memory) == before
            assert make(None).needed_bytes(wished | (before & in_use)) > budget
        else:
            assert set(model_memory) == (before | wished) - set(evicted)
            assert before & in_use <= set(model_memory)


@pytest.mark.parametrize("max_bytes", [None, 10_000])
def test_with_room_for_all_nothing_goes(max_bytes: int | None) -> None:
    """With enough memory, nothing is evicted."""
    model_memory = make(max_bytes)
    assert model_memory.admit(ALL, ()) == []
    assert set(model_memory) == set(ALL)
