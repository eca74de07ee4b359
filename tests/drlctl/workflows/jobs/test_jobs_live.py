"""Tests of training jobs on a live cloud, edge and device."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import msgspec
import pytest

from drlctl.envs.job_config import JobConfig
from drlctl.envs.live.training_job import LiveJob
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.profiles import job_profiling
from drlctl.experiments.profiles.job_profiling import describe_job_profile, profile_job_live
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.run import FitLedger
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidConfig, PeerLost, SystemFailure
from drlctl.runtime.messages import DataSpec, FitJob, LocalSpec, TauSpec
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.profile import LinkProfile
from drlctl.runtime.training.model import build_model_job
from drlctl.runtime.training.profile.convergence import PowerLaw
from drlctl.runtime.training.profile.job_profile import hash_job
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import FitSession
from drlctl.workflows.jobs.run_jobs import run_job, run_remaining, warm_up
from tests.support.live.processes import until

pytestmark = pytest.mark.live

JOB = FitJob(
    name="one",
    model="digits-mlp",
    data=DataSpec(num_clients=1),
    rounds=10_000,
    local=LocalSpec(batch_size=4),
    tau=TauSpec(tau=1),
)
WAN = LinkProfile(rate_bytes_per_s=1e6, delay_s=0.01)


@pytest.fixture(scope="module")
def running(digits_model: Path) -> Iterator[RunningNodes]:
    """A cloud, an edge and a device."""
    with launch_nodes(Topology(), digits_model, preload=False) as running:
        yield running


@pytest.fixture
def nodes(running: RunningNodes) -> RunningNodes:
    """The running nodes. Nodes that a test killed are restarted."""
    for name in filter(running.has_ended, list(running.processes)):
        running.restart(name)
    return running


@pytest.mark.long
def test_live_rounds_become_the_profile_of_a_job(
    nodes: RunningNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Profiling a job measures times and bytes of rounds, and evaluates the convergence model on
    held-out runs.
    """
    monkeypatch.setattr(job_profiling, "MAX_STRETCH", 80.0)  # a busy host needs longer for them
    calm = load_scenario("calm")
    taus = JobConfig(taus=(1, 2), num_recordings=1, held_out_tau=3, record_s=1)
    scenario = msgspec.structs.replace(calm, topology=Topology(), fit=JOB, job=taus)
    phases: list[str] = []
    measured = profile_job_live(
        scenario, nodes, lambda: nullcontext(nodes), WAN, lambda text, share: phases.append(text)
    )
    assert measured is not None
    assert phases == [
        f"recording rounds with {taus} for up to 1 s"
        for taus in ("changing taus", "tau 3", "changing taus", *["adaptive tau"] * 2)
    ]
    assert measured.digest == hash_job(JOB)
    assert 0 < measured.step_s < 1

    # Both consist of the weights.
    assert 0 < 0.5 * measured.down_bytes < measured.up_bytes < 2 * measured.down_bytes
    assert [off.held_out for off in measured.errors] == [False, False, False, True, True]
    assert measured.loss_model is not None

    # beta; a single client has neither rho nor delta.
    assert measured.loss_model.surface[1] != PowerLaw()
    assert all(
        off.num_rounds > 0 and off.mean_relative <= off.worst_relative for off in measured.errors
    )
    assert measured.errors[-1].tau == 3
    assert "tau 3 (held out)" in describe_job_profile(measured)[-1]


def test_a_scenario_without_a_job_has_no_profile_of_one(nodes: RunningNodes) -> None:
    """Without a job in the scenario, nothing is profiled."""
    assert (
        profile_job_live(
            load_scenario("calm"), nodes, lambda: nullcontext(nodes), WAN, lambda text, share: None
        )
        is None
    )


