"""Test of the summary of a training job when `drlctl up` ends."""

from __future__ import annotations

from drlctl.envs.system import JobReport
from drlctl.system.monitor import job_line


def test_the_summary_has_rounds_tau_and_loss() -> None:
    """The summary has the number of rounds, the mean tau and the loss."""
    report = JobReport(num_rounds=4, num_steps=70, initial_loss=2.3302, final_loss=0.5891)
    assert job_line(report) == ("training job beside the requests: 4 rounds of 17.5 local steps, test loss 2.330 to 0.589")
    none = JobReport(num_rounds=0, num_steps=0, initial_loss=2.33, final_loss=2.33)
    assert job_line(none) == "training job beside the requests: no round was finished"
