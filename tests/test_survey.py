"""The commands that docs/evaluate/studies.md names for the survey run at a tiny size, and each
technique shows its effect.

Rows that differ only in `--technique` run as one command, so that they share its nodes.
"""

from __future__ import annotations

import ast
import json
import re
import shlex
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.records import Record, group_by_policy, read_records
from drlctl.operate.local_site import launch_site
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.site_config import read_site_scenario
from drlctl.workflows.modelling.building import add_model
from tests.support.experiments.camera import draw_frames, write_detector
from tests.support.live.cli import RunHere, run_here  # noqa: F401
from tests.support.models.adapted import BODY, HALF_BLIND, SIGNATURE, add_from_text, colours
from tests.support.models.onnx_files import EYE, PLAIN, write

PAGE = Path(__file__).parents[1] / "docs" / "evaluate" / "studies.md"
TECHNIQUE = re.compile(r' --technique (?:"[^"]+"|\S+)')
SURVEY = (
    "levels", "centralised", "decentralised", "hybrid", "federated learning",
    "aggregation frequency control", "gradient compression", "DNN splitting",
    "knowledge transfer learning", "gossip training", "device-based", "edge-based", "edge-device",
    "edge-cloud", "model compression", "model partition", "model early exit", "edge caching",
    "input filtering", "model selection", "multi-tenancy", "application-specific optimisation",
)  # fmt: skip
"""Source: Zhou et al., Proceedings of the IEEE, 2019, sections III to V."""
TINY = """name = "tiny"
topology = { telemetry_period_s = 0.05, decision_budget_s = 2.0 }
codecs = []
workload = { deadline_s = 10.0, rate_per_s = 40.0, burst_rate_per_s = 40.0, num_requests = 30 }
evaluation = { seeds = [5], num_requests = 3, max_repeats = 0, keep_awake = false }
fit = { rounds = 2, tau.tau = 1, data.num_clients = 3 }
"""

Run = Callable[..., Any]


def read_table() -> str:
    section = (
        PAGE.read_text(encoding="utf-8")
        .partition("## The survey, row by row")[2]
        .partition("\n## ")[0]
    )
    return "\n".join(
        line for line in section.splitlines() if line.startswith("|") and "`drlctl " in line
    )


def read_commands() -> dict[str, str]:
    """A command without its techniques -> the options for the techniques of all its rows."""
    commands = defaultdict[str, str](str)
    for command in re.findall(r"`drlctl ([^`]+)`", read_table()):
        commands[TECHNIQUE.sub("", command)] += "".join(TECHNIQUE.findall(command))
    return dict(commands)


