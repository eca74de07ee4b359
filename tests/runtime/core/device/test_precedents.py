"""Tests of the decisions that a calm device repeats."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.device.precedents import KEEP_S, MIN_STREAK
from drlctl.runtime.core.policy import DEFAULT_LIMITS
from drlctl.runtime.messages import NodeTelemetry, Outcome, Pong, Result, Span
from tests.support.core.devices import EARLY, ON_DEVICE, ON_EDGE, FixedPolicy
from tests.support.core.machines import (
    LOGITS,
    computed,
    hear_from_upstream,
    make_device,
    open_manifest,
    received,
    sent,
    submit,
    tick,
)

JOB_S, GAP_S = 0.031, 0.05


class Site:
    """A device that computes its requests itself, and whose policy has decided a streak of them."""

    def __init__(self, *, is_stateless: bool = True, **options: Any) -> None:
        self.policy = FixedPolicy("a", ON_DEVICE, is_stateless=is_stateless)
        self.device = make_device(
            controller=True, policy=self.policy, upstream=False, max_in_flight=8, **options
        )
        self.at_s = 1.0
        self.number = 0
        assert all(self.is_decided_anew() for _ in range(MIN_STREAK))

    def send(self, **fields: Any) -> bool:
        """Begin a request, and return whether the policy has seen it."""
        self.policy.seen = None
        self.number += 1
        self.device.handle(submit(self.number, self.at_s, **fields))
        return self.policy.seen is not None

    def is_decided_anew(self, took_s: float = JOB_S, **fields: Any) -> bool:
        is_seen = self.send(**fields)
        done = computed(self.number, self.at_s, self.at_s + took_s, [LOGITS])
        (self.outcome,) = sent(self.device.handle(done), "down")
        assert isinstance(self.outcome, Outcome)
        self.at_s += max(took_s, GAP_S)
        return is_seen


def test_after_a_streak_the_policy_decides_once_a_second() -> None:
    site = Site()
    num_decided = sum(site.is_decided_anew() for _ in range(round(3.5 * KEEP_S / GAP_S)))
    assert num_decided == 3
    assert (site.outcome.decision, site.outcome.decided_by) == (ON_DEVICE, "policy")


def test_a_follower_is_reported_with_its_own_arrival() -> None:
    site = Site()
    assert not site.is_decided_anew(waited_s=0.01)
    (report,) = sent(site.device.handle(tick(site.at_s)), "controller")
    *_, precedent, follower = (origin.observation for origin in report.origins)
    assert follower.request_id == report.ended[-1].request_id != precedent.request_id
    assert follower.at_s - precedent.at_s == pytest.approx(GAP_S)
    assert (follower.waited_s, follower.deadline_s) == pytest.approx((0.01, 0.99))
    assert follower.trends.num_requests == MIN_STREAK + 1


@pytest.mark.parametrize(
    "fields", [{"deadline_s": 2.0}, {"max_similarity": 0.0}, {"exact": True}, {"waited_s": 0.9}]
)
def test_a_request_with_other_demands_is_decided(fields: dict[str, Any]) -> None:
    assert Site().is_decided_anew(**fields)


def test_a_slow_response_ends_the_precedent_until_the_next_streak() -> None:
    site = Site()
    assert not site.is_decided_anew(took_s=0.3)
    assert all(site.is_decided_anew() for _ in range(MIN_STREAK))
    assert not site.is_decided_anew()


def test_another_decision_begins_a_new_streak() -> None:
    site = Site()
    site.at_s += KEEP_S
    site.policy.decision = EARLY
    assert site.is_decided_anew()
    site.policy.decision = ON_DEVICE
    assert all(site.is_decided_anew() for _ in range(MIN_STREAK))


def test_a_lossy_decision_is_not_repeated_even_if_its_responses_were_exact() -> None:
    """The owner may forbid early exits at any time, and only the policy's step checks that."""
    site = Site(manifest=open_manifest())
    site.at_s += KEEP_S
    site.policy.decision = replace(ON_DEVICE, early_exit=True)
    assert all(site.is_decided_anew() for _ in range(MIN_STREAK + 1))
    assert (site.outcome.decision.early_exit, site.outcome.losses) == (True, "")


def test_a_request_that_would_queue_is_decided() -> None:
    site = Site()
    site.device.node.scheduler.capacities.find_first().max_batch = 8  # each gets a credit
    assert [site.send() for _ in range(4)] == [False, False, True, True]


def test_a_returning_server_ends_the_precedent() -> None:
    site = Site()
    other = make_device()
    site.device.node.peers.reset(other.node.peers.up)
    hear_from_upstream(site.device, site.at_s)
    assert site.is_decided_anew()


def test_an_overdue_offload_ends_the_following() -> None:
    policy = FixedPolicy("a", ON_EDGE, is_stateless=True)
    device = make_device(policy=policy)
    idle = Pong(sequence=0, nodes=(NodeTelemetry(tier="edge"),))
    device.handle(received(idle, at_s=1.0, source="up"))
    for number in range(MIN_STREAK):
        at_s = 1.0 + number * GAP_S
        (work,) = sent(device.handle(submit(number, at_s)), "up")
        result = Result(request_id=number, client=work.client, exit=1, spans=(Span(),))
        device.handle(received(result, [LOGITS], at_s=at_s + JOB_S, source="up"))

    policy.seen = None
    assert len(sent(device.handle(submit(100, at_s + GAP_S)), "up")) == 1
    assert policy.seen is None
    device.handle(submit(101, at_s + GAP_S + 0.3))
    assert policy.seen is not None


def test_an_agent_with_a_memory_sees_every_request() -> None:
    assert Site(is_stateless=False).is_decided_anew()


def test_a_device_that_may_degrade_decides_every_request() -> None:
    limits = replace(DEFAULT_LIMITS, allowance=Allowance(degrades=True))
    assert Site(limits=limits).is_decided_anew()
