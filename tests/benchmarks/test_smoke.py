"""Each benchmark runs at a tiny size, so that a change of the product cannot break it unnoticed.

No figure is judged.
"""

from __future__ import annotations

import ast
import gzip
import importlib
import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
import typer.main
from msgspec.structs import replace
from PIL import Image

from benchmarks.__main__ import find_benchmarks
from benchmarks.network.namespaces import why_impossible
from benchmarks.policies.in_process import Federated
from drlctl.cli import app
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.pairing import ProfiledScenario
from drlctl.experiments.pretraining.scenarios import SampledScenario
from drlctl.runtime.messages import DataSpec, FitJob
from drlctl.runtime.models.datasets import load_dataset
from tests.support.envs.jobs import with_job
from tests.support.envs.simulated_job import JOB
from tests.support.models.adapted import BODY, SIGNATURE, add_from_text, colours
from tests.support.models.onnx_files import EYE
from tests.support.models.pretrained import FACTORY, pretrained

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
TINY = """extends = "calm"
name = "tiny"
workload = { num_requests = 6, rate_per_s = 40.0, burst_rate_per_s = 40.0 }
training = { timesteps = 96, num_envs = 4 }
evaluation.num_requests = 6
"""
RUN_ELSEWHERE = {
    "busy_site": "benchmarks/test_busy_site.py",
    "cameras": "benchmarks/test_cameras.py",
    "many_devices": "drlctl/controller/test_many_devices.py",
    "neighbours": "benchmarks/test_neighbours.py",
    "onnx_operators": "conformance/test_onnx_operators.py",
    "outages": "benchmarks/test_outages.py",
    "replay": "benchmarks/test_replay.py",
    "sites": "benchmarks/test_sites.py",
}
ONLY_STARTED = (
    "backends",
    "cascades",
    "exactness",
    "fit_speakers",
    "forms",
    "gaps",
    "joining",
    "libraries",
    "links",
    "live_goals",
    "peers",
    "real_models",
    "releases",
    "request_cost",
    "round_overhead",
    "shops",
    "site_changes",
    "text_batches",
    "with_and_without",
)
"""These need downloads, other makers' programs or root, and take minutes at any size."""
OTHER_PROGRAMS = (
    "--data-binary",
    "--file",
    "--fixed-strings",
    "--null",
    "--only-matching",
    "--recursive",
    "--text",
)
"""The options that they give to curl and grep."""

Run = Callable[..., str]


def import_benchmark(name: str) -> ModuleType:
    """The module with a benchmark's `main`."""
    benchmark = find_benchmarks()[name]
    is_package = benchmark.source.stem == "__main__"
    return importlib.import_module(
        f"{benchmark.module}.__main__" if is_package else benchmark.module
    )


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a benchmark's `main` with a command line and with other values of its constants, and
    returns what it prints.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    Path("tiny.toml").write_text(TINY, encoding="utf-8")

    def run_main(line: str, *arguments: object, **constants: object) -> str:
        module = import_benchmark(line.split(maxsplit=1)[0])
        for name, value in constants.items():
            monkeypatch.setattr(module, name, value)
        monkeypatch.setattr(sys, "argv", line.split())
        module.main(*arguments)
        return capsys.readouterr().out

    return run_main


def test_every_benchmark_has_a_test() -> None:
    here = {name for name in find_benchmarks() if f"test_{name}" in globals()}
    assert {*here, *RUN_ELSEWHERE, *ONLY_STARTED} == set(find_benchmarks())
    for name, file in RUN_ELSEWHERE.items():
        assert re.search(
            rf"from benchmarks\.\w+(\.| import ){name}",
            (ROOT / "tests" / file).read_text(encoding="utf-8"),
        )


def list_options(command: Any) -> set[str]:
    own = {
        name
        for parameter in command.params
        for name in (*parameter.opts, *parameter.secondary_opts)
    }
    return own.union(*map(list_options, getattr(command, "commands", {}).values()))


