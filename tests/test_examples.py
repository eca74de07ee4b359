"""The examples run: each script in a process of its own, as users start it, and the notebook."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import drlctl
from drlctl.runtime.models.datasets.arrays import read_arrays
from tests.support.docs import EXAMPLE_TIMEOUT_S, ROOT, run_example
from tests.support.live.processes import up
from tests.support.models.dataset_writers import write_cifar, write_idx

pytestmark = pytest.mark.long

OLD_RUN = Path(__file__).parent / "experiments" / "old_run"


def test_every_example_is_tested() -> None:
    """A new script needs a test here."""
    text = Path(__file__).read_text(encoding="utf-8")
    tested = set(re.findall(r'run_example\(\s*"(\w+)"', text))
    assert {path.stem for path in (ROOT / "examples").glob("*.py")} <= tested


def test_the_loop_of_the_readme(capsys: pytest.CaptureFixture[str]) -> None:
    code = (
        (ROOT / "README.md")
        .read_text(encoding="utf-8")
        .partition("```python\n")[2]
        .partition("```")[0]
    )
    exec(code, {})
    assert capsys.readouterr().out.startswith("cost of the episode: ")


def test_convert_data(tmp_path: Path) -> None:
    images = np.random.default_rng(0).integers(0, 256, (2, 3, 32, 32), np.uint8)
    write_idx(tmp_path, "t10k", images[:, 0], np.array([3, 7]), packed=True)
    write_cifar(tmp_path / "data_batch_1.bin", images, [3, 7])
    (tmp_path / "s01").mkdir()
    (tmp_path / "s01/s01_01_sp.csv").write_text("header\n" + 300 * "1,2,3,4,5,6,0,TURNING\n")
    for kind in ("idx", "cifar", "sensors"):
        run_example("convert_data", kind, str(tmp_path), str(tmp_path / "out"))

    for part, expected in (("test", images[1, 0]), ("train", images[1].transpose(1, 2, 0))):
        with Image.open(next((tmp_path / "out" / part / "7").iterdir())) as image:
            np.testing.assert_array_equal(image, expected)
    np.testing.assert_array_equal(read_arrays(tmp_path / "out/s01.npz").labels, [3, 3])


def test_gym_loop() -> None:
    """One episode of 300 requests."""
    assert "decisions, mean cost" in run_example("gym_loop")


def test_train_sb3(tmp_path: Path) -> None:
    agent = str(tmp_path / "agent.zip")
    assert "mean cost of a request" in run_example(
        "train_sb3", "--timesteps", "64", "--num-envs", "2", "--out", agent
    )
    assert len(drlctl.simulate("congested", agent)) == 300


def test_own_agent(tmp_path: Path) -> None:
    printed = run_example(
        "own_agent",
        "--timesteps",
        "64",
        "--num-envs",
        "2",
        "--episodes",
        "2",
        "--out",
        str(tmp_path),
    )
    assert "20 requests/s: ppo against greedy: +" in printed


def test_search_settings(tmp_path: Path) -> None:
    """A trial leaves a bundle, and the script prints the command that repeats it."""
    pytest.importorskip("optuna", reason="needs the extra `ci`")
    scenario = tmp_path / "short.toml"
    keys = (
        'extends = "calm"\nname = "short"\nqueue_factors = [1, 0.3, 6]\nworkload.num_requests ='
        " 10\ntraining.num_envs = 4\n"
    )
    scenario.write_text(keys, encoding="utf-8")
    printed = run_example(
        "search_settings",
        str(scenario),
        "--trials",
        "1",
        "--timesteps",
        "96",
        "--out",
        str(tmp_path),
    )
    assert f"drlctl train {scenario} --set training.settings.learning_rate=" in printed
    assert (tmp_path / "trial-0" / "bundle").is_dir()


def test_own_heuristic() -> None:
    """Greedy is clearly cheaper than a rule that minimises energy only."""
    line = run_example("own_heuristic").splitlines()[-1]
    assert line.startswith("frugal against greedy: +")


def test_cost_weights() -> None:
    """A higher weight of energy makes greedy spend less of it."""
    rows = [line.split() for line in run_example("cost_weights").splitlines()[1:]]
    assert float(rows[-1][1]) < float(rows[0][1])


def test_plot_run(tmp_path: Path) -> None:
    """Both files are written into the run's folder."""
    run = shutil.copytree(OLD_RUN, tmp_path / "run")
    assert r"\begin{tabular}" in run_example("plot_run", str(run))
    assert (run / "cost.pdf").read_bytes().startswith(b"%PDF")
    assert (run / "table.tex").exists()


@pytest.mark.live
def test_ask_system(tmp_path: Path, digits_model: Path) -> None:
    """Five responses of a running system."""
    with up(tmp_path, "local"):
        lines = run_example("ask_system").splitlines()
    assert len(lines) == 5
    assert all(line.startswith("answer 7") and "ms  decision " in line for line in lines)


@pytest.mark.live
def test_federated(tmp_path: Path) -> None:
    """Two clients, two rounds."""
    printed = run_example("federated", "--rounds", "2", "--clients", "2", "--out", str(tmp_path))
    assert "2 rounds in" in printed


@pytest.mark.live
def test_own_strategy(tmp_path: Path) -> None:
    """The file has only classes, which `drlctl fit` runs."""
    assert not run_example("own_strategy")
    strategy = f"{ROOT}/examples/own_strategy.py:Cyclic"
    options = (
        "--clients",
        "1",
        "--rounds",
        "2",
        "--tau",
        "1",
        "--strategy",
        strategy,
        "--name",
        "own",
    )
    subprocess.run(
        [sys.executable, "-m", "drlctl", "fit", "calm", *options],
        cwd=tmp_path,
        timeout=EXAMPLE_TIMEOUT_S,
        check=True,
    )
    assert "own_strategy.py:Cyclic@" in (tmp_path / "runs/own/summary.json").read_text()


def test_notebook(tmp_path: Path) -> None:
    """Its cells run, one after the other."""
    cells = json.loads((ROOT / "examples" / "exploring.ipynb").read_text(encoding="utf-8"))["cells"]
    code = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        env={**os.environ, "MPLBACKEND": "Agg"},
        capture_output=True,
        text=True,
    )
    assert "requests were answered" in done.stdout, done.stderr
