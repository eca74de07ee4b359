"""Tests of the result cache."""

from __future__ import annotations

import tracemalloc

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.cache import CacheConfig, Fingerprint, Question, ResultCache
from drlctl.runtime.inference.cache.results import Hit, count_entry_bytes

ASKED = Question(tenant="a", model="m", version="1", variant="fp32", exit=0)
OTHERS = [
    msgspec.structs.replace(ASKED, **{name: value})
    for name, value in [
        ("tenant", "b"),
        ("model", "n"),
        ("version", "2"),
        ("variant", "int8"),
        ("exit", 1),
        ("stage", 1),
    ]
]


def key(number: int, sketch: int | None = None) -> Fingerprint:
    return Fingerprint(
        digest=number.to_bytes(32, "big"),
        sketch=None if sketch is None else sketch.to_bytes(8, "big"),
    )


def answer(value: float) -> list[np.ndarray]:
    return [np.array([[value]], dtype=np.float32)]


def value_of(hit: Hit | None) -> float | None:
    return None if hit is None else float(hit.tensors[0][0, 0])


@pytest.mark.parametrize("other", OTHERS, ids=lambda question: str(question))
def test_every_part_of_the_key_matters(other: Question) -> None:
    """An entry is found only with the same tenant, model, version, variant, exit and cut."""
    cache = ResultCache(CacheConfig(max_distance=64))
    cache.store(ASKED, key(1, 5), answer(1.0), 0.0)
    assert cache.lookup(other, key(1, 5), 0.0) is None
    assert value_of(cache.lookup(ASKED, key(1, 5), 0.0)) == 1.0


def test_equal_inputs_come_first_then_the_nearest() -> None:
    """An equal input is preferred, then the nearest similar one within the distance bound."""
    cache = ResultCache(CacheConfig(max_distance=2))
    for number, sketch in ((1, 0b011), (2, 0b100), (3, 0xFF00)):
        cache.store(ASKED, key(number, sketch), answer(number), 0.0)
    exact, nearest = cache.lookup(ASKED, key(3, 0b011), 0.0), cache.lookup(ASKED, key(4, 0), 0.0)
    assert exact is not None
    assert (exact.kind, value_of(exact)) == ("exact", 3.0)
    assert nearest is not None
    assert (nearest.kind, value_of(nearest)) == ("similar", 2.0)
    assert cache.lookup(ASKED, key(4, 0b1111000), 0.0) is None


def test_equal_inputs_only_without_a_bound() -> None:
    """Similar inputs are found only with a distance bound and a sketch."""
    exact_only, similar = ResultCache(CacheConfig()), ResultCache(CacheConfig(max_distance=64))
    for cache in (exact_only, similar):
        cache.store(ASKED, key(1, 5), answer(1.0), 0.0)
    assert exact_only.lookup(ASKED, key(2, 5), 0.0) is None
    assert similar.lookup(ASKED, key(2), 0.0) is None


def test_counters_by_hand() -> None:
    """Every look-up, refusal and eviction is counted once, by its reason."""
    room = count_entry_bytes(ASKED, key(1, 1), answer(0.0))
    cache = ResultCache(CacheConfig(max_bytes=2 * room, ttl_s=10.0, max_distance=1))
    cache.store(ASKED, key(1, 0), answer(1.0), 0.0)
    cache.store(ASKED, key(1, 0), answer(1.5), 1.0)
    cache.store(ASKED, key(2, 0xFF), answer(2.0), 2.0)
    cache.store(ASKED, key(3, 0xFFFF), answer(3.0), 3.0)
    assert not cache.store(ASKED, key(4, 7), [np.zeros(2 * room, dtype=np.uint8)], 3.0)
    assert value_of(cache.lookup(ASKED, key(2, 0xFF), 3.0)) == 2.0
    assert value_of(cache.lookup(ASKED, key(9, 0xFE), 3.0)) == 2.0
    assert cache.lookup(ASKED, key(1, 0), 3.0) is None
    assert cache.lookup(ASKED, key(2, 0xFF), 12.0) is None
    cache.clear()
    assert cache.counters == {
        "hits_exact": 1,
        "hits_similar": 1,
        "misses": 2,
        "stored": 4,
        "refused": 1,
        "evicted_expired": 1,
        "evicted_budget": 1,
        "evicted_replaced": 1,
        "evicted_invalidated": 1,
    }
    assert (len(cache._by_use), cache.num_bytes) == (0, 0)


def test_an_entry_expires_after_its_own_lifetime() -> None:
    """Neither use nor a time that goes back changes a lifetime."""
    cache = ResultCache(CacheConfig(ttl_s=10.0))
    for number, at_s in ((1, 1.0), (2, 0.0), (3, 2.0)):
        cache.store(ASKED, key(number), answer(number), at_s)

    assert [value_of(cache.lookup(ASKED, key(number), 10.5)) for number in (1, 2, 3)] == [
        1.0,
        2.0,
        3.0,
    ]
    assert [value_of(cache.lookup(ASKED, key(number), 11.0)) for number in (1, 2, 3)] == [
        None,
        None,
        3.0,
    ]


