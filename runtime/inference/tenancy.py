"""The settings of a node's tenants, and the small parts with which its queue limits them.

A tenant is a user or an application that shares the node with others. A job is one request's
computation on the node, and each tenant's jobs wait in a queue of its own, its lane. The queue
itself is in runtime/core/queue/.  These are the limits, and who applies them:

    share of the worker    weight             fair_queue.py
    rate limit             rate and burst     tenant_queue.py, with a `Quota` of this module
    deadline               deadline_s         admission control in tenant_queue.py

`TenantUsage` counts each tenant's unfinished requests and their bytes. A `Refusal` says why a job
was not accepted.
"""

from __future__ import annotations

import math
from typing import Annotated, Literal

import msgspec

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import MAX_NAME_CHARS, Status
from drlctl.runtime.messages.common import (
    LARGEST,
    AtLeastOne,
    Fraction,
    Name,
    NotNegative,
    Positive,
)

DEFAULT_TENANT = "default"

_SLACK = 1e-9
"""Tolerance for rounding errors, as a share of the requested amount."""


class TenantConfig(Config, kw_only=True):
    """Share and limits of one tenant. By default nothing is limited."""

    name: Name
    """Name that requests give."""
    weight: Positive = 1.0
    """Share of the worker, relative to the weights of the other tenants with waiting requests.
    It also gives the tenant's share of `max_input_bytes`.
    """
    rate_s_per_s: Positive | None = None
    """Rate limit in compute seconds per second. Default: no limit."""
    burst_s: Positive | None = None
    """Burst size in compute seconds. Give it with `rate_s_per_s`."""
    rate_requests_per_s: Positive | None = None
    """Rate limit in requests per second. Default: no limit."""
    burst_requests: Annotated[float, msgspec.Meta(ge=1, le=LARGEST)] | None = None
    """Burst size in requests. Give it with `rate_requests_per_s`."""
    deadline_s: Positive | None = None
    """With `admission`, the longest expected time in the node's queue and worker.

    A request that is expected to take longer is refused, even if its own deadline is later.
    """
    max_similarity: Fraction = 1.0
    """The tenant's privacy limit on a device.

    It is the highest SSIM of an image reconstructed from the data that leave the device. 1 is no
    limit.
    """
    max_waiting: AtLeastOne | None = None
    """Requests of the tenant that may wait.

    Default: its share, by weight, of the node's `max_waiting`.
    """

    def __post_init__(self) -> None:
        if not 0 < len(self.name) <= MAX_NAME_CHARS:
            raise InvalidConfig(
                f"a tenant's name has 1..{MAX_NAME_CHARS} characters, got {self.name!r}"
            )
        super().__post_init__()
        for rate, burst in (("rate_s_per_s", "burst_s"), ("rate_requests_per_s", "burst_requests")):
            if (getattr(self, rate) is None) != (getattr(self, burst) is None):
                raise InvalidConfig(
                    f"tenant {self.name!r}: {rate} and {burst} come together, got only one of them"
                )


class TenancyConfig(Config, kw_only=True):
    """The tenants of a node.

    By default there is one. Within a tenant, the earliest deadline is served first.
    """

    tenants: tuple[TenantConfig, ...] = (TenantConfig(name=DEFAULT_TENANT),)
    """Tenants of the node. Requests that name none belong to the first."""
    admission: bool = True
    """Admission control: whether to reject a request that is not expected to meet its deadline."""
    credit_s: NotNegative = 0.2
    """Compute seconds that a tenant which used less than its share may catch up on.

    Each other tenant may wait that much longer, once.

    The default is 20 jobs of 10 ms, and was simulated with those. When another tenant goes from its
    share to ten times of it, p95 of a tenant at 90 % of its share is 1.7 times as long with 0 s,
    1.4 times with 0.05 s, and not longer with 0.2 s. Beside a tenant that sends 0.5 s of work at
    once, p95 of a tenant at 60 % of its share is 60 ms with 0 s, 52 ms with 0.1 s, 112 ms with 0.2
    s, and 192 ms with 0.5 s.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        names = [tenant.name for tenant in self.tenants]
        if not names or len(set(names)) != len(names):
            raise InvalidConfig(
                f"a node needs at least one tenant, and different names for all, got {names}"
            )

    def choose_lane(self, tenant: str) -> str:
        """Name of the lane for this tenant's jobs. It may not exist; then the job is refused."""
        if len(self.tenants) > 1 and tenant:
            return tenant
        return self.tenants[0].name

    def compute_bounds(self, max_waiting: int) -> dict[str, int]:
        """Limit of waiting jobs for each tenant, on a node with a total limit of `max_waiting`."""
        total = math.fsum(tenant.weight for tenant in self.tenants)
        shares = {
            tenant.name: max(1, math.floor(max_waiting * (tenant.weight / total)))
            for tenant in self.tenants
        }
        return {
            tenant.name: min(tenant.max_waiting or shares[tenant.name], max_waiting)
            for tenant in self.tenants
        }


