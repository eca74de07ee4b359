"""Tests of `drlctl fit`."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.runs import JOBS_NAME, create_run
from drlctl.experiments.studies.fit.run import FitLedger, FitRun
from drlctl.runtime.errors import (
    DrlctlError,
    InvalidConfig,
    InvalidDataset,
    InvalidInput,
    InvalidModel,
    PeerLost,
    SystemFailure,
)
from drlctl.runtime.host.child import Process
from drlctl.runtime.messages import DataSpec, FitJob, NetworkSpec, RoundRecord
from drlctl.runtime.node.launch import RunningNodes
from drlctl.workflows.jobs import fitting
from drlctl.workflows.jobs.fit_checks import check_data, resolve_job
from drlctl.workflows.jobs.fitting import explain_resuming, fit, resume
from drlctl.workflows.jobs.run_jobs import raise_if_node_ended
from tests.support.live.cli import RunHere
from tests.support.live.processes import ENVIRONMENT, until

pytestmark = pytest.mark.live

SCENARIO = """
name = "bare"
[fit]
rounds = 2
local = { learning_rate = 0.05 }
tau = { tau = 2 }
data = { num_clients = 1 }
"""


@pytest.mark.long
def test_a_job_is_trained_and_kept(digits_model: Path, tmp_path: Path, run_here: RunHere) -> None:
    """`fit` trains a job, and prints and writes its results."""
    scenario = tmp_path / "bare.toml"
    scenario.write_text(SCENARIO)
    ran = run_here(
        "fit",
        str(scenario),
        "--set=fit.compressor=qsgd8",
        "--out",
        str(tmp_path),
        "--name",
        "one",
        "--seed",
        "3",
        "--json",
        cwd=tmp_path,
    )
    assert ran.returncode == 0, ran.stderr
    (job,) = json.loads(ran.stdout)["jobs"]
    assert (job["rounds"], job["num_clients"], job["compressor"], job["tau"]) == (
        2,
        1,
        "qsgd8",
        "fixed 2",
    )
    assert 0 < job["uplink_up_bytes"] < job["uplink_down_bytes"]

    # Plus joining and evaluation.
    assert job["seconds"] >= job["compute_s"] + job["transfer_s"] + job["waiting_s"] - 0.01
    assert json.loads((tmp_path / "one" / "summary.json").read_text())["jobs"] == [job]
    assert len((tmp_path / "one" / "rounds.jsonl").read_text().splitlines()) == 2
    (kept,) = json.loads((tmp_path / "one" / JOBS_NAME).read_text())
    assert (kept["seed"], kept["data"]["seed"], kept["local"]["seed"]) == (3, 3, 3000)


def test_invalid_settings_are_refused_before_nodes_start(run_here: RunHere, tmp_path: Path) -> None:
    """Invalid settings are refused before nodes start, and the error has the allowed values."""
    for options, code, message in (
        (("--architecture", "star"), 78, "Invalid enum value 'star'"),
        (("--tau", "often"), 2, "tau is a number of local steps or 'adaptive'"),
        (("--architecture", "gossip", "--freeze=1"), 78, "'gossip' has no frozen layers"),
        (
            ("--set=fit.secure_aggregation=true", "--set=fit.aggregator=krum"),
            78,
            "aggregator 'krum' compares single updates",
        ),
        (
            ("--clients", "4", "--set=fit.stragglers.tolerated=4"),
            78,
            "a round needs a response; got 4 of 4",
        ),
        (
            ("--set=fit.stragglers.rule=coded", "--set=fit.data.private=true"),
            78,
            "these data are private: they may not be copied",
        ),
        (
            ("--set=fit.air.snr_db=10", "--set=fit.aggregator=median"),
            78,
            "over the air the server gets only a sum",
        ),
        (("--set=topology.num_edges=9",), 78, "got 9 edges and 8 clients"),
        (("--set=fit.tau.rule=decided",), 78, "no policy decides this job's tau"),
        (("--resume", "/nowhere"), 2, "leave out SCENARIO"),
        (("--client", "shop"), 2, "leave out --client"),
    ):
        ran = run_here("fit", "calm", *options, cwd=tmp_path)
        assert ran.returncode == code, (options, ran.stderr)
        assert message in ran.stderr


@pytest.mark.parametrize(
    ("job", "kind", "message"),
    [
        (FitJob(compressor="zip"), InvalidConfig, "unknown compressor 'zip'"),
        (FitJob(aggregator="sum"), InvalidConfig, "unknown aggregator 'sum'"),
        (FitJob(data=DataSpec(source="/nowhere")), InvalidDataset, "no data set '/nowhere'"),
        (
            FitJob(architecture="split", cut=6),
            InvalidConfig,
            "cut must be in 1..5 for this network, got 6",
        ),
        pytest.param(
            FitJob(model="digits-pretrained", frozen_layers=4),
            InvalidModel,
            "leave nothing to train",
            marks=pytest.mark.long,
        ),
        (FitJob(head_only=True), InvalidModel, "has random weights"),
        (FitJob(network=NetworkSpec(factory="os:mkdir")), InvalidConfig, "name it as fit.model"),
    ],
)
def test_unknown_names_are_refused_before_nodes_start(
    job: FitJob, kind: type[DrlctlError], message: str
) -> None:
    """Unknown names and missing files are refused before nodes start."""
    with pytest.raises(kind, match=message):
        check_data(resolve_job(job)[0])


def test_a_folder_that_is_no_run_is_not_resumed(tmp_path: Path) -> None:
    """A folder without a run cannot be resumed."""
    with pytest.raises(InvalidInput, match="is not a run folder"):
        resume(tmp_path, lambda text, share: None, lambda run: None)


def test_resuming_a_finished_run_prints_its_table(run_here: RunHere, tmp_path: Path) -> None:
    """Resuming a finished run prints its table again and starts no nodes."""
    folder = create_run(tmp_path, load_scenario("calm"), command=["drlctl"], seeds=[0], name="done")
    jobs = (FitJob(name="one"), FitJob(name="other"))
    (folder.path / JOBS_NAME).write_bytes(msgspec.json.encode(jobs))
    record = RoundRecord(
        round=1,
        tau=10,
        at_s=1.0,
        clients=(),
        loss=1.0,
        compute_s=1.0,
        transfer_s=0.0,
        waiting_s=0.0,
    )
    ledger = FitLedger(folder, jobs, ())
    ledger.add(jobs[0], [record])
    ledger.leave_out(jobs[1], "no such cut")
    ran = run_here("fit", "--resume", str(folder.path), cwd=tmp_path)
    assert ran.returncode == 0, ran.stderr
    assert "left out: other: no such cut" in ran.stdout
    assert "is finished" in ran.stderr
    assert "starting nodes" not in ran.stderr


def test_an_interrupted_run_says_how_to_resume_it(tmp_path: Path) -> None:
    """An interrupted run prints the remaining jobs and how to resume it."""
    unfinished: list[FitRun] = []

    def interrupt(text: str, share: float) -> None:
        raise KeyboardInterrupt

    jobs = (FitJob(name="one"), FitJob(name="other"))
    with pytest.raises(KeyboardInterrupt):
        fit(
            load_scenario("calm"),
            jobs,
            root=tmp_path,
            run_name="early",
            progress=interrupt,
            on_unfinished=unfinished.append,
        )
    with pytest.raises(KeyboardInterrupt):
        resume(tmp_path / "early", interrupt, unfinished.append)
    assert (
        unfinished
        == [
            FitRun(
                folder=str(tmp_path / "early"),
                emulated=unfinished[0].emulated,
                jobs=(),
                unplayed=("one", "other"),
            )
        ]
        * 2
    )
    assert "0 of 2 jobs are finished" in explain_resuming(unfinished[0])
    assert "one has no saved state yet" in explain_resuming(unfinished[0])
    assert "prints the table again" in explain_resuming(
        msgspec.structs.replace(unfinished[0], unplayed=())
    )
    (tmp_path / "early" / "nodes" / "one" / "cloud").mkdir(parents=True)
    (tmp_path / "early" / "nodes" / "one" / "cloud" / "records.json").touch()
    assert f"--resume {tmp_path / 'early'}` continues from there" in explain_resuming(unfinished[0])


def test_a_later_job_of_an_older_run_keeps_the_layout_of_its_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Version 0.4.0 stored no facts for it. A job without a checkpoint is built anew."""
    folder = create_run(tmp_path, load_scenario("calm"), command=["drlctl"], seeds=[0], name="old")
    first, _ = resolve_job(FitJob(name="first"))
    jobs = (first, FitJob(name="begun"), FitJob(name="waiting"))
    (folder.path / JOBS_NAME).write_bytes(msgspec.json.encode(jobs))
    (folder.nodes / "begun" / "cloud").mkdir(parents=True)
    (folder.nodes / "begun" / "cloud" / "rounds.json").touch()

    def begin_the_last(_nodes: object, ledger: FitLedger, *rest: Any) -> None:
        assert [job.facts for job in ledger.remaining] == [first.facts, first.facts, None]
        rest[-1](resolve_job(ledger.remaining[-1])[0])

    monkeypatch.setattr(fitting, "launch_nodes", lambda *_, **__: nullcontext())
    monkeypatch.setattr(fitting, "ensure_models", lambda *_: [])
    monkeypatch.setattr(fitting, "warm_up", lambda *_: None)
    monkeypatch.setattr(fitting, "run_remaining", begin_the_last)
    resume(folder.path, lambda text, share: None, lambda run: None)
    assert all(job.facts for job in fitting.read_jobs(folder))