def test_a_cleared_cache_knows_nothing() -> None:
    """A cleared cache finds nothing."""
    cache = ResultCache(CacheConfig(max_distance=64))
    for question in (ASKED, *OTHERS):
        cache.store(question, key(1, 5), answer(1.0), 0.0)
    cache.clear()
    assert [
        cache.lookup(question, key(number, 5), 0.0)
        for question in (ASKED, *OTHERS)
        for number in (1, 2)
    ] == [None] * 14
    assert (len(cache._by_use), cache.num_bytes) == (0, 0)


def test_answers_are_copies_that_cannot_be_written() -> None:
    """Changes to the stored or returned arrays do not change the cache."""
    cache = ResultCache(CacheConfig())
    mine = answer(1.0)
    cache.store(ASKED, key(1), mine, 0.0)
    mine[0][0, 0] = 9.0
    hit = cache.lookup(ASKED, key(1), 0.0)
    assert hit is not None
    assert value_of(hit) == 1.0
    with pytest.raises(ValueError, match="read-only"):
        hit.tensors[0][0, 0] = 5.0


@pytest.mark.parametrize(
    ("count", "distinct"), [(1, False), (17, False), (600, False), (300, True)]
)
def test_memory_really_used_stays_below_what_is_counted(count: int, *, distinct: bool) -> None:
    """The cache uses at most the memory that it counts."""
    tracemalloc.start()
    try:
        cache = ResultCache(CacheConfig(max_distance=3))
        before = tracemalloc.get_traced_memory()[0]
        for number in range(count):
            question = msgspec.structs.replace(ASKED, tenant=f"tenant-{number if distinct else 0}")
            cache.store(question, key(number, number), [np.zeros((1, 10), dtype=np.float32)], 0.0)
        used_bytes = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert 0.3 * cache.num_bytes < used_bytes <= cache.num_bytes


@pytest.mark.parametrize(
    "wrong", [{"max_bytes": -1}, {"ttl_s": 0.0}, {"ttl_s": float("nan")}, {"max_distance": -1}]
)
def test_impossible_configurations_are_refused(wrong: dict[str, float]) -> None:
    """Invalid configurations are refused."""
    with pytest.raises(ValueError, match=f"Expected .*{next(iter(wrong))}"):
        msgspec.convert(wrong, CacheConfig)
    with pytest.raises(InvalidConfig, match="must be"):
        CacheConfig(**wrong)  # type: ignore[arg-type]


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["lookup", "store"]),
        st.integers(0, 6),
        st.integers(0, 2),
        st.integers(0, 255),
        st.floats(0.0, 2.0),
    ),
    max_size=60,
)


@given(STEPS, st.integers(0, 6), st.integers(0, 20_000))
def test_it_behaves_as_its_model(
    steps: list[tuple[str, int, int, int, float]], bound: int, max_bytes: int
) -> None:
    """After any operations, the cache returns the same results as a simple list."""
    config = CacheConfig(max_bytes=max_bytes, ttl_s=5.0, max_distance=bound)
    assert _play(steps, config) == _play(steps, config)


def _play(steps: list[tuple[str, int, int, int, float]], config: CacheConfig) -> list[float | None]:
    cache, seen = ResultCache(config), []
    # Least recently used first; value, stored at.
    model: list[tuple[Question, Fingerprint, float, float]] = []
    questions = (ASKED, OTHERS[0], OTHERS[4])
    at_s = 0.0
    for number, (name, digest, query, sketch, later_s) in enumerate(steps):
        at_s += later_s
        question, print_ = questions[query], key(digest, sketch)
        model = [row for row in model if row[3] + config.ttl_s > at_s]
        if name == "store":
            model = [row for row in model if (row[0], row[1].digest) != (question, print_.digest)]
            if cache.store(question, print_, answer(number), at_s):
                model.append((question, print_, number, at_s))
            while (
                sum(count_entry_bytes(row[0], row[1], answer(0)) for row in model)
                > config.max_bytes
            ):
                model.pop(0)
        else:
            hit = cache.lookup(question, print_, at_s)
            seen.append(value_of(hit))
            _check(
                hit, [row for row in model if row[0] == question], print_, config.max_distance or 0
            )
            used = [row for row in model if row[2] == value_of(hit)]
            model = [row for row in model if row not in used] + used

        assert len(cache._by_use) == len(model)
        assert (
            cache.num_bytes
            == sum(count_entry_bytes(row[0], row[1], answer(0)) for row in model)
            <= config.max_bytes
        )
    return seen


def _check(
    hit: Hit | None,
    rows: list[tuple[Question, Fingerprint, float, float]],
    query: Fingerprint,
    bound: int,
) -> None:
    distances = {row[2]: _distance(row[1], query) for row in rows}
    exact = [row[2] for row in rows if row[1].digest == query.digest]
    least = min(distances.values(), default=999)
    if exact:
        assert hit is not None
        assert (hit.kind, value_of(hit)) == ("exact", exact[0])
    elif least <= bound:
        assert hit is not None
        assert (hit.kind, distances[value_of(hit) or 0.0]) == ("similar", least)
    else:
        assert hit is None


def _distance(left: Fingerprint, right: Fingerprint) -> int:
    assert left.sketch is not None
    assert right.sketch is not None
    return (int.from_bytes(left.sketch, "big") ^ int.from_bytes(right.sketch, "big")).bit_count()
