"""State machine of one federated round: accepts or refuses updates, and ends at a quorum or the deadline.

            enough answers, or quorum at the deadline          take()
    open ──────────────────────────────────────────► closed ─────────► taken
      └───── deadline without quorum ─────► failed

Each client's update is accepted at most once, while the round is open, and returned at most once. Each refusal has one reason and is
counted. Callers pass the time in.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from typing import Literal

import msgspec

from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.training.aggregation.update import Defect, Update, find_defect, has_sound_metrics

Phase = Literal["open", "closed", "failed", "taken"]

Refusal = Literal["unknown_client", "stale_round", "future_round", "duplicate", "late", "unreadable", "bad_metrics"] | Defect
"""Reason to refuse an update: the first that applies, in this order, followed by defects of the array.

`late`: after the end of the round. `unreadable`: it cannot be decoded. `bad_metrics`: impossible measurements, or no loss.
"""


class RoundConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Clients, quorum and deadline of one round."""

    round: int
    clients: tuple[str, ...]
    """The sampled clients. Updates of others are refused."""
    num_parameters: int
    quorum: int
    """Minimum number of updates at the deadline. With fewer, the round fails."""
    deadline_at_s: float
    """On the same clock as the `now_s` of calls."""
    enough: int | None = None
    """Number of updates that end the round before the others arrive. None: all clients."""
    masked: bool = False
    """Whether updates are masked. They then have another length and dtype, which `read_masked` has checked."""

    def __post_init__(self) -> None:
        if len(set(self.clients)) != len(self.clients):
            raise InvalidConfig(f"the clients of a round must be distinct, got {self.clients}")
        if not 1 <= self.quorum <= len(self.clients):
            raise InvalidConfig(f"quorum must be in 1..{len(self.clients)} (the sampled clients), got {self.quorum}")
        if self.round < 0 or self.num_parameters < 0 or not math.isfinite(self.deadline_at_s):
            raise InvalidConfig(
                "a round needs round >= 0, num_parameters >= 0 and a finite deadline, "
                f"got {self.round}, {self.num_parameters}, {self.deadline_at_s}"
            )


class RoundState:
    """Accepts or refuses updates and ends the round. Call `poll` as time passes."""

    def __init__(self, config: RoundConfig) -> None:
        self.config = config
        self.phase: Phase = "open"
        self.num_refused: Counter[str] = Counter()
        """`Refusal` -> number of updates refused for that reason."""
        self._accepted: dict[str, Update] = {}
        self._answered: set[str] = set()

    def offer(self, update: Update, now_s: float) -> Refusal | None:
        """Accept an update and return None, or count it as refused and return the reason. The last expected update closes the round."""
        self.poll(now_s)
        reason = self.find_reason_against(update.header, now_s) or self._find_content_fault(update)
        if reason is not None:
            return self.refuse(reason)
        self._accepted[update.header.client] = update
        self._answered.add(update.header.client)
        self._close_when_enough()
        return None

    def find_reason_against(self, header: UpdateHeader, now_s: float) -> Refusal | None:
        """Reason to refuse an update with this header now, whatever its content; None if the content has to be read."""
        config = self.config
        if header.client not in config.clients:
            return "unknown_client"
        if header.round != config.round:
            if header.round < config.round:
                return "stale_round"
            return "future_round"
        if header.client in self._accepted:
            return "duplicate"
        if now_s >= config.deadline_at_s or not self.is_waiting_for(header.client):
            return "late"
        return None

    def refuse(self, reason: Refusal) -> Refusal:
        """Count an update that the caller refused without `offer`, and return the reason."""
        self.num_refused[reason] += 1
        return reason

    def give_up_on(self, client: str, now_s: float) -> None:
        """Stop waiting for a client that was lost or declined. Later updates from it are refused.

        After the deadline this has no effect, because `poll` ends the round.
        """
        if now_s < self.config.deadline_at_s and self.is_waiting_for(client):
            self._answered.add(client)
            self._close_when_enough()

    def end_without(self, absent: Collection[str], *, needs_quorum: bool = True) -> None:
        """End the round if it waits only for `absent` clients. Without a quorum it goes on, because they may come back."""
        is_enough = not needs_quorum or len(self._accepted) >= self.config.quorum
        if self.phase == "open" and is_enough and self._answered.union(absent).issuperset(self.config.clients):
            self._end()

    def poll(self, now_s: float) -> Phase:
        """The phase at this time. An update exactly at the deadline is late."""
        if self.phase == "open" and now_s >= self.config.deadline_at_s:
            self._end()
        return self.phase

    def list_stragglers(self) -> tuple[str, ...]:
        """Sampled clients without an accepted update, in the order of sampling."""
        return tuple(client for client in self.config.clients if client not in self._accepted)

    def is_waiting_for(self, client: str) -> bool:
        """Whether this client may still send an update: it has sent none, and `give_up_on` was not called for it."""
        return self.phase == "open" and client in self.config.clients and client not in self._answered

    def take(self) -> tuple[Update, ...]:
        """The accepted updates sorted by client name, once. Raises InvalidInput unless the round is closed and not yet taken."""
        if self.phase != "closed":
            raise InvalidInput(f"updates can be taken once, from a closed round; round {self.config.round} is {self.phase}")
        self.phase = "taken"
        return tuple(self._accepted[client] for client in sorted(self._accepted))

    def _find_content_fault(self, update: Update) -> Refusal | None:
        if not has_sound_metrics(update.header.metrics):
            return "bad_metrics"
        if self.config.masked:
            return None
        return find_defect(update.delta, self.config.num_parameters)

    def _close_when_enough(self) -> None:
        if len(self._answered) == len(self.config.clients) or len(self._accepted) == self.config.enough:
            self._end()

    def _end(self) -> None:
        self.phase = "closed" if len(self._accepted) >= self.config.quorum else "failed"
