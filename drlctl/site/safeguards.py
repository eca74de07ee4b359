"""The safeguards of a site: its closed keys and its owner's limits, which a restore must not undo.

The controller signs them into each membership, and a machine shows them when it connects. So a
controller that was restored from a backup gets them back from any one machine, and need not trust
that machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache, reduce

import msgspec
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.policy import DEFAULT_LIMITS, RequestLimits, decode_limits
from drlctl.runtime.keys.identity import OwnKey, is_signed
from drlctl.runtime.messages.site import SignedSafeguards
from drlctl.site.members import Members

MAX_CLOSED = 2000
"""The latest closed keys of each kind that machines keep. Both kinds fit into one header."""
PREFIX_BYTES = 8
"""The part of a key that names it. Nobody can make a key that begins like that of another."""
_PURPOSE = b"drlctl safeguards\0"
"""It is signed too, so that the signature is valid for nothing else."""


class Safeguards(msgspec.Struct, frozen=True, kw_only=True):
    """The safeguards after one change of the site."""

    number: int
    """The number of that change."""
    closed: frozenset[bytes]
    """The prefixes of the keys of removed members, and of tokens that are revoked or used up."""
    limits: str
    """As in a Rollout."""


def sign_safeguards(members: Members, key: OwnKey) -> SignedSafeguards:
    """The present safeguards of a site, for its machines."""
    tokens = [one.key for one in members.invitations if one.is_closed]
    closed = frozenset(map(_shorten, (*members.removed[-MAX_CLOSED:], *tokens[-MAX_CLOSED:])))
    safeguards = Safeguards(number=members.number, closed=closed, limits=members.limits)
    content = msgspec.msgpack.encode(safeguards, order="deterministic")
    return SignedSafeguards(content=content, signature=key.sign(_PURPOSE + content))


def read_safeguards(signed: SignedSafeguards | None, controller_key: str) -> Safeguards | None:
    """The safeguards that a machine shows; None unless this controller has signed them."""
    if signed is None or not is_signed(_PURPOSE + signed.content, signed.signature, controller_key):
        return None
    return msgspec.msgpack.decode(signed.content, type=Safeguards)


def recover(members: Members, lost: Safeguards) -> None:
    """Repeat the removals and revocations that a site has lost, and note its lost limits."""
    for member in (*members.everybody, *members.departed):
        if _shorten(member.key) in lost.closed:
            members.remove(member.name)

    for invitation in members.invitations:
        if _shorten(invitation.key) in lost.closed and not invitation.is_closed:
            invitation.is_revoked = True

    if lost.limits and lost.limits not in members.lost_limits:
        members.lost_limits.append(lost.limits)


def _shorten(key: str) -> bytes:
    return bytes.fromhex(key)[:PREFIX_BYTES]


@lru_cache(maxsize=1)
def tighten_limits(limits: bytes, lost: tuple[str, ...]) -> bytes:
    """The limits of a Rollout, each as strict as the strictest of the lost ones.

    The SLO stays, because it protects nothing and the release's policy is made for it.
    """
    if not limits:
        return limits
    each = (decode_limits(one, DEFAULT_LIMITS) for one in (limits, *map(str.encode, lost)))
    return msgspec.json.encode(reduce(_take_stricter, each))


def _take_stricter(own: RequestLimits, lost: RequestLimits) -> RequestLimits:
    both = (own, lost)
    tenants = own.tenant_similarities | lost.tenant_similarities
    allows_same_losses = own.allowance == lost.allowance
    return replace(
        own,
        max_similarity=min(own.max_similarity, lost.max_similarity),
        tenant_similarities={
            tenant: min(one.find_max_similarity(tenant) for one in both) for tenant in tenants
        },
        has_private_data=own.has_private_data or lost.has_private_data,
        allowance=own.allowance if allows_same_losses else Allowance(degrades=False),
        max_distances={
            tier: min(distance, lost.max_distances.get(tier, distance))
            for tier, distance in own.max_distances.items()
        },
        filter_threshold=min(own.filter_threshold, lost.filter_threshold),
        goals=replace(
            own.goals,
            max_degraded=min(one.goals.max_degraded for one in both),
            traffic_bytes=_find_least(_convert(one.goals.traffic_bytes, one, own) for one in both),
            energy_joules=_find_least(_convert(one.goals.energy_joules, one, own) for one in both),
        ),
    )


def _convert(budget: float | None, source: RequestLimits, target: RequestLimits) -> float | None:
    """A budget for the period of `source`, in that of `target`."""
    return budget and budget * (target.goals.period_s / source.goals.period_s)


def _find_least(budgets: Iterable[float | None]) -> float | None:
    return min(filter(None, budgets), default=None)
