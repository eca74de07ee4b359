"""Tests of the dashboard's controls under `drlctl up`."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.request import Request

import pytest
from msgspec.structs import replace

from drlctl.envs.scenario import load_scenario
from drlctl.frontends.http.frontend import HttpFrontend
from drlctl.monitoring.http_status import HttpStatus, PagesConfig
from drlctl.monitoring.node_metrics import NodeHealth
from drlctl.operate.founding import prepare_site
from drlctl.operate.publishing import publish
from drlctl.policy.model_policy import ModelPolicy
from drlctl.policy.pretrained import make_general_policy, measure_reference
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
        tab.select_option("#controls select", "edge-only")
        tab.wait_for_selector("#actions text:text('edge-only')")
        tab.click("#controls :text-is('0.1')")
        wait_for("edge", 1, 25_000)
        tab.wait_for_selector("#emulated:text('emulated')")
        tab.click("#controls :text-is('Cut')")
        wait_for("edge", 0, 0)  # edge-only gets no failover
        tab.reload()
        tab.wait_for_selector("[aria-pressed=true]:text-is('Cut')")
        tab.wait_for_selector("#bandwidth .figure:has-text('down')")
        until(lambda: tab.input_value("#controls select") == "edge-only")
        assert tab.is_hidden("#sampled")
        tab.click("#controls :text-is('Default')")
        wait_for("edge", 25_000, 1e12)
        tab.click("#controls :text-is('Off')")
        until(lambda: running.read_snapshot()["recent"]["rate_per_s"] == 0, 90)
        assert not errors
    assert running.process.returncode == 0