ONE_TENANT = TenancyConfig()


class Usage(msgspec.Struct):
    """The unfinished requests of one tenant on a node, and the size of their inputs."""

    max_bytes: float
    num_requests: int = 0
    num_bytes: int = 0

    def add(self, input_bytes: int) -> None:
        """Count a request."""
        self.num_requests += 1
        self.num_bytes += input_bytes

    def remove(self, input_bytes: int) -> None:
        """Stop counting a request."""
        self.num_requests -= 1
        self.num_bytes -= input_bytes


class TenantUsage:
    """The usage of each tenant. They divide `max_bytes` by their weights."""

    def __init__(self, config: TenancyConfig, max_bytes: float) -> None:
        total = math.fsum(tenant.weight for tenant in config.tenants)
        self._by_name = {
            tenant.name: Usage(max_bytes * (tenant.weight / total)) for tenant in config.tenants
        }
        self._first = self._by_name[config.tenants[0].name]

    def get_usage(self, tenant: str) -> Usage:
        """The tenant's usage.

        A request of an unknown tenant counts for the first, until the queue refuses it.
        """
        return self._by_name.get(tenant, self._first)


RefusalReason = Literal["unknown_tenant", "tenant_full", "queue_full", "rate", "wait", "deadline"]
"""`wait`: the request would wait too long to meet its deadline.

`deadline`: it could not meet it without waiting either.
"""

_STATUS: dict[RefusalReason, Status] = {
    "unknown_tenant": "bad_input",
    "tenant_full": "overload",
    "queue_full": "overload",
    "rate": "overload",
    "wait": "overload",
    "deadline": "deadline",
}


class Refusal(msgspec.Struct, frozen=True, kw_only=True):
    """Why a job was refused."""

    reason: RefusalReason
    message: str
    """Explanation for users."""

    @property
    def status(self) -> Status:
        """Status of the refused request."""
        return _STATUS[self.reason]


class TokenBucket:
    """Rate limiter: `rate` units per second in the long run, `burst` at once. Full at the start.

    At most burst + rate * T units pass in any interval of T seconds. Source: RFC 2215, the
    TOKEN_BUCKET_TSPEC (r, b).
    """

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = burst
        self._level = burst
        self._filled_at_s = -math.inf

    def wait_s(self, amount: float, at_s: float) -> float:
        """Seconds until `amount` is available; 0 if it is now, infinite if it never will be."""
        if amount > self._burst:
            return math.inf
        missing = amount - self._compute_level(at_s)
        if missing <= _SLACK * amount:
            return 0.0
        return missing / self._rate

    def take(self, amount: float, at_s: float) -> None:
        """Take an amount for which `wait_s` is 0."""
        self._level, self._filled_at_s = (
            max(0.0, self._compute_level(at_s) - amount),
            max(at_s, self._filled_at_s),
        )

    def _compute_level(self, at_s: float) -> float:
        gone_s = at_s - self._filled_at_s
        if gone_s > 0:
            return min(self._burst, self._level + self._rate * gone_s)
        return self._level


class Quota:
    """A tenant's rate limits, for requests and for compute seconds. A job must pass both."""

    def __init__(self, config: TenantConfig) -> None:
        self._seconds = _make_bucket(config.rate_s_per_s, config.burst_s)
        self._requests = _make_bucket(config.rate_requests_per_s, config.burst_requests)

    def wait_s(self, expected_s: float, at_s: float) -> float:
        """Seconds until a job of `expected_s` may pass.

        The result is 0 if it may now, infinite if it never may.
        """
        seconds = self._seconds.wait_s(expected_s, at_s) if self._seconds is not None else 0.0
        requests = self._requests.wait_s(1.0, at_s) if self._requests is not None else 0.0
        return max(seconds, requests)

    def take(self, expected_s: float, at_s: float) -> None:
        """Charge an accepted job."""
        if self._seconds is not None:
            self._seconds.take(expected_s, at_s)
        if self._requests is not None:
            self._requests.take(1.0, at_s)

    def refund_request(self, at_s: float) -> None:
        """Give back the request of a job that will be charged again.

        Its compute seconds stay charged, because it has used the worker.
        """
        if self._requests is not None:
            self._requests.take(-1.0, at_s)


def _make_bucket(rate: float | None, burst: float | None) -> TokenBucket | None:
    if rate is not None and burst is not None:
        return TokenBucket(rate, burst)
    return None