@pytest.fixture
def run(run_here: RunHere, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:  # noqa: F811
    """Runs a command of the page with further arguments, and returns its JSON."""
    monkeypatch.setattr("drlctl.runtime.profiling.profiler.LEAKAGE_EXAMPLES", 20)
    (tmp_path / "tiny.toml").write_text(TINY, encoding="utf-8")

    def run_command(command: str, more: str) -> Any:
        done = run_here(
            *shlex.split(f"{command} {read_commands()[command]} {more} --json"), cwd=tmp_path
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return run_command


def load_records() -> dict[str, list[Record]]:
    """The requests of the only run, by policy. All have a response."""
    (folder,) = Path("runs").iterdir()
    records = read_records(folder / "records.jsonl")
    assert not [record for record in records if record.failed]
    return group_by_policy(records)


def test_each_technique_has_a_command_and_each_command_a_test() -> None:
    assert not [name for name in SURVEY if name not in read_table()]
    nodes = ast.walk(ast.parse(Path(__file__).read_bytes()))
    runs = [
        node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) == "run"
    ]
    tested = {call.args[0].value for call in runs if isinstance(call.args[0], ast.Constant)}
    assert not set(read_commands()) - tested


@pytest.mark.long
@pytest.mark.live
def test_levels(run: Run) -> None:
    """Each level uses its links, for the same images, with the network that it has trained."""
    links = "--set topology.uplink.delay_s=0.001 --set topology.wan.delay_s=0.001"
    levels = run("study levels", f"tiny.toml --set fit.data.num_clients=1 {links}")["levels"]
    assert [level["inference"]["num_links"] for level in levels] == [2, 2, 1, 0, 2, 1, 0]
    assert [level["training"]["exposed"] > 0 for level in levels] == [True] * 4 + [False] * 3
    assert (levels[0]["inference"]["exposed"], levels[3]["inference"]["exposed"]) == (1, 0)
    for level in levels:
        assert level["served_accuracy"] == pytest.approx(level["training"]["accuracy"], abs=0.01)

    assert (
        len({tuple(record.example for record in records) for records in load_records().values()})
        == 1
    )


@pytest.mark.long
@pytest.mark.live
def test_training(run: Run) -> None:
    result = run("study fit", "tiny.toml")
    assert not result["left_out"]
    jobs = {job["name"]: job for job in result["jobs"]}
    assert all(job["rounds"] and job["accuracy"] is not None for job in jobs.values())
    plain = jobs.pop("federated")
    assert plain["raw_bytes"] == 0 < jobs.pop("centralised")["raw_bytes"]
    assert jobs.pop("gossip")["architecture"] == "gossip"
    assert jobs.pop("split")["architecture"] == "split"
    assert 0 < jobs.pop("hierarchical")["wan_up_bytes"] < plain["wan_up_bytes"] / 2
    assert jobs.pop("federated-adaptive-tau")["tau"].startswith("adaptive")
    assert jobs.pop("compressor-topk3+sign+ef")["uplink_up_bytes"] < plain["uplink_up_bytes"] / 5
    assert jobs.pop("transfer-2-layers-frozen")["accuracy"] > plain["accuracy"]
    assert jobs.pop("gradient-coding")["stragglers"] == "coded 1"
    assert jobs.pop("over-the-air-plus-10-dB")["air"] is not None
    assert jobs.pop("secure-aggregation")["masking_bytes"] > 0
    assert jobs.pop("private")["epsilon"] > 0
    assert not jobs


@pytest.mark.long
@pytest.mark.timed
def test_inference(run: Run) -> None:
    effects = {
        effect["technique"]: effect
        for effect in run("study techniques", "tiny.toml --seeds 5 --requests 15")
    }
    records = load_records()
    assert all(effect["on"]["sim_latency_abs_pct_error"] is not None for effect in effects.values())
    assert effects["codec int8+zstd"]["change"]["link_bytes"] < -0.6
    assert {record.decision.variant for record in records["variant int8: on"]} == {"int8"}
    assert all(min(record.breakdown.compute_s[:2]) > 0 for record in records["partition: on"])
    assert {record.exit for record in records["early exit: on"]} == {0}
    assert len({record.exit for record in records["confidence exits: on"]}) > 1
    for name in ("edge cache", "input filter"):
        assert effects[name]["off"]["reused_fraction"] == 0 < effects[name]["on"]["reused_fraction"]

    # Their effect is on latencies, which a busy host would blur.
    for name in ("multi-tenancy", "routes"):
        assert len(records[f"{name}: on"]) == 15


@pytest.mark.long
@pytest.mark.timed
def test_model_selection(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    images = colours(tmp_path)
    add_from_text(tmp_path, "small", f"{SIGNATURE} {{ {BODY} }}", images, HALF_BLIND, **PLAIN)
    large = write(tmp_path, f"{SIGNATURE} {{ {BODY} }}", order=EYE[::-1])
    add_model(
        str(large),
        ModelOptions(
            name="MODEL", data=images, other_models=("small=small",), settings=Settings(**PLAIN)
        ),
        ignore_progress,
    )
    small, cascade = run(
        "study techniques MODEL --set 'lossy.always=[\"small\"]'",
        "tiny.toml --seeds 5 --requests 15",
    )
    assert small["on"]["accuracy"] == cascade["off"]["accuracy"] < cascade["on"]["accuracy"] == 1


@pytest.mark.long
@pytest.mark.live
def test_video(
    run: Run,
    run_here: RunHere,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The spot stays for two frames, and fades at an eighth of the resolution."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    options = shlex.split(
        "--name DETECTOR --boxes rows --fit stretch --preprocess 0-1 --min-confidence 0.5"
    )
    added = run_here("models", "add", str(write_detector(tmp_path)), *options, cwd=tmp_path)
    assert added.returncode == 0, added.stderr
    draw_frames(tmp_path / "FRAMES")
    golden, fixed = run("study video FRAMES DETECTOR", "")["rows"]
    assert (fixed["settings"], fixed["accuracy"]) == (["DETECTOR at 16x16, 1 in 2"], 1)
    assert 0 < fixed["cost"]["uplink_bytes"] < golden["cost"]["uplink_bytes"] / 2


@pytest.mark.long
@pytest.mark.timed
def test_on_a_site(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The architectures of inference, a migration, and the switch for discovery, which
    tests/drlctl/operate/test_move.py tries.
    """
    site = tmp_path / "site"
    monkeypatch.setenv("DRLCTL_SITE", str(site))
    (tmp_path / "examples").symlink_to(PAGE.parents[2] / "examples")
    scenario = load_scenario(
        "local",
        settings=[
            "topology.edges.hall.cores=1",
            "topology.edges.yard.cores=1",
            "topology.routing=home",
        ],
    )
    with (
        launch_site(scenario, folder=site) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as device,
    ):
        patient = "--deadline 30s"
        assert (
            run("infer examples/seven.png --decision 'fp32 x2 d7-e7'", patient)["computed_on"]
            == "device"
        )
        assert (
            run("infer examples/seven.png --decision 'fp32 x2 d0-e7'", patient)["computed_on"]
            == "edge"
        )
        assert (
            run("infer examples/seven.png --decision 'fp32 x2 d3-e7'", patient)["computed_on"]
            == "device+edge"
        )
        assert (
            run("infer examples/seven.png --decision 'fp32 x2 d0-e3'", patient)["computed_on"]
            == "edge+cloud"
        )
        run("release --move hall yard", "")
        assert [edge.address for edge in device.status().edges if edge.state == "in use"] == [
            nodes.addresses["yard"]
        ]
        run("""release --set 'topology.neighbours=["cam-*"]'""", "")
        assert read_site_scenario(site).topology.neighbours == ("cam-*",)
        pytest.importorskip("zeroconf", reason="discovery needs the extra mdns")
        run("release --set site.discovery=true", "--no-canary")
        assert read_site_scenario(site).site.discovery
