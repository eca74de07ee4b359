"""Tests of whole systems: `drlctl up`, `drlctl serve`, `drlctl infer` and `drlctl node`."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from PIL import Image

from drlctl.agents.learned.bundle import save_bundle
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidDecision, UnknownModel
from drlctl.runtime.files import cache_dir
from drlctl.runtime.messages import Breakdown, Decision, Outcome
from drlctl.runtime.profiling.profile import save_profile
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.system.inference import latency_steps, parse_decision
from tests.drlctl.bundles import make_bundle
from tests.drlctl.conftest import RunHere
from tests.drlctl.processes import ANSWER_LIMIT_S, ENVIRONMENT, START_LIMIT_S, daemon, run_cli, until
from tests.envs.profiles import make_profile

pytestmark = pytest.mark.timed

SCENARIO = """
name = "real"
model = "digits-cnn"
[topology]
telemetry_period_s = 0.05
decision_budget_s = 0.2
"""


@pytest.fixture
def scenario_path(tmp_path: Path) -> Path:
    """A scenario without emulation."""
    path = tmp_path / "real.toml"
    path.write_text(SCENARIO)
    return path


@pytest.fixture
def picture(tmp_path: Path, digits_model: Path) -> tuple[Path, str]:
    """A test image as a PNG file, and its label."""
    examples = load_examples(digits_model, "test")
    Image.fromarray(examples.images[0, 0, 0]).save(tmp_path / "digit.png")
    return tmp_path / "digit.png", load_manifest(digits_model).classes[examples.labels[0]]


class Up:
    """`drlctl up` as a child process, in a folder with modules that have the names of drlctl's and the standard library's."""

    def __init__(self, scenario: Path, state: Path, *options: str) -> None:
        command = [
            sys.executable,
            "-P",
            "-m",
            "drlctl",
            "up",
            str(scenario),
            "--state",
            str(state),
            "--logs",
            str(state.parent / "logs"),
            *options,
        ]
        project = state.parent / "project"
        for name in ("agents", "drlctl", "envs", "random", "runtime"):
            (project / name).mkdir(parents=True, exist_ok=True)
            (project / name / "__init__.py").write_text("raise ImportError('this is not what drlctl imports')")
        environment = ENVIRONMENT | {"DRLCTL_CACHE": str(cache_dir())}  # which a test may have set
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment, cwd=project)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise AssertionError(self.process.communicate()[1].decode())
        self.ready = json.loads(line)
        self.nodes = [psutil.Process(pid) for pid in self.ready["pids"].values()]


@contextlib.contextmanager
def up(scenario: Path, state: Path, *options: str) -> Iterator[Up]:
    """A context manager for a running system."""
    running = Up(scenario, state, *options)
    try:
        yield running
    finally:
        if running.process.poll() is None:
            running.process.terminate()
        running.process.communicate()


def gone(process: psutil.Process) -> bool:
    """Whether a process has ended."""
    return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE


def test_a_picture_through_a_running_system(
    digits_model: Path, scenario_path: Path, tmp_path: Path, picture: tuple[Path, str], run_here: RunHere
) -> None:
    """`infer` finds the running system, gives the right answer and a breakdown, and accepts a decision."""
    state = tmp_path / "running.json"
    with up(scenario_path, state) as running:
        done = run_cli("infer", str(picture[0]), "--state", str(state), "--no-ink", "--json")
        answer = json.loads(done.stdout)
        assert (done.returncode, answer["answer"]) == (0, picture[1])
        assert answer["outcome"]["decided_by"] in ("policy", "controller"), "the controller answers until the device has its bundle"
        assert answer["emulated"] is False
        decided = run_cli("infer", str(picture[0]), "--address", running.ready["addresses"]["device"], "--decision", "int8 x1 d2-e5")
        assert decided.returncode == 0
        assert "int8 x1 d2-e5" in decided.stdout
        assert "edge compute" in decided.stdout
        bad = run_here("infer", str(picture[0]), "--state", str(state), "--decision", "fp32 x1 d2-e6", cwd=tmp_path)
        assert bad.returncode == 65
        again = run_here("up", str(scenario_path), "--state", str(state), cwd=tmp_path)
        assert again.returncode == 78
        assert str(running.process.pid) in again.stderr
        running.process.send_signal(signal.SIGTERM)
        assert "decisions by the generalist" in running.process.communicate(timeout=ANSWER_LIMIT_S)[1].decode()
        assert running.process.returncode == 0
    assert not state.exists()
    assert all(gone(node) for node in running.nodes)


def test_a_killed_launcher_leaves_nothing(
    digits_model: Path, scenario_path: Path, tmp_path: Path, picture: tuple[Path, str], run_here: RunHere
) -> None:
    """If `up` is killed, its nodes and controller end, and the state file counts as stale."""
    save_bundle(make_bundle(), tmp_path / "bundle")
    state = tmp_path / "running.json"
    with up(scenario_path, state, "--bundle", str(tmp_path / "bundle")) as running:
        children = psutil.Process(running.process.pid).children(recursive=True)
        assert len(children) == 4
        running.process.kill()
        running.process.wait()
        until(lambda: all(gone(child) for child in children))
        assert state.exists()
        alone = run_here("infer", str(picture[0]), "--state", str(state), cwd=tmp_path)
        assert alone.returncode == 69
        assert "`drlctl up` in another terminal" in alone.stderr


def test_a_killed_process_starts_again(digits_model: Path, scenario_path: Path, tmp_path: Path, picture: tuple[Path, str]) -> None:
    """The edge and the controller return to their addresses, and their logs say what happened."""
    save_bundle(make_bundle(), tmp_path / "bundle")
    image, on_edge = load_examples(digits_model, "test").images[0], Decision(model="digits-cnn", variant="int8", cuts=(0, 7), exit=2)
    with (
        up(scenario_path, tmp_path / "running.json", "--bundle", str(tmp_path / "bundle"), "--max-drift", "inf") as running,
        Context() as context,
        Session(context, running.ready["addresses"]["device"]) as session,
    ):
        until(lambda: session.infer("digits-cnn", image, 5.0, on_edge).status == "ok")
        nodes = {node.pid for node in running.nodes}
        (controller,) = [child for child in psutil.Process(running.process.pid).children() if child.pid not in nodes]
        controller.kill()
        running.nodes[list(running.ready["pids"]).index("edge")].kill()
        until(lambda: session.infer("digits-cnn", image, 5.0, on_edge).status != "ok")
        until(lambda: session.infer("digits-cnn", image, 5.0, on_edge).status == "ok", START_LIMIT_S)
        until(lambda: session.status().policy.controller == "connected", START_LIMIT_S)
        until(lambda: session.infer("digits-cnn", image, 5.0).decided_by == "policy")
        running.process.terminate()
        said = running.process.communicate(timeout=ANSWER_LIMIT_S)[1].decode()
    assert "a process ended process=edge" in said
    assert "a process runs again process=controller" in said
    assert "a node is lost" in (tmp_path / "logs" / "device.log").read_text()


def test_the_device_falls_back_to_greedy_when_its_controller_hangs(
    digits_model: Path, scenario_path: Path, tmp_path: Path, picture: tuple[Path, str]
) -> None:
    """If the daemon does not answer within the decision budget, greedy decides, until the daemon answers again."""
    scenario = load_scenario(scenario_path)
    save_profile(make_profile(scenario), tmp_path / "profile.json")
    save_bundle(make_bundle(), tmp_path / "bundle")
    state, image = tmp_path / "running.json", load_examples(digits_model, "test").images[0]
    with (
        daemon(tmp_path / "bundle", "--policy", "generalist", "--max-drift", "inf") as controller,  # the bundle is for other links
        up(scenario_path, state, "--controller", controller.address, "--profile", str(tmp_path / "profile.json")) as running,
        Context() as context,
        Session(context, running.ready["addresses"]["device"]) as session,
    ):
        until(lambda: session.infer("digits-cnn", image, 5.0).decided_by == "controller")
        controller.signal(signal.SIGSTOP)
        before = session.status().counters
        outcome = session.infer("digits-cnn", image, 5.0)
        after = session.status().counters
        assert (outcome.status, outcome.decided_by) == ("ok", "fallback")
        assert after["decision_timeouts"] == before.get("decision_timeouts", 0) + 1
        assert outcome.breakdown.decision_s >= scenario.topology.decision_budget_s
        assert outcome.decision is not None
        # a device without greedy would run all of fp32 itself, which greedy never chooses here
        assert (outcome.decision.variant, outcome.decision.cuts) != ("fp32", (7, 7))
        controller.signal(signal.SIGCONT)
        until(lambda: session.infer("digits-cnn", image, 5.0).decided_by == "controller")


def test_a_bundle_can_come_up_with_the_system(digits_model: Path, scenario_path: Path, tmp_path: Path, picture: tuple[Path, str]) -> None:
    """`up --bundle` also starts the controller, whose policy both devices get."""
    save_bundle(make_bundle(), tmp_path / "bundle")
    scenario_path.write_text(SCENARIO + "num_devices = 2\n")
    state = tmp_path / "running.json"
    with up(scenario_path, state, "--bundle", str(tmp_path / "bundle"), "--max-drift", "inf") as running:  # it is for other links
        addresses = json.loads(state.read_text())["addresses"]
        assert addresses == running.ready["addresses"]
        assert sorted(addresses) == ["cloud", "device", "device-1", "edge"]
        for where in (("--state", str(state)), ("--address", addresses["device-1"])):
            done = run_cli("infer", str(picture[0]), *where, "--json")
            assert json.loads(done.stdout)["outcome"]["decided_by"] == "policy"
        running.process.send_signal(signal.SIGINT)
        assert running.process.wait(ANSWER_LIMIT_S) == 0
    assert all(gone(node) for node in running.nodes)


def test_a_profile_of_another_topology_is_refused(digits_model: Path, scenario_path: Path, tmp_path: Path, run_here: RunHere) -> None:
    """`up` refuses a profile of another topology."""
    save_profile(make_profile(), tmp_path / "profile.json")
    profile, state = str(tmp_path / "profile.json"), str(tmp_path / "x.json")
    done = run_here("up", str(scenario_path), "--profile", profile, "--state", state, cwd=tmp_path)
    assert done.returncode == 65
    assert "drlctl profile" in done.stderr


def test_one_node_by_hand(digits_model: Path, tmp_path: Path) -> None:
    """`drlctl node` serves one tier until SIGTERM, without emulation by default."""
    command = [sys.executable, "-m", "drlctl", "node", "--tier", "cloud", "--listen", "tcp://127.0.0.1:*"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT)
    try:
        assert process.stdout is not None
        ready = json.loads(process.stdout.readline())
        with Context() as context, Session(context, ready["address"]) as session:
            status = session.status()
        process.terminate()
        process.communicate(timeout=ANSWER_LIMIT_S)
    finally:
        process.kill()
    assert (status.tier, status.pid, status.emulated) == ("cloud", process.pid, False)
    assert process.returncode == 0


@pytest.mark.parametrize(
    "text", ["", "fp32", "fp32 x1", "fp32/1,2/0", "fp32 x0 d-1-e2", "fp32 x1 d5-e2", "fp32 x9 d1-e2", "fp32 x2 d1-e2 zip"]
)
def test_a_decision_that_cannot_be_is_refused(digits_model: Path, text: str) -> None:
    """Malformed decisions, and those that the model cannot execute, are refused."""
    with pytest.raises(InvalidDecision):
        parse_decision(text, load_manifest(digits_model))


def test_a_decision_is_read_as_it_is_printed(digits_model: Path) -> None:
    """With an exit by confidence and a codec too."""
    manifest = load_manifest(digits_model)
    for early_exit, codec in ((False, "identity"), (True, "int8+zstd")):
        decision = Decision(model=manifest.model, variant="int8", cuts=(2, 5), exit=1, early_exit=early_exit, codec=codec)
        assert parse_decision(decision.label(), manifest) == decision


def test_an_unknown_variant_is_named(digits_model: Path) -> None:
    """The error for an unknown variant lists the existing ones."""
    with pytest.raises(UnknownModel, match="int8"):
        parse_decision("fp8 x2 d1-e2", load_manifest(digits_model))


def test_parts_are_in_the_order_of_the_path() -> None:
    """The latency_steps of a breakdown are in the order of the request's path, without those that took no time."""
    breakdown = Breakdown(client_s=0.1, compute_s=(0.2, 0.3, 0.0), transfer_s=(0.4, 0.0), postprocess_s=0.5)
    named = latency_steps(Outcome(request_id=1, status="ok", breakdown=breakdown))
    assert named == [("client", 0.1), ("device compute", 0.2), ("uplink transfer", 0.4), ("edge compute", 0.3), ("postprocess", 0.5)]
    assert sum(seconds for _, seconds in named) == pytest.approx(breakdown.total_s())
