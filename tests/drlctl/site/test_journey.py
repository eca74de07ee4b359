"""The journey of docs/train/policy.md, on a site of `drlctl init` and two devices that have
joined, without a cloud.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gymnasium
import msgspec
import pytest

from drlctl.agents.learned.bundle import load_bundle
from drlctl.client.client import Client
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.records import read_records
from drlctl.operate.founding import issue_token
from drlctl.runtime.messages import Speed
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.site.measured_site import read_timelines
from drlctl.workflows.site.site_offer import TRAINED, TUNED_QUEUE_PRICE
from tests.support.live.cli import RunHere
from tests.support.live.processes import until
from tests.support.live.sites import LIMIT_S, SEVEN, computes, free_address, running

SETTINGS = (
    "objective.error=7",
    "lossy.under_pressure=[]",
    "queue_factors=[1,1,1]",
    "topology.decision_budget_s=1",
    "topology.peer_timeout_s=5",
    "evaluation.max_repeats=0",
)
DEADLINE_S = 9.0


@pytest.fixture
def clients(digits_model: Path, tmp_path: Path) -> Iterator[list[Client]]:
    """An application on each device of the site in `tmp_path/site`."""
    own = ("--listen", free_address(), "--node-listen", free_address(), "--http", "127.0.0.1:0")
    addresses = {name: free_address() for name in ("Door.local", "pi")}
    with contextlib.ExitStack() as stack:
        init = stack.enter_context(
            running(
                tmp_path, "init", "digits-cnn", *own, *(f"--set={setting}" for setting in SETTINGS)
            )
        )
        assert any(line.startswith("drlctl join ") for line in init.stdout or ()), (
            tmp_path / "log"
        ).read_text()
        token, _ = issue_token(tmp_path / "site", "device", 600.0, max_uses=2)
        for name, address in addresses.items():
            stack.enter_context(
                running(
                    tmp_path / name,
                    "join",
                    token,
                    "--name",
                    name,
                    "--listen",
                    address,
                    "--http",
                    "",
                )
            )

        found = [stack.enter_context(Client(address)) for address in addresses.values()]
        until(lambda: all(computes(client, "fp32 x2 d2-e7") for client in found), LIMIT_S)
        yield found


def play_with_a_late_agent(site: Path) -> None:
    """An agent that is far too late once still decides that request, and `info` has the wait."""
    with gymnasium.make("drlctl/OffloadLive-v2", site=site, device="pi") as env:
        late = env.reset(seed=3)[1]["request_id"]
        threading.Event().wait(1.2)
        steps = [
            (env.step(0)[4], env.unwrapped.decision, env.unwrapped.outcomes) for _ in range(10)
        ]

    info, decision, _ = steps[0]
    assert info["waited_s"] >= 1.2
    assert info["reward_terms"]["slow_agent"] < 0
    outcomes = [outcome for *_, ended in steps for outcome in ended if outcome.request_id == late]
    assert [(one.decided_by, one.decision) for one in outcomes] == [("client", decision)]


def ask_until(stop: threading.Event, client: Client) -> int:
    """The number of requests, all of which were answered."""
    num_requests = 0
    while not stop.wait(0.05):
        assert client.infer(SEVEN, deadline_s=DEADLINE_S).prediction == "7"
        num_requests += 1
    return num_requests


def count_recorded(site: Path) -> list[int]:
    return [len(device.requests) for device in read_timelines(site)]


@pytest.mark.long
@pytest.mark.timed
def test_train_release_and_evaluate(
    clients: list[Client], tmp_path: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(line: str) -> str:
        done = run_here(*line.split(), cwd=tmp_path, env={"DRLCTL_SITE": str(site)})
        assert done.returncode == 0, done.stderr + done.stdout
        return done.stdout

    site = tmp_path / "site"
    profile = json.loads(run("profile --site --out measured --json"))["profile"]
    assert not profile["has_cloud"]
    speeds = [msgspec.convert(each, Speed) for each in profile["speeds"]]
    assert [len(dict(speed.stage_percents)["fp32"]) for speed in speeds] == [7] * 3
    run("evaluate measured/scenario.toml --simulated --episodes 2 --requests 10 --policy greedy")
    play_with_a_late_agent(site)
    assert not count_recorded(site)
    for _ in range(60):
        for client in clients:
            client.infer(SEVEN, deadline_s=DEADLINE_S)
    until(lambda: count_recorded(site) == [60, 60])

    # A canary takes a minute, and has its own tests.
    monkeypatch.setattr("drlctl.commands.train.follow_order", lambda *_, **__: None)
    # Whether so short a training beats the pretrained policy depends on the measured speeds.
    # test_measured_site.py tests that comparison.
    monkeypatch.setattr("drlctl.workflows.site.site_offer.find_winner", lambda _: TRAINED)
    run("train --site digits-cnn -n 512 --release --out own")
    profiled = load_scenario(tmp_path / "own/scenario.toml")
    assert (
        profiled.topology.num_devices,
        profiled.workload.deadline_s,
        profiled.objective.error,
    ) == (2, DEADLINE_S, 7)
    releases = ReleaseFolder(site)
    assert releases.coming() == (2, "trial")
    assert (
        releases.policy(releases.read(2).release, "digits-cnn").bundle.manifest
        == load_bundle(tmp_path / "own/bundle").manifest
    )
    (kept,) = json.loads(
        run(
            "evaluate --simulated --bundle own/bundle --episodes 2 --requests 10 --policy greedy"
            " --json"
        )
    )
    assert kept["num_devices"] == 2

    monkeypatch.setattr("drlctl.workflows.site.site_offer.find_winner", lambda _: TUNED_QUEUE_PRICE)
    run("train --site digits-cnn -n 512 --release --out other")
    tuned = releases.policy(releases.read(3).release, "digits-cnn")
    assert tuned.policy_spec.startswith("queue-price-tuned [")
    run("release --bundle own/bundle --no-canary")

    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        application = pool.submit(ask_until, stop, clients[1])
        try:
            report = run(
                "evaluate --site --episodes 2 --seeds 1,2 --requests 10 --policy random --name it"
            )
        finally:
            stop.set()
    assert [line.partition("  ")[0] for line in report.splitlines()[:5]] == [
        "LIVE, 2 episodes", "device only", "server only", "drlctl", "hand-written fallback",
    ]  # fmt: skip
    assert "the simulator was off by" in report
    assert "EMULATED" not in report
    records = read_records(tmp_path / "runs/it/records.jsonl")
    assert len({(one.policy, one.seed, one.device) for one in records}) * 10 == len(records) == 200
    on_server = [one for one in records if one.policy in ("edge-only", "cloud-only")]
    assert {(one.link_bytes[0] > 0, one.decided_by) for one in on_server} == {(True, "client")}
    assert {one.link_bytes[0] for one in records if one.policy == "device-only"} == {0}
    assert {(one.decision.variant, one.decision.exit) for one in records if one.decision} == {
        ("fp32", 2)
    }, "no loss is allowed"
    assert sum(bool(one.correct) for one in records) > 150, "each input has its own label"
    until(lambda: count_recorded(site) == [60, 60 + application.result()])
