"""One list of live tests, for the site of `drlctl up` and for one of `drlctl init` and `join`."""

from __future__ import annotations

import contextlib
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from drlctl.client.client import Client
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.errors import DrlctlError
from tests.support.live.cli import invoke_cli
from tests.support.live.processes import until, up, use_home
from tests.support.live.sites import (
    LIMIT_S,
    NO_IMAGE_CODECS,
    SEVEN,
    computes,
    free_address,
    running,
)

pytestmark = [pytest.mark.timed, pytest.mark.long]

MODELS = ("digits-cnn", "digits-mlp")
SETTINGS = (
    "topology.device.full_model_s=0.3",
    "topology.compute_power.busy_watts=5000",
    "workload.deadline_s=30",
)
"""With such a device, it pays to offload every request."""
ON_ALL_TIERS = "fp32 x2 d2-e5"


@pytest.fixture(scope="module", params=["up", "init"], autouse=True)
def http(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, digits_model: Path
) -> Iterator[str]:
    """HOST:PORT of the device of a site with three machines.

    Clients and commands find that site without an address.
    """
    home = tmp_path_factory.mktemp(request.param)
    http = f"127.0.0.1:{find_free_port()}"
    settings = [f"--set={setting}" for setting in (*SETTINGS, NO_IMAGE_CODECS)]
    with contextlib.ExitStack() as stack:
        if request.param == "up":
            stack.enter_context(up(home, *MODELS, *settings, "--http", http))
        else:
            stack.enter_context(use_home(home))
            ports = (
                "--listen",
                free_address(),
                "--node-listen",
                free_address(),
                "--http",
                "127.0.0.1:0",
            )
            init = stack.enter_context(
                running(home, "init", *MODELS, "--name", "edge", *ports, *settings)
            )
            tokens = (line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
            stack.enter_context(
                running(
                    home,
                    "join",
                    next(tokens),
                    "--name",
                    "device",
                    "--listen",
                    free_address(),
                    "--http",
                    http,
                )
            )
            stack.enter_context(
                running(
                    home / "cloud",
                    "join",
                    next(tokens),
                    "--name",
                    "cloud",
                    "--listen",
                    free_address(),
                )
            )
        yield http


@pytest.fixture(autouse=True)
def client(http: str) -> Iterator[Client]:
    """A client of the device, once that reaches all tiers."""
    with Client() as client:
        until(lambda: computes(client, ON_ALL_TIERS), LIMIT_S)
        yield client


def run_json(*arguments: str) -> Any:
    done = invoke_cli(*arguments, "--json")
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def is_offloaded_by_policy(client: Client, model: str = "") -> bool:
    reply = client.infer(SEVEN, model=model)
    return reply.outcome.decided_by == "policy" and reply.computed_on != "device"


@pytest.mark.parametrize("model", MODELS)
def test_the_policy_of_each_model_follows_the_site_config(client: Client, model: str) -> None:
    until(lambda: is_offloaded_by_policy(client, model))


def test_infer_finds_the_device_and_gets_the_deadline_and_the_emulation_of_the_site_config() -> (
    None
):
    reply = run_json("infer", str(SEVEN))
    assert (reply["prediction"], reply["outcome"]["deadline_s"], reply["emulated"]) == (
        "7",
        30.0,
        True,
    )
    assert "cloud compute" in invoke_cli("infer", str(SEVEN), "--decision", ON_ALL_TIERS).stdout


def test_the_device_answers_over_http(http: str) -> None:
    with urllib.request.urlopen(
        f"http://{http}/v2/models/digits-cnn/infer", SEVEN.read_bytes()
    ) as response:
        assert json.load(response)["prediction"] == "7"


def test_status_finds_the_nodes_of_this_host_and_their_controller() -> None:
    processes = run_json("status")["processes"]
    assert [processes[name]["tier"] for name in ("device", "edge")] == ["device", "edge"]
    assert [node["name"] for node in processes["controller"]["rollout"]["nodes"]] == [
        "device",
        "edge",
        "cloud",
    ]


def test_the_policy_decides_while_the_controller_hangs(client: Client) -> None:
    controller = psutil.Process(run_json("status")["processes"]["controller"]["pid"])
    controller.suspend()
    try:
        until(lambda: is_offloaded_by_policy(client))
    finally:
        controller.resume()


def test_a_killed_edge_and_controller_start_again(client: Client) -> None:
    def list_pids() -> set[int | None]:
        processes = run_json("status")["processes"]
        return {processes[name].get("pid") for name in ("edge", "controller")}

    killed = list_pids()
    assert None not in killed
    for pid in killed:
        psutil.Process(pid).kill()
    assert client.infer(SEVEN).prediction == "7"
    until(lambda: list_pids().isdisjoint({None, *killed}), LIMIT_S)
    until(lambda: computes(client, ON_ALL_TIERS), LIMIT_S)


def test_limits_are_released_and_rolled_back_while_the_device_goes_on(client: Client) -> None:
    def count_responses() -> int:
        return sum(
            num_requests
            for *_, num_requests in run_json("status")["processes"]["device"]["decisions"]
        )

    num_before = count_responses()
    assert (
        run_json(
            "release", "--set", "workload.max_similarity=0", "--set", "workload.deadline_s=40"
        )["result"]
        == "everywhere"
    )
    assert client.infer(SEVEN).computed_on == "device"
    assert client.infer(SEVEN).outcome.deadline_s == 40
    with pytest.raises(DrlctlError, match="max_similarity"):
        client.infer(SEVEN, decision=ON_ALL_TIERS)
    assert run_json("rollback")["result"] == "everywhere"
    assert computes(client, ON_ALL_TIERS)
    assert count_responses() >= num_before + 3, "a device that starts again counts from 0"