@pytest.mark.long
def test_ctrl_c_ends_a_comparison_and_its_nodes(digits_model: Path, tmp_path: Path) -> None:
    """Ctrl-C ends a run and its nodes, with exit code 130."""
    command = [
        sys.executable,
        "-m",
        "drlctl",
        "study",
        "fit",
        "--set=fit.data.num_clients=2",
        "--out",
        str(tmp_path),
        "--name",
        "cut",
    ]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT
    ) as process:
        assert process.stderr is not None
        assert any("starting nodes" in line for line in process.stderr)
        until(lambda: len(psutil.Process(process.pid).children()) > 0)
        nodes = psutil.Process(process.pid).children()
        process.send_signal(signal.SIGINT)
        message = process.communicate(timeout=60.0)[1]

    assert process.returncode == 130, message
    assert f"`drlctl fit --resume {tmp_path / 'cut'}` starts it again" in message
    assert not any(node.is_running() for node in nodes)


def test_ctrl_c_ends_a_process_that_is_just_being_started(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    def interrupted(*arguments: Any, start: Any = subprocess.Popen, **options: Any) -> Any:
        started.append(start(*arguments, **options))
        signal.raise_signal(signal.SIGINT)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", interrupted)
    with pytest.raises(KeyboardInterrupt):
        Process([sys.executable, "-c", "input()"], name="cloud node")
    assert started[0].poll() is not None


def test_errors_have_the_output_of_an_ended_node() -> None:
    """If a node ended, the error has its last output, in place of a timeout alone."""
    dying = "import sys; print('{\"ready\": true}', flush=True); sys.exit('out of memory')"
    killed = "import os; print('{\"ready\": true}', flush=True); os.kill(os.getpid(), 9)"
    with RunningNodes() as nodes:
        raise_if_node_ended(nodes, PeerLost("tcp://x did not answer"))
        nodes.processes["cloud"] = process = Process(
            [sys.executable, "-c", dying], name="cloud node"
        )
        until(lambda: not process.alive)
        with pytest.raises(
            SystemFailure,
            match="cloud node ended with exit code 1: out of memory; so tcp://x did not answer",
        ):
            raise_if_node_ended(nodes, PeerLost("tcp://x did not answer"))

        process.stop()
        nodes.processes["cloud"] = process = Process(
            [sys.executable, "-c", killed], name="cloud node"
        )
        until(lambda: not process.alive)
        with pytest.raises(SystemFailure, match=r"cloud node ended by signal 9 \(Killed\); so"):
            raise_if_node_ended(nodes, PeerLost("tcp://x did not answer"))
