"""Messages with the escalation rates and agreements that a device measures for its cascades and learned exits."""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import MAX_NAME_CHARS, Count, Fraction

PERIOD_RESPONSES, MAX_PERIODS = 250, 12
"""The history of a learned exit has a period for every so many responses."""
MAX_EXIT_VIEWS = 4
Text = Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)]
Tally = Annotated[int, msgspec.Meta(ge=0, le=PERIOD_RESPONSES)]


class MeasuredOption(msgspec.Struct, frozen=True):
    """A variant up to an exit, as in `Gate` (runtime/inference/calibration.py)."""

    option: tuple[str, int]
    escalation_rate: float
    agreement_alone: float


MeasuredOptions = tuple[MeasuredOption, ...]
"""Those of one model and tenant. The learned exit is among them only while it measures better than the other options."""


class ExitPeriod(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive responses of one model and tenant."""

    num_responses: Tally = 0
    num_learned: Tally = 0
    """Those from the learned exit."""
    disagreements: Annotated[float, msgspec.Meta(ge=0, le=PERIOD_RESPONSES)] = 0.0
    """The sum of their calibrated risks."""


class LearnedExitView(msgspec.Struct, frozen=True, array_like=True):
    """The state of a learned exit, for its owner."""

    model: Text
    tenant: Text
    num_examples: Count
    is_used: bool
    agreement_alone: Fraction
    """With the full model, on recent requests that it had not learned from."""
    rival_agreement: Fraction
    """It is used only while its agreement is above this one."""
    num_audited: Count
    num_agreed: Count
    """Of the latest audits of its responses."""
    periods: Annotated[tuple[ExitPeriod, ...], msgspec.Meta(max_length=MAX_PERIODS)] = ()
    """The oldest first."""

    def describe(self, device: str) -> list[str]:
        """Sentences with its state, and with its share and agreement over time."""
        tenant = f" for {self.tenant}" if self.tenant else ""
        if self.is_used:
            state = f"is in use: alone, it agrees on {self.agreement_alone:.0%}"
        else:
            state = f"is off: alone, it agrees on {self.agreement_alone:.0%} and needs over {self.rival_agreement:.0%}"
        audits = f"; {self.num_agreed} of {self.num_audited} audits agreed" if self.num_audited else ""
        lines = [f"learned exit of {self.model}{tenant} on {device} {state}, after {self.num_examples} examples{audits}"]

        periods = [each for each in self.periods if each.num_responses]
        if any(each.num_learned for each in periods):
            shares = " ".join(f"{100 * each.num_learned / each.num_responses:4.0f}" for each in periods)
            agreements = " ".join(f"{min(99.9, 100 - 100 * each.disagreements / each.num_responses):4.1f}" for each in periods)
            lines += [f"for every {PERIOD_RESPONSES} responses, the newest last:", f"  answered %  {shares}", f"  agreement % {agreements}"]
        return lines


LearnedExitViews = Annotated[tuple[LearnedExitView, ...], msgspec.Meta(max_length=MAX_EXIT_VIEWS)]
