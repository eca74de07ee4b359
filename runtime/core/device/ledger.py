"""The ledger of a device: its accounts and audit results, which outlast releases and restarts.

An account belongs to a goal. It holds a debt, which grows with each miss, byte or joule, and is
paid off at the rate that the goal allows. The debt sets the goal's price
(runtime/core/accounts.py).

Only the monotonic clock advances the accounts. A wall clock that jumps ahead looks just like a long
power cut, so neither earns any budget.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from pathlib import Path

from drlctl.runtime.core import accounts
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.audit_log import AuditLog
from drlctl.runtime.messages.goals import DeviceGoals
from drlctl.runtime.storage.files import (
    check_format_with_spare,
    encode_json,
    read_with_spare,
    write_with_spare,
)

log = logging.getLogger(__name__)

LEDGER_FORMAT = 1


@dataclass
class Ledger:
    """The accounts and audit results of a device, as plain data.

    The state machine changes them, and its process saves them.
    """

    balance: accounts.Accounts = field(default_factory=accounts.Accounts)
    """The accounts of all goals."""
    audits: dict[str, dict[str, AuditLog]] = field(default_factory=dict)
    """Results of the audits, by model version and by lossy choice."""
    slo_s: float | None = None
    """The SLO for which `balance` counts requests; None if it is unknown."""
    format: int = LEDGER_FORMAT

    def __post_init__(self) -> None:
        self.has_news = False
        """Whether the ledger has changes that should be saved soon."""
        self._at_s: float | None = None
        """The time to which the accounts were last advanced, on the node's clock."""
        self.goals: DeviceGoals | None = None
        self.has_prices = False
        self.is_needed = False
        """Whether the goals need accounts."""
        self._charged_bytes = 0.0
        """The bytes charged since the process began."""
        self._percents: list[float] = []
        """The whole percents of each budget that its newest slot has spent."""

    def advance(self, goals: DeviceGoals, at_s: float) -> None:
        """Pay off the debts up to this time, and then take over `goals` if they are new."""
        if self._at_s is not None:
            accounts.advance(self.balance, max(0.0, at_s - self._at_s))
        self._at_s = at_s
        if goals is not self.goals:
            self.goals = goals
            self.has_prices = goals.has_prices
            self.is_needed = goals.has_prices or bool(goals.degrade)
            self.has_news = True
            accounts.set_goals(self.balance, goals)

    def follow_slo(self, slo_s: float) -> None:
        """Start a new count of requests if the SLO has changed. The budgets go on."""
        if self.slo_s is not None and slo_s != self.slo_s:
            self.balance.requests = accounts.Window()
            self.balance.misses = accounts.Window()
            self.balance.miss_debt = 0.0
            self.has_news = True
        self.slo_s = slo_s

    def charge_traffic(self, num_bytes: float) -> None:
        """Charge bytes at once, by an estimate."""
        self._charged_bytes += num_bytes
        accounts.spend(self.balance.traffic, num_bytes)

    def correct_traffic(self, total_bytes: int) -> None:
        """Replace the estimates by what the sockets have counted since the process began."""
        self.charge_traffic(total_bytes - self._charged_bytes)

        # Each percent is saved at once. Otherwise a device that keeps losing power could spend
        # without end.
        percents = [
            100 * each.spent.slots[0] // each.limit
            for each in (self.balance.traffic, self.balance.energy)
            if each.limit
        ]
        if percents != self._percents:
            self.has_news = True
        self._percents = percents


def load_ledger(path: Path) -> Ledger:
    """Load the ledger of the last run.

    If both of its copies are missing or damaged, it begins anew. Raises NewerFormat, so that a
    downgraded device does not spend its budgets again.
    """
    check_format_with_spare(path, LEDGER_FORMAT)
    try:
        ledger = read_with_spare(path, Ledger, "a ledger", InvalidInput, "") or Ledger()
        if not accounts.is_sound(ledger.balance) or ledger.balance.period_s <= 0:
            raise InvalidInput(f"{path} has impossible values")
    except InvalidInput as exc:
        log.warning("the SLO and budget counters are reset: %s", exc)
        return Ledger()
    return ledger


def save_ledger(path: Path, data: dict[str, object]) -> None:
    """Write the fields of a ledger. A device that cannot write goes on serving."""
    try:
        write_with_spare(path, encode_json(data))
    except OSError as exc:
        log.warning("the SLO and budget counters cannot be saved: %s", exc)
