"""Jobs on a site with a user's model and a device's data, and the policy that learns their tau."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import pytest
from safetensors.torch import load_file

from drlctl import Client
from drlctl.agents.learned.bundle import load_bundle
from drlctl.commands.fit_options import as_settings, load_site_job
from drlctl.controller.dashboard.training import read_latest_job
from drlctl.envs.job_config import TAUS, JobConfig
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.run import read_fit_run
from drlctl.operate.founding import issue_token, prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.operate.releasing import follow
from drlctl.releases.publishing import publish
from drlctl.runtime.errors import InvalidRelease, NotAllowed
from drlctl.runtime.messages import RoundRecord
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own, ensure_model
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.jobs.job_scenario import leave_out_slow_taus
from drlctl.workflows.jobs.site_job import read_site_job
from tests.support.live.cli import RunHere
from tests.support.live.processes import daemon, run_joined, use_home
from tests.support.training.shops import COLOURS, FACTORY, MEAN, STD, paint_shops, plain_scores

DESCRIPTION = (
    "fit.rounds=10",
    "fit.local.batch_size=8",
    "fit.local.learning_rate=0.03",
    "job.taus=[2, 10]",
    "job.record_s=0.01",
    "queue_factors=[1, 1, 1]",
    "training.num_envs=8",
)


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of the device of a site in tmp_path/site, which serves `shades`."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    settings = Settings(colours="rgb", mean=MEAN, std=STD, classes=(*COLOURS, "d", "e"))
    model = build_own(
        add_spec(FACTORY, ModelOptions(name="shades", shape=(1, 3, 8, 8), settings=settings))
    )
    data = paint_shops(tmp_path)["device-0"]
    (data / "train/red/phone.heic").touch()
    prepare_site(tmp_path / "site", f"tcp://127.0.0.1:{find_free_port()}", "127.0.0.1:0")
    publish(
        tmp_path / "site", [model], settings=[*DESCRIPTION, f"fit.data.classes={list(COLOURS)}"]
    )
    with ExitStack() as stack:
        stack.enter_context(use_home(tmp_path))
        controller = stack.enter_context(daemon(tmp_path / "site"))
        stack.enter_context(run_joined(controller, "edge", "--address", "127.0.0.1"))
        own = ("--data", f"shades={data}", "--allow-network", FACTORY, "--train-on", "cpu:1")
        yield stack.enter_context(run_joined(controller, "device", *own)).ready["address"]


@contextmanager
def keep_asking(device: str, folder: Path) -> Iterator[None]:
    is_over = threading.Event()

    def ask() -> None:
        with Client(device) as client:
            while not is_over.wait(0.01):
                client.infer(folder / "device-0/test/red/12.png", deadline_s=30.0)

    with ThreadPoolExecutor() as pool:
        asking = pool.submit(ask)
        try:
            yield
        finally:
            is_over.set()
        asking.result()


@pytest.mark.long
@pytest.mark.live
def test_without_a_bundle_the_default_lengthens_the_rounds_when_the_link_gets_slow(
    device: str, run_here: RunHere, tmp_path: Path
) -> None:
    def run(command: str) -> None:
        ran = run_here(*command.split(), cwd=tmp_path)
        assert ran.returncode == 0, ran.stderr

    def fit(name: str, options: str = "") -> list[RoundRecord]:
        with keep_asking(device, tmp_path):
            run(f"fit --no-build --name {name} --set fit.local.batch_size=2 {options}")
        (records,) = read_fit_run(RunFolder(tmp_path / "runs" / name))[1].values()
        return records

    def list_decided_taus(records: list[RoundRecord]) -> list[int]:
        return [record.tau for record in records if record.tau_by == "policy"]

    near = fit("near", "--rounds 20")
    fixed = fit("fixed", "--epochs 1 --rounds 20")
    assert [record.tau_by for record in fixed] == ["configuration"] * 20

    run("release --no-canary --set topology.uplink.delay_s=0.4")
    far = fit("far", "--rounds 6")
    assert far[0].tau == near[0].tau == 36 // 2, "a job begins with one epoch"
    assert max(list_decided_taus(far)) > median(list_decided_taus(near))


@pytest.mark.long
@pytest.mark.live
@pytest.mark.timeout(600)
def test_a_site_learns_tau_and_its_jobs_use_it(
    device: str, run_here: RunHere, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.agents.training.train.NUM_HELD_OUT", 4)
    monkeypatch.setattr("drlctl.agents.training.tau_agents.NUM_IMITATION_STEPS", 5)
    monkeypatch.setattr("drlctl.agents.tuning.tau_rules.NUM_EPISODES", 2)
    site = tmp_path / "site"

    def run(command: str, code: int = 0) -> str:
        ran = run_here(*command.split(), cwd=tmp_path)
        assert ran.returncode == code, ran.stderr
        return ran.stderr

    def read_rounds(name: str) -> list[RoundRecord]:
        (records,) = read_fit_run(RunFolder(tmp_path / "runs" / name))[1].values()
        return records

    with use_home(tmp_path / "laptop"):
        assert "join as a trainer" in run("fit shades", 78)
        run(f"join {issue_token(site, 'trainer', 600.0)[0]} --name ada")
        assert "is no site" in run("fit shades --release", 78)
        run("fit shades --no-build --name remote")
        assert len(read_rounds("remote")) == 10, "the site's [fit] holds for a trainer too"
        run(f"token revoke --member ada --site {site}")
        assert "was removed" in run("fit shades", NotAllowed.exit_code)

    assert "device leaves out 1 file" in run("fit --no-build --name first")
    tally = read_rounds("first")[-1].held_back["device"]
    state = load_file(tmp_path / "runs/first/weights.safetensors")
    assert (tally.num_correct, tally.loss) == pytest.approx(
        plain_scores(state, tmp_path / "device-0"), abs=1e-4
    )
    last = read_site_job(site, "shades")
    assert last is not None
    assert [record.tau for record in last.rounds] == 10 * [36 // 8]
    assert last.initial_loss > tally.loss

    trained = run("train --site --n-timesteps 64")
    assert trained.index("short jobs, for about") < trained.index("tau 10 (held out)")
    run("release --bundle runs/train/bundle --no-canary")
    run("evaluate --site --simulated --episodes 2 --policy greedy --name compared")
    compared = json.loads((tmp_path / "runs/compared/tau/summary.json").read_text())["policies"]
    assert set(compared) == {
        "learned",
        "learned, best fixed tau",
        "learned, decreasing tau",
        "learned, round-time tau",
        "learned, threshold tau",
    }

    learned = load_bundle(tmp_path / "runs/train/bundle").manifest.cost_model.job
    assert learned is not None
    refusal = run("fit --release --no-canary --name second", InvalidRelease.exit_code)
    assert refusal.index("--release needs two devices") < refusal.index("at least 2 clients, got 1")
    version = read_fit_run(RunFolder(tmp_path / "runs/second"))[0].version
    assert version is not None
    untrained = ensure_model(version.model)
    run(f"release {version.folder} --no-canary --force")
    assert ensure_model(version.model) == Path(version.folder), "the next job starts from it"
    run("rollback")
    assert ensure_model(version.model) == untrained
    run(f"release {version.folder} --no-canary --force --no-wait")
    assert ensure_model(version.model) == untrained, "its rollout may yet fail"
    follow(site, ReleaseFolder(site).read_last_order(), print)
    assert read_rounds("second")[0].tau == learned.tau
    assert load_site_job(site, [], "").fit.tau.rule == "decided"
    assert load_site_job(site, as_settings(tau="3"), "").fit.tau.rule == "fixed"

    with keep_asking(device, tmp_path):
        run(
            "fit --no-build --name third --rounds 30 --set fit.tau.rule=decided --set fit.tau.tau=7"
        )
    assert ensure_model(version.model) == Path(version.folder), (
        "the job has started from the version in use"
    )
    first, *_, final = read_rounds("third")
    assert first.tau == 7
    assert final.tau in learned.taus
    assert (first.tau_by, final.tau_by) == ("configuration", "policy")
    assert any(point.serving_s for point in read_latest_job(site).rounds)


@pytest.mark.parametrize(
    ("given", "step_s", "kept"),
    [
        (TAUS, 0.1, TAUS),
        (TAUS, 1.6, (1, 2, 5, 10)),
        (TAUS, 99.0, (1, 2)),
        ((1, 100), 1.6, (1, 100)),
    ],
)
def test_slow_devices_get_only_small_default_taus(
    given: tuple[int, ...], step_s: float, kept: tuple[int, ...]
) -> None:
    assert leave_out_slow_taus(JobConfig(taus=given), step_s).taus == kept


@pytest.mark.slow
def test_the_site_config_comes_between_the_defaults_and_the_options(
    digits_model: Path, tmp_path: Path
) -> None:
    prepare_site(tmp_path, "tcp://127.0.0.1:7000", "127.0.0.1:0")
    publish(
        tmp_path,
        [digits_model],
        settings=["fit.local.optimiser=sgd", "fit.local.epochs=3", "fit.data.source=stock"],
    )
    job = load_site_job(tmp_path, [], "").fit
    assert (job.model, job.data.source, job.local.optimiser, job.local.epochs) == (
        "digits-cnn",
        "stock",
        "sgd",
        3,
    )
    job = load_site_job(tmp_path, as_settings(tau="5"), "other").fit
    assert (job.data.source, job.local.epochs, job.tau.tau) == ("other", 0, 5)