@pytest.mark.parametrize("name", ONLY_STARTED)
def test_a_large_benchmark_starts_and_names_options_that_exist(
    name: str, run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        with pytest.raises(SystemExit, match=r"^0$"):
            run(f"{name} --help")
    except ModuleNotFoundError as exc:
        assert not str(exc.name).startswith(("drlctl", "benchmarks"))  # noqa: PT017
        pytest.skip(f"needs {exc.name}")

    option = re.compile(r"(?<![\w-])--[a-z][\w-]+")
    own = option.findall(capsys.readouterr().out)
    tree = ast.parse(inspect.getsource(import_benchmark(name)))
    texts = " ".join(str(node.value) for node in ast.walk(tree) if isinstance(node, ast.Constant))
    assert not set(option.findall(texts)) - {
        *own,
        *list_options(typer.main.get_command(app)),
        *OTHER_PROGRAMS,
    }


@pytest.mark.live
@pytest.mark.skipif(sys.platform != "linux", reason="it pins processes to a core")
def test_attainment(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks.serving.attainment import Traffic

    monkeypatch.setattr("os.sched_setaffinity", lambda *_: None)
    printed = run("attainment --seconds 0.5", TRAFFIC=[Traffic("few", 4, 4, 2)], SETTLE_S=0.5)
    assert "| `Client` | few |" in printed


def test_baselines(run: Run) -> None:
    assert "best fixed in hindsight" in run("baselines tiny.toml --seeds 1 --episodes 2")


def test_codecs(run: Run, digits_model: Path) -> None:
    assert "int8+zstd" in run("codecs", 1)


@pytest.mark.filterwarnings("default")
def test_compression(run: Run) -> None:
    from benchmarks.models.compression import FIT

    digits = load_dataset("digits")
    few = replace(
        digits, splits={name: part.select_rows(slice(8)) for name, part in digits.splits.items()}
    )
    printed = run(
        "compression digits out",
        load_dataset=lambda _: few,
        FIT=replace(FIT, epochs=1, batch_size=2),
        FORMS={},
    )
    assert "int8  test accuracy" in printed


def test_daemon(run: Run) -> None:
    assert "class, in its own process" in run("daemon", ROUNDS=2, REPEATS=2)


def test_decision_reuse(run: Run) -> None:
    assert "| a quarter |" in run("decision_reuse --count 1", LOAD_SHARES={"a quarter": 0.25})


def test_exits(run: Run) -> None:
    torch.save(pretrained().state_dict(), "weights.pt")
    for number in range(120):
        file = Path("images", str(number % 2), f"{number}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (32, 32), (number, 200 * (number % 2), 0)).save(file)
    assert "| trained |" in run(f"exits weights.pt images --network {FACTORY} --epochs 1")


def test_fleets(run: Run) -> None:
    assert "pretrained" in run("fleets tiny.toml --devices 2 --episodes 2")


@pytest.fixture
def tiny_scenarios(run: Run) -> Callable[..., dict[str, ProfiledScenario]]:
    """Writes a trace into the current folder, and replaces `load_scenarios`."""
    Path("traces.jsonl.gz").write_bytes(
        gzip.compress(json.dumps({"direction": "up", "t": [0, 1, 2], "mbps": [5, 1, 9]}).encode())
    )
    return lambda: {"tiny": ProfiledScenario(*resolve("tiny.toml", None))}


def test_pretrained(run: Run) -> None:
    pair = resolve("tiny.toml", None)
    tiny = SampledScenario(*pair, build_action_set_costs(*pair).decisions)
    assert "| fine-tuned |" in run(
        "pretrained --fine-tune 96", select_judged=lambda *_: [(tiny, 0)], NUM_EPISODES=4
    )


def test_published(run: Run) -> None:
    assert "| `neurosurgeon` |" in run("published tiny.toml --episodes 2")


def test_learning(run: Run) -> None:
    assert "| tiny.toml |" in run("learning tiny.toml --seeds 1 --episodes 4")
    assert Path("runs/learning/curves.png").exists()


def test_tasks(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drlctl.experiments.spread.count_usable_processors", lambda: 1)
    table = run(
        "tasks drlctl/EarlyExit-v0 --seeds 1 --steps 256", NUM_ENVS=16, CHECKPOINT_SHARES=(0.0,)
    )
    assert "| untrained PPO | PPO | DQN | A2C |" in table
    assert list(Path("runs/benchmarks").glob("*/tasks.png"))


def test_blocked_uplink(run: Run) -> None:
    table = run("blocked_uplink --seeds 1 --steps 256", NUM_ENVS=16, NUM_FRAMES=2)
    assert "| rule that knows the phase | 0.3" in table


def test_goals(run: Run, tiny_scenarios: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drlctl.agents.tuning.goal_prices.NUM_REQUESTS", 20)
    budgets = {"tiny": {"energy_joules": 0.05}}
    table = run(
        "goals .", load_scenarios=tiny_scenarios, NUM_REQUESTS=20, NUM_DRIVES=2, BUDGETS=budgets
    )
    assert "| best weights |" in table


def test_int8_accuracy(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    add_from_text(
        tmp_path,
        "net",
        f"{SIGNATURE} {{ {BODY} }}",
        colours(tmp_path),
        EYE[::-1],
        preprocess="imagenet",
    )
    assert "fp32" in run("int8_accuracy net colours")


def test_ladder(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    text = f"{SIGNATURE} {{ {BODY} }}"
    add_from_text(tmp_path, "net", text, colours(tmp_path), EYE[::-1], preprocess="imagenet")
    assert "| net | webp30 |" in run("ladder colours net --images images.csv.gz")
    assert b"webp30 agrees" in gzip.decompress(Path("images.csv.gz").read_bytes())


def test_keys(run: Run) -> None:
    assert "1 MB" in run("keys", ROUNDS=1, REPEATS=1)


@pytest.mark.timed
def test_overhead(run: Run) -> None:
    assert "fp32 x2 d2-e5" in run("overhead", ROUNDS=1, REPEATS=2)


def test_sim_speed(run: Run) -> None:
    assert "event-driven simulator" in run("sim_speed", 2, "tiny.toml", NUM_EPISODES=1, FLEET=2)


def test_tau(run: Run) -> None:
    profiled = with_job(*resolve("tiny.toml", None), JOB)
    assert "threshold tau" in run(
        "tau --trainings 0 --episodes 2 --hindsight 0", ensure_pair=lambda *_, **__: profiled
    )


def test_the_real_training_of_tau_learns() -> None:
    job = Federated(FitJob(data=DataSpec(num_clients=2, partition="iid")))
    before = job.test_loss()
    job.advance(20, compare=False)
    assert job.test_loss() < before


def test_tcp() -> None:
    if reason := why_impossible():
        pytest.skip(reason)
    code = (
        "from benchmarks.network import tcp; tcp.CASES = tcp.CASES[:1]; tcp.NUM_PAYLOADS = 4;"
        " tcp.MEAN_PAUSE_S = 0.01; tcp.main()"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert "150 kB" in done.stdout, done.stderr


@pytest.mark.live
def test_poison(tmp_path: Path) -> None:
    """Its exit code depends on timings. The first poison crashes a worker."""
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.serving.poison", "--seconds=3"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "'crash'), '400')" in done.stdout
    assert "goodput at ten times the capacity" in done.stdout


def test_without_drlctl(run: Run) -> None:
    assert "server only, one device: 1 of 1" in run("without_drlctl --first 200008 --count 1")
