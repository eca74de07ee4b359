"""The job that the options of `drlctl fit` describe, and refusals of those that would have no
effect.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.commands.fit_options import as_settings, load_job_scenario, refuse_between
from tests.support.live.cli import RunHere

SPLIT = """
name = "halves"
[fit]
architecture = "split"
cut = 1
data = { num_clients = 2, partition = "iid" }
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            ("--set=fit.labels_stay=true",),
            "fit.labels_stay has an effect only with --architecture split; this job is federated",
        ),
        (("--set=fit.cut=2",), "fit.cut has an effect only with --architecture split"),
        (
            ("--set=fit.edge_rounds=1",),
            "fit.edge_rounds has an effect only with --architecture hierarchical",
        ),
        (
            ("--set=fit.data.alpha=0.1", "--set=fit.data.partition=iid"),
            "alpha has an effect only with fit.data.partition=dirichlet",
        ),
        (
            ("--set=fit.aggregator=median", "--architecture", "gossip"),
            "fit.aggregator has an effect only with --architecture federated",
        ),
        (("--set=workload.rate_per_s=3",), "leave out workload.rate_per_s"),
        (("--no-canary",), "only with --release"),
    ],
)
def test_an_option_without_effect_is_refused(
    run_here: RunHere, tmp_path: Path, options: tuple[str, ...], message: str
) -> None:
    """A usage error names the setting that it needs."""
    ran = run_here("fit", "calm", *options, cwd=tmp_path)
    assert ran.returncode == 2, ran.stderr
    assert message in " ".join(ran.stderr.split())


@pytest.mark.slow
def test_options_are_checked_against_the_whole_job(run_here: RunHere, tmp_path: Path) -> None:
    """Whether an option applies depends on the scenario and the other options together."""
    (tmp_path / "halves.toml").write_text(SPLIT)
    for options, code, message in (
        (("--set=fit.labels_stay=true", "--data", "/nowhere"), 65, "no data set '/nowhere'"),
        (("--set=fit.data.alpha=1",), 2, "with iid data"),
    ):
        ran = run_here("fit", "halves.toml", *options, cwd=tmp_path)
        assert ran.returncode == code, ran.stderr
        assert message in " ".join(ran.stderr.split())


def test_split_jobs_have_defaults() -> None:
    """They hold only if nothing else is given."""
    split = as_settings(architecture="split")
    assert load_job_scenario("calm", split).fit.cut == 1
    assert load_job_scenario("calm", ["fit.architecture=split"]).fit.cut == 1
    assert load_job_scenario("calm", [*split, "fit.cut=2"]).fit.cut == 2


def test_a_study_refuses_the_keys_that_it_varies(run_here: RunHere, tmp_path: Path) -> None:
    done = run_here("study", "fit", "--set=fit.cut=1", "--set=fit.air.snr_db=2", cwd=tmp_path)
    assert done.returncode == 2
    assert "leave out fit.cut, fit.air.snr_db" in " ".join(done.stderr.split())


def test_a_resumed_run_takes_the_options_for_output() -> None:
    refuse_between({"resume", "wide", "as_json"})
