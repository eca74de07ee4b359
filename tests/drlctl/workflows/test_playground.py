"""Tests of the dashboard's controls under `drlctl up`."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import Any
from urllib.request import Request

import pytest
from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import make_general_policy, measure_reference
from drlctl.client.client import Client
from drlctl.client.responses import RequestFailed
from drlctl.envs.scenario import load_scenario
from drlctl.frontends.http.frontend import HttpFrontend
from drlctl.monitoring.http_status import HttpStatus, PagesConfig
from drlctl.monitoring.node_metrics import NodeHealth
from drlctl.operate.founding import prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.core.device.baselines import decide_baseline
from drlctl.runtime.core.node_spec import DEVICE, EDGE
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.playground import Controls, Playground
from tests.support.live.processes import page, until, up

LOCAL = PagesConfig(address="127.0.0.1:0")
HOSTILE = (
    *(
        f"{name}={value}"
        for name in Controls.__struct_fields__
        for value in ("-1", "nan", "inf", "1e99", "0.5", "9" * 999, "%ff%00")
    ),
    *(
        f"rate_per_s=1&policy={name}"
        for name in ("os:system", "/etc/evil.py:Policy", "agent.zip", "greedy%0d%0a")
    ),
    "rate_per_s=201",
    "__class__=1",
)


def post(url: str, headers: dict[str, str] | None = None) -> tuple[int, str]:
    return page(Request(url, method="POST", headers=headers or {}))


@pytest.mark.slow
def test_the_controls_refuse_other_origins_and_hostile_values(tmp_path: Path) -> None:
    playground = Playground(load_scenario("local"), tmp_path, [], "")
    with (
        playground.serve() as secret,
        closing(HttpFrontend(LOCAL, NodeHealth(), controls=secret)) as frontend,
    ):
        url = f"{frontend.address}/controls?rate_per_s=5"
        assert page(url)[0] == 405
        for headers in (
            {"Sec-Fetch-Site": "cross-site"},
            {"Sec-Fetch-Site": "same-site"},
            {"Origin": "null"},
        ):
            assert post(url, headers)[0] == 403

        assert post(url, {"Host": "evil.example"})[0] == 421
        assert post(f"{secret[:-1]}%ff?rate_per_s=5")[0] == 404
        for query in HOSTILE:
            status, text = post(f"{frontend.address}/controls?{query}")
            assert (status, "unknown policy" in text) == (400, "policy" in query), query

        assert playground.controls == Controls()
        assert json.loads(post(url, {"Origin": frontend.address})[1])["rate_per_s"] == 5


@pytest.mark.slow
def test_only_the_device_of_up_has_controls_and_they_need_its_token() -> None:
    with closing(HttpFrontend(LOCAL, NodeHealth())) as joined:
        assert (
            post(f"{joined.address}/controls")[0] == page(f"{joined.address}/controls.js")[0] == 404
        )
        assert "controls" not in page(joined.address)[1]
    with closing(
        HttpStatus(LOCAL.address, NodeHealth(), "secret", more={"/controls": pytest.fail})
    ) as public:
        assert post(f"{public.address}/controls")[0] == 401


def test_the_trained_agent_returns_after_a_heuristic(tmp_path: Path, digits_model: Path) -> None:
    scenario = load_scenario("local")
    bundle = make_general_policy(measure_reference(digits_model, scenario), scenario).bundle
    manifest = replace(bundle.manifest, provenance=replace(bundle.manifest.provenance, timesteps=1))
    trained = [ModelPolicy(replace(bundle, manifest=manifest, files=None))]
    prepare_site(tmp_path, "tcp://127.0.0.1:7102", LOCAL.address)
    publish(tmp_path, [digits_model], trained)
    folder = ReleaseFolder(tmp_path)
    with Playground(scenario, tmp_path, trained, "").serve() as url:
        for name in ("greedy", "trained agent"):
            post(f"{url}?policy={name.replace(' ', '+')}")
            assert (
                folder.policy(folder.read(folder.find_present()).release, scenario.model).name
                == name
            )


@pytest.mark.long
@pytest.mark.timed
def test_the_timeline_follows_the_controls_on_real_links_and_under_a_traffic_budget(
    browser: Any, tmp_path: Path
) -> None:
    def wait_for(place: str, least_bytes_per_s: float, most_bytes_per_s: float) -> None:
        def is_shown() -> bool:
            point = running.read_snapshot()["points"][-1]
            places = {action["place"] for action, _ in point["actions"]}
            return (
                places == {place}
                and point["rate_per_s"] > 0
                and least_bytes_per_s <= point["uplink_bytes_per_s"] <= most_bytes_per_s
            )

        until(is_shown, 90)

    with up(tmp_path, "local", "--traffic", "2GB") as running:
        tab, errors = browser.new_page(), []
        tab.on("pageerror", lambda error: errors.append(error))
        tab.goto(running.ready["page"])
        tab.click("[name=rate_per_s][value='5']")
        tab.click("#controls :text-is('Server only')")
        tab.wait_for_selector("#actions text:text('edge-only')")
        tab.click("#controls :text-is('0.1')")
        wait_for("edge", 1, 25_000)
        tab.wait_for_selector("#emulated:text('emulated')")
        tab.wait_for_selector("#on-time h2:text('On time with server only')")
        assert tab.input_value("#controls select") == "edge-only"
        tab.click("#controls :text-is('drlctl')")
        tab.wait_for_selector("#on-time h2:text('On time with drlctl')")
        tab.click("#controls :text-is('Cut')")
        wait_for("device", 0, 0)
        tab.reload()
        tab.wait_for_selector("[aria-pressed=true]:text-is('Cut')")
        tab.wait_for_selector("#bandwidth .figure:has-text('down')")
        tab.wait_for_selector("[aria-pressed=true]:text-is('drlctl')")
        tab.select_option("#controls select", "edge-only")
        assert tab.is_hidden("#sampled")
        tab.click("#controls :text-is('Default')")
        wait_for("edge", 25_000, 1e12)
        tab.click("#controls :text-is('Off')")
        until(lambda: running.read_snapshot()["recent"]["rate_per_s"] == 0, 90)
        assert not errors
    assert running.process.returncode == 0


@pytest.mark.long
@pytest.mark.timed
def test_the_estimates_on_the_page_are_near_real_runs_through_an_outage(
    browser: Any, tmp_path: Path, digits_model: Path
) -> None:
    """A camera sends 5 frames a second to a device that computes 2.5, and loses its link."""
    num_frames, cut_at, restored_at = 100, 30, 70
    image = load_sample(digits_model, "validation").images[0]

    def is_on_time(decision: str) -> bool:
        try:
            return client.infer(image, decision=decision).outcome.status == "ok"
        except RequestFailed:
            return False

    def measure_percents(*decisions: str) -> list[float]:
        frames = []
        started_at_s = time.monotonic()
        with ThreadPoolExecutor(num_frames * len(decisions)) as pool:
            for frame in range(num_frames):
                time.sleep(max(0.0, started_at_s + frame / 5 - time.monotonic()))
                if frame in (cut_at, restored_at):
                    tab.click(f"#controls :text-is('{'Cut' if frame == cut_at else 'Default'}')")
                frames.append([pool.submit(is_on_time, decision) for decision in decisions])
        return [100 * fmean(each.result() for each in run) for run in zip(*frames, strict=True)]

    def read_percent(tile: str) -> float:
        return float(tab.inner_text(f"#{tile} .figure").partition("%")[0])

    speeds = ("topology.device.full_model_s=0.4", "topology.edge.full_model_s=0.05")
    options = [f"--set={each}" for each in (*speeds, "topology.cloud.full_model_s=0.05")]
    with (
        up(tmp_path, "local", "--slo", "700ms", "--degrade", *options) as running,
        Client() as client,
    ):
        tab = browser.new_page()
        tab.goto(running.ready["page"])
        tab.wait_for_selector("#state:text-is('Healthy')")
        measured = measure_percents("")
        tab.wait_for_selector(f"#on-time:has-text('of {num_frames} requests')")
        shown = [read_percent(tile) for tile in ("on-time", "device-only", "server-only")]
        assert "estimated" in tab.inner_text("#without")
        assert tab.inner_text("#covered").startswith("Since the controller started at ")

        # The two baselines use different machines, so they can run at the same time.
        manifest = client.describe()
        real = measure_percents(
            *(decide_baseline(manifest, tier).label() for tier in (DEVICE, EDGE))
        )

    print(f"drlctl, device only, server only: shown {shown}, real {measured + real}")
    assert all(25 < percent < 75 for percent in real)
    assert shown == pytest.approx(measured + real, abs=10)
