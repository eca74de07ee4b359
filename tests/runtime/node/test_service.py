"""Tests of an edge that takes over the cache of another."""

from __future__ import annotations

import random

import msgspec
import numpy as np
import pytest

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.inference.cache import CacheConfig, make_question
from drlctl.runtime.inference.cache.fingerprint import Fingerprint
from drlctl.runtime.inference.cache.pages import read_page, write_page
from drlctl.runtime.inference.cache.results import StoredAnswer
from drlctl.runtime.messages import TakenOver, TakeOver
from drlctl.runtime.protocol.events import CopyEnded
from drlctl.runtime.protocol.identity import HostedModels
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.reuse.result_cache import RequestCache
from tests.runtime.faults.messages import mutated
from tests.runtime.protocol_helpers import LOGITS, decision, make_identity, received, sent, server_of, tiny_manifest

QUESTION = make_question(tiny_manifest(), decision((0, 3)), tenant="")


def answer(number: int, **changes: object) -> StoredAnswer:
    key = Fingerprint(digest=bytes([number]) * 32, sketch=bytes(32))
    return msgspec.structs.replace(
        StoredAnswer(number=number, question=QUESTION, key=key, tensors=(LOGITS, np.array(1)), left_s=9.0), **changes
    )


def cache() -> RequestCache:
    return RequestCache(CacheConfig(ttl_s=60.0, max_distance=4), HostedModels([tiny_manifest()]))


def test_a_move_does_not_extend_the_life_of_an_answer() -> None:
    target = cache()
    for one in read_page(write_page([answer(1, left_s=1e6), answer(2, left_s=5.0)])[0].tobytes()):
        assert target.adopt(one, 100.0)
    assert [[one.left_s for one in target.list_since(0, at_s)] for at_s in (104.0, 105.0, 160.0)] == [[56.0, 1.0], [55.0], []]


@pytest.mark.parametrize(
    "changes",
    [
        {"question": msgspec.structs.replace(QUESTION, version="old")},
        {"tensors": (LOGITS * np.nan, np.array(1))},
        {"tensors": (LOGITS[:, :2], np.array(1))},
        {"tensors": (LOGITS, np.array(0))},
        {"tensors": (LOGITS, LOGITS)},
        {"tensors": ()},
    ],
)
def test_wrong_answers_are_not_stored(changes: dict[str, object]) -> None:
    assert not cache().adopt(answer(1, **changes), 0.0)


@pytest.mark.slow
def test_a_damaged_page_causes_one_kind_of_error() -> None:
    page, rng, target, num_refused = write_page([answer(1), answer(2)])[0].tobytes(), random.Random(0), cache(), 0
    for _ in range(3000):
        try:
            answers = read_page(mutated([page], rng)[0])
        except MalformedMessage:
            num_refused += 1
            continue
        for one in answers:
            target.adopt(one, 0.0)
    assert num_refused > 100


@pytest.mark.parametrize(("error", "phase"), [("", "done"), ("no memory", "failed")])
def test_an_edge_copies_one_cache_at_a_time(error: str, phase: str) -> None:
    edge = server_of(make_identity("edge"), HostedModels([tiny_manifest()]), None, Downstream(), cache=CacheConfig(), trusts=bool)

    def report(request_id: int = 1) -> TakenOver:
        return sent(edge.handle(received(TakeOver(request_id=request_id, source="tcp://a:1"), at_s=1.0)), "down")[0]

    assert (report().phase, report(2).phase) == ("copying", "failed")
    edge.handle(CopyEnded(at_s=1.0, error=error))
    assert (report().phase, report().error) == (phase, error)
