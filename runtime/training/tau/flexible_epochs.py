"""Rounds of epochs whose length a policy may change, while the job takes the same time.

That is a job with `local.epochs` and a decided tau. Until a policy decides, a round has these
epochs. A decided tau is the number of local steps of the largest client, and the others take theirs
in proportion. `rounds` is then a budget of time: a round uses up the time that it has taken,
divided by the time that it would have taken with the epochs.
"""

from __future__ import annotations

from drlctl.runtime.messages import RoundRecord

MAX_FACTOR = 8
"""A round has at most this many times as many steps as the epochs, or as few.

So the rounds and the traffic of a job grow by at most this factor, whatever a device asks for.
"""


def limit_tau(decided_tau: int, epoch_steps: int, rounds_left: float) -> int:
    """The tau of the next round, for a largest client whose epochs have `epoch_steps`.

    `decided_tau` is 0 until a policy has decided. The last round is no longer than what is left.
    """
    if not decided_tau:
        return epoch_steps
    most = epoch_steps * min(MAX_FACTOR, rounds_left)
    return max(1, round(max(epoch_steps / MAX_FACTOR, min(decided_tau, most))))


def count_used_rounds(record: RoundRecord, lasted_s: float, length: float) -> float:
    """The part of the budget that a round has used, which had `length` times the usual steps."""
    other_s = max(0.0, lasted_s - record.compute_s)
    usual_s = record.compute_s / length + other_s
    return (record.compute_s + other_s) / usual_s if usual_s > 0 else length


def count_overhead_steps(tau: int, compute_s: float, lasted_s: float) -> float:
    """The local steps that would fit into the time that a round has spent on all else."""
    return tau * max(0.0, lasted_s - compute_s) / compute_s if compute_s > 0 else 0.0
