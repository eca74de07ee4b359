"""Test of the page of `drlctl study fit`."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.envs.scenario import Scenario
from drlctl.experiments.output.page import write_page
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.fit.figures import draw_curves, draw_over_the_air
from drlctl.experiments.studies.fit.report import make_fit_report
from drlctl.experiments.studies.fit.run import FitLedger, read_fit_run
from drlctl.runtime.messages import AirCost, AirSpec, FitJob, RoundRecord, StragglerSpec
from tests.support.experiments.fit_summaries import make_summary

JOBS = (
    FitJob(name="federated"),
    FitJob(name="gradient-coding", stragglers=StragglerSpec()),
    FitJob(name="quiet", air=AirSpec(snr_db=20.0)),
    FitJob(name="noisy", air=AirSpec(snr_db=0.0)),
)


AIR_COST = AirCost(upload_s=0.1, ordinary_s=2.0, num_values=1000, num_silent=1)


def records(job: FitJob) -> list[RoundRecord]:
    """Two rounds."""
    air = AIR_COST if job.air is not None else None
    times = {"compute_s": 1.0, "transfer_s": 0.0, "waiting_s": 0.0}
    return [
        RoundRecord(
            round=number,
            tau=1,
            at_s=number,
            clients=(),
            loss=1.0,
            accuracy=number / 3,
            air=air,
            **times,
        )
        for number in (1, 2)
    ]


def page_of(folder: RunFolder) -> str:
    write_page(make_fit_report(*read_fit_run(folder)), folder.report, folder.plots)
    return folder.report.read_text(encoding="utf-8")


@pytest.mark.long
def test_both_techniques_are_beside_fedavg(tmp_path: Path) -> None:
    """The page has a figure for each, and says what is modelled."""
    folder = create_run(
        tmp_path,
        Scenario(name="calm"),
        command=["drlctl", "study", "fit"],
        seeds=(1,),
        name="compared",
    )
    ledger = FitLedger(folder, JOBS, ())
    for job in JOBS:
        ledger.add(job, records(job))

    text = page_of(folder)
    assert text.count("<img") == 2 + len(JOBS)
    assert all(job.name in text for job in JOBS)
    assert "quiet (modelled air)" in text
    assert {path.stem for path in folder.plots.iterdir()} == {
        "stragglers",
        "over-the-air",
        *(f"rounds-{job.name}" for job in JOBS),
    }


@pytest.mark.slow
def test_a_run_without_fedavg_has_only_its_curves(tmp_path: Path) -> None:
    """There is nothing to compare the techniques with."""
    folder = create_run(
        tmp_path, Scenario(name="calm"), command=["drlctl", "fit"], seeds=(1,), name="other"
    )
    ledger = FitLedger(folder, JOBS[1:], ())
    ledger.add(JOBS[1], records(JOBS[1]))
    assert page_of(folder).count("<img") == 1


def test_the_upload_over_the_air_is_drawn_for_the_best_signal() -> None:
    jobs = [make_summary(air=AIR_COST, snr_db=snr_db) for snr_db in (0.0, 20.0, 10.0)]
    assert draw_over_the_air(jobs, make_summary()).axes[1].get_title() == "upload, 20 dB"


def test_curves_say_who_chose_tau_and_show_the_serving_latency() -> None:
    first, second = records(JOBS[0])
    rounds = [
        replace(first, tau_by="configuration"),
        replace(second, tau=5, tau_by="policy", serving_s=0.02),
    ]
    *_, tau, _, serving = draw_curves(make_summary(), rounds).axes
    assert {line.get_label(): line.get_xydata().tolist() for line in tau.lines} == {
        "set by the configuration": [[1, 1]],
        "set by the policy": [[2, 5]],
    }
    assert serving.lines[0].get_xydata().tolist() == [[2, 20]]