@pytest.mark.long
def test_a_job_that_fails_after_its_start_is_reported_once(
    nodes: RunningNodes, caplog: pytest.LogCaptureFixture
) -> None:
    resolved, start = build_model_job(JOB)
    with LiveJob(resolved, assign_roles(JOB, nodes.upstreams, nodes.addresses), start=start) as job:
        job.begin(0)
        job.decide(10**6)
        until(lambda: bool(job.failure), 60.0)
    assert caplog.text.count("the training job beside the requests failed") == 1


@pytest.mark.long
def test_a_comparison_skips_refused_and_failed_jobs(
    nodes: RunningNodes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A comparison skips refused and failed jobs with the reason, and can be resumed after an
    interruption.
    """
    _, bad, wild, last = jobs = [
        msgspec.structs.replace(JOB, name=name, rounds=1)
        for name in ("first", "bad", "wild", "last")
    ]
    jobs[1] = bad = msgspec.structs.replace(bad, compressor="zip")
    jobs[2] = msgspec.structs.replace(
        wild, local=LocalSpec(learning_rate=1e38), max_failed_rounds=1, tau=TauSpec(tau=3)
    )
    folder = RunFolder(tmp_path)
    warm_up(nodes, 1, lambda text, share: None)

    def interrupt_the_last(text: str, share: float) -> None:
        if text.startswith("last: nodes load"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_remaining(nodes, FitLedger(folder, jobs, ()), interrupt_the_last)
    ledger = FitLedger(folder, jobs, ())
    assert ledger.remaining == (last,)
    run_remaining(nodes, ledger, lambda text, share: None)
    assert [(job.name, job.rounds) for job in ledger.run.jobs] == [("first", 1), ("last", 1)]
    reasons = {one.name: one.reason for one in ledger.run.left_out}
    assert "unknown compressor 'zip'" in reasons["bad"]
    assert "1 rounds failed in a row" in reasons["wild"]
    assert f"bad is left out: {reasons['bad']}" in capsys.readouterr().err
    with pytest.raises(InvalidConfig, match="unknown compressor 'zip'"):
        run_remaining(
            nodes, FitLedger(RunFolder(tmp_path / "alone"), [bad], ()), lambda text, share: None
        )


@pytest.mark.long
def test_a_job_ends_with_its_server(nodes: RunningNodes) -> None:
    """If the server's node is killed for good, the job ends without waiting for a timeout."""

    def kill_at_first_round(text: str, share: float) -> None:
        if "round 1 " in text:
            nodes.processes["cloud"].signal(signal.SIGKILL)

    with pytest.raises(
        SystemFailure,
        match=(
            r"cloud node ended by signal 9 \(Killed\); so cloud has ended, and job 'one' cannot"
            r" continue"
        ),
    ):
        run_job(nodes, JOB, kill_at_first_round)


@pytest.mark.long
def test_a_job_can_be_cancelled_while_nodes_load_it(nodes: RunningNodes) -> None:
    """A job can be cancelled while nodes load it."""
    job, start = build_model_job(JOB)
    with FitSession(
        job, assign_roles(job, nodes.upstreams, nodes.addresses), nodes.has_ended, start=start
    ) as session:
        session.stop()  # a response means that all nodes are connected
        nodes.processes["device"].signal(signal.SIGSTOP)
        try:
            with pytest.raises(PeerLost, match="job 'one' was cancelled"):
                session.start(given_up=lambda: True)
        finally:
            nodes.processes["device"].signal(signal.SIGCONT)
        session.stop()


@pytest.mark.long
@pytest.mark.parametrize("victim", ["edge", "device"])
def test_a_job_ends_with_its_last_client(nodes: RunningNodes, victim: str) -> None:
    """If the last client or its edge is killed, the job ends without waiting for a timeout."""

    def kill_at_first_round(text: str, share: float) -> None:
        if ": round " in text:  # the job may continue that of an earlier test
            nodes.processes[victim].signal(signal.SIGKILL)

    with pytest.raises(
        SystemFailure,
        match=(
            rf"{victim} node ended by signal 9 \(Killed\); so job 'one' cannot continue without"
            r" clients"
        ),
    ):
        run_job(nodes, JOB, kill_at_first_round)
