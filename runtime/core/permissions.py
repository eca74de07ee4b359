"""The messages that a node accepts from clients, controllers, trainers and other nodes.

An upstream node and a controller only answer. Messages from downstream need a role if the node has
keys, and the role belongs to the key that authenticated the connection. Without keys, the sender is
a process of this host, and may send all of them.
"""

from __future__ import annotations

import logging

from drlctl.runtime.core.events import Source
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import derive_curve_key, split_address
from drlctl.runtime.keys.keyring import Holder, Keyring, Role
from drlctl.runtime.messages import (
    Ack,
    Cancel,
    Confirmation,
    Decided,
    DevicesQuery,
    Enrolment,
    FitInvite,
    FitQuery,
    FitStart,
    FitStop,
    FrigateReport,
    Gossip,
    Join,
    Leaving,
    ManifestQuery,
    Message,
    OfferQuery,
    PartTaken,
    PeerState,
    Ping,
    Refused,
    Reply,
    ResumeEpisode,
    Rollout,
    SetTau,
    StartEpisode,
    StatusQuery,
    Submit,
    TensorPart,
    Tier,
    Weights,
    WeightsQuery,
    Work,
)

log = logging.getLogger(__name__)

# This value is a judgement, and does not come from a measurement.
MAX_LOGGED = 1000
"""The most refusal reasons that are logged.

They can contain text from the sender, who could otherwise fill the disk. Later reasons are not
logged at all, so the limit is far above what misconfigured members produce.
"""
_FROM_CLIENTS = (Join, Enrolment, Reply, Gossip, PeerState)
"""Training messages whose field `client` is the name of the sender."""
_EPISODES = (StartEpisode, ResumeEpisode)
_PARTS = (TensorPart, PartTaken)
_JOBS = (FitStart, FitInvite, FitStop, FitQuery, SetTau, WeightsQuery, Weights)
ALLOWED: dict[Role, tuple[type[Message], ...]] = {
    "client": (
        Submit,
        Cancel,
        Confirmation,
        Decided,
        *_EPISODES,
        StatusQuery,
        ManifestQuery,
        FrigateReport,
    ),
    "trainer": (*_JOBS, *_PARTS, StatusQuery, ManifestQuery),
    "peer": (
        Work,
        Cancel,
        Ack,
        Ping,
        Leaving,
        *_EPISODES,
        StatusQuery,
        SetTau,
        *_PARTS,
        OfferQuery,
        *_FROM_CLIENTS,
    ),
    "edge": (OfferQuery,),
    "operator": (DevicesQuery, OfferQuery, StatusQuery),
    "invited": (),
}
"""Role -> messages that its holder may send to a node."""
_ALSO_FROM_UPSTREAM = frozenset((FitInvite, FitStop, *_PARTS))
"""A trainer's messages that an upstream node may send too.

A device follows an invitation only if a trainer has signed it
(runtime/training/common/invitations.py).
"""
_COMMANDS = (
    frozenset((*ALLOWED["trainer"], *ALLOWED["operator"], Submit, *_EPISODES)) - _ALSO_FROM_UPSTREAM
)
"""The messages that an upstream node may not send."""
_OF_CONTROLLERS = frozenset((Refused, Rollout))


class Permissions:
    """The permissions on one node."""

    def __init__(self, tier: Tier, keyring: Keyring | None) -> None:
        self._tier = tier
        self._keyring = keyring
        self._logged: set[str] = set()

    def find_refusal(self, source: Source, message: Message, sender: Holder | None) -> str:
        """Why this message is refused; empty if it is accepted.

        `sender` is None for replies, and on a node without keys. Each reason is logged once.
        """
        if source == "up" and type(message) not in _COMMANDS:
            return ""
        reason = self._find_refusal(source, message, sender)
        if reason and reason not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(reason)
            log.warning("refused a message: %s", reason)
        return reason

    def _find_refusal(self, source: Source, message: Message, sender: Holder | None) -> str:
        if source == "controller":
            if type(message) in _OF_CONTROLLERS:
                return ""
            return f"a controller may not send {type(message).__name__}"
        if source == "up":
            return f"only downstream nodes and clients may send {type(message).__name__}"
        if self._keyring is None:
            return ""
        return self._find_key_refusal(message, sender, self._keyring)

    def _find_key_refusal(self, message: Message, sender: Holder | None, keyring: Keyring) -> str:
        if sender is None:
            return "the sender has no key"
        if sender.is_self:
            return ""

        kind = type(message)
        if not any(kind in ALLOWED[role] for role in sender.roles):
            roles = [role for role, kinds in ALLOWED.items() if kind in kinds]
            needed = " or ".join(roles) if roles else "another node"
            return (
                f"{sender.name} is {', '.join(sender.roles)}, and {kind.__name__} needs the role"
                f" {needed}"
            )

        claimed = _get_claimed_name(message)
        if claimed in {"", sender.name}:
            return ""
        if self._tier == "cloud" and not keyring.has_name(claimed):
            return ""  # an edge passes on messages of devices that this node does not know
        return f"{sender.name} may not take part in a job as {claimed!r}"


def trusts_edge(keyring: Keyring | None, address: str) -> bool:
    """Whether a node may use an edge that somebody else has named.

    It may if the key in the address has the role edge. A node that uses no keys (None) trusts
    addresses without one. Its sockets refuse those of other hosts.
    """
    key = split_address(address)[1]
    if keyring is None:
        return not key
    try:
        holder = keyring.find_holder(derive_curve_key(key))
    except InvalidConfig:
        return False
    return holder is not None and "edge" in holder.roles


def _get_claimed_name(message: Message) -> str:
    """The name under which the sender takes part in a training job.

    The result is empty if the message has none.
    """
    if isinstance(message, _FROM_CLIENTS):
        return message.client
    return ""
