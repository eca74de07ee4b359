"""Tests of tenants' configuration and rate limits."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.tenancy import (
    DEFAULT_TENANT,
    Quota,
    Refusal,
    TenancyConfig,
    TenantConfig,
    TokenBucket,
)


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": ""},
        {"name": "x" * 129},
        {"name": "a", "weight": 0.0},
        {"name": "a", "weight": math.inf},
        {"name": "a", "weight": math.nan},
        {"name": "a", "rate_s_per_s": 0.5},
        {"name": "a", "burst_s": 0.5},
        {"name": "a", "rate_requests_per_s": 1.0},
        {"name": "a", "rate_requests_per_s": 1.0, "burst_requests": 0.5},
        {"name": "a", "rate_s_per_s": -1.0, "burst_s": 1.0},
        {"name": "a", "deadline_s": 0.0},
        {"name": "a", "max_waiting": 0},
        {"name": "a", "wieght": 2.0},
    ],
)
def test_impossible_tenants_are_refused(wrong: dict[str, Any]) -> None:
    """Invalid fields of a tenant are refused."""
    with pytest.raises(InvalidConfig):
        decode_config(wrong, TenantConfig, "test")


@pytest.mark.parametrize("names", [(), ("a", "a")])
def test_tenants_are_some_and_differ(names: tuple[str, ...]) -> None:
    """A node needs at least one tenant, and names must be unique."""
    with pytest.raises(InvalidConfig, match="different names for all"):
        TenancyConfig(tenants=tuple(TenantConfig(name=name) for name in names))


@pytest.mark.parametrize("credit_s", [-0.1, math.inf, math.nan])
def test_credit_is_bounded(credit_s: float) -> None:
    """A credit that is negative or too large is refused."""
    with pytest.raises(InvalidConfig, match="credit_s"):
        decode_config({"credit_s": credit_s}, TenancyConfig, "test")


def test_default_is_one_tenant_with_all_the_room() -> None:
    """By default, there is one tenant, which can use the whole queue."""
    assert TenancyConfig().compute_bounds(256) == {DEFAULT_TENANT: 256}


def test_room_follows_weights_unless_it_is_given() -> None:
    """Places in the queue are divided by weight, with at least one for each tenant, unless a tenant
    sets its own.
    """
    tenants = (
        TenantConfig(name="a", weight=3),
        TenantConfig(name="b"),
        TenantConfig(name="c", max_waiting=7),
        TenantConfig(name="d", weight=1e-6),
    )
    assert TenancyConfig(tenants=tenants).compute_bounds(10) == {"a": 5, "b": 1, "c": 7, "d": 1}


def test_bucket_by_hand() -> None:
    """A token bucket with rate 2 and burst 3 returns hand-computed waiting times."""
    bucket = TokenBucket(2.0, 3.0)
    assert bucket.wait_s(3.0, 10.0) == 0.0
    bucket.take(3.0, 10.0)
    assert bucket.wait_s(1.0, 10.0) == 0.5
    bucket.take(1.0, 10.5)
    assert bucket.wait_s(2.0, 10.5) == 1.0
    assert bucket.wait_s(2.0, 11.5) == 0.0
    assert bucket.wait_s(4.0, 99.0) == math.inf


@given(
    st.floats(0.1, 10),
    st.floats(1, 10),
    st.lists(st.tuples(st.floats(0, 2), st.floats(0.01, 12)), max_size=60),
)
def test_bucket_never_passes_more_than_burst_and_rate(
    rate: float, burst: float, offers: list[tuple[float, float]]
) -> None:
    """In any interval, at most burst + rate * duration passes."""
    bucket = TokenBucket(rate, burst)
    at_s, taken = 0.0, []
    for gap_s, amount in offers:
        at_s += gap_s
        wait_s = bucket.wait_s(amount, at_s)
        assert (wait_s == math.inf) == (amount > burst)
        if wait_s == 0.0:
            bucket.take(amount, at_s)
            taken.append((at_s, amount))
        elif wait_s < math.inf:
            assert bucket.wait_s(amount, at_s + wait_s * (1 + 1e-9)) == 0.0

    for first, (start_s, _) in enumerate(taken):
        passed = 0.0
        for end_s, amount in taken[first:]:
            passed += amount
            assert passed <= burst + rate * (end_s - start_s) + 1e-6


def test_quota_asks_both_buckets() -> None:
    """The limits on requests and on compute time both apply."""
    quota = Quota(
        TenantConfig(
            name="a", rate_s_per_s=0.5, burst_s=1.0, rate_requests_per_s=1.0, burst_requests=1.0
        )
    )
    quota.take(1.0, 0.0)
    assert quota.wait_s(0.1, 0.0) == 1.0
    assert quota.wait_s(1.0, 0.0) == 2.0
    assert Quota(TenantConfig(name="b")).wait_s(1e9, 0.0) == 0.0


@pytest.mark.parametrize(
    ("reason", "status"),
    [
        ("unknown_tenant", "bad_input"),
        ("tenant_full", "overload"),
        ("queue_full", "overload"),
        ("rate", "overload"),
        ("deadline", "deadline"),
    ],
)
def test_refusals_have_a_status(reason: Any, status: str) -> None:
    """Each reason for a refusal has a status in messages."""
    assert Refusal(reason=reason, message="").status == status
