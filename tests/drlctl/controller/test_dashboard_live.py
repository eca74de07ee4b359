"""Tests of the dashboard in a browser, on one site of `drlctl up` that they share."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.request import Request

import pytest

from drlctl.client.client import Client
from drlctl.runtime.artifacts.examples import load_sample
from tests.support.live.processes import Up, page, until, up

pytestmark = [pytest.mark.long, pytest.mark.timed]
LIMIT_S = 90


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    """Its device needs 0.1 s for a request, and so can keep the SLO in an outage."""
    speed = "--set=topology.device.full_model_s=0.1"
    with up(tmp_path_factory.mktemp("up"), "local", "--slo", "1255ms", speed) as running:
        yield running


@pytest.fixture
def tab(browser: Any, site: Up) -> Iterator[Any]:
    """The site's dashboard. Afterwards, the load is off and the link is back."""
    tab, errors = browser.new_page(), []
    tab.set_default_timeout(LIMIT_S * 1e3)
    tab.on("pageerror", lambda error: errors.append(error))
    tab.goto(site.ready["page"])
    yield tab
    control(site, "rate_per_s=0&uplink_bytes_per_s=null")
    assert not errors


def control(site: Up, query: str) -> None:
    assert page(Request(f"{site.ready['page']}/controls?{query}", method="POST"))[0] == 200


def test_the_failures_of_server_only_are_not_charged_to_drlctl(tab: Any) -> None:
    """The controls of docs/deploy/operating.md."""

    def has_only_responses() -> bool:
        """A busy host may make a request late, but only Server only loses any."""
        counts = tab.evaluate("seen.at(-1).ranges[120].counts")
        return counts["num_responses"] == counts["num_on_time"] + counts["num_missed"] >= 10

    tab.evaluate("seen = []; addEventListener('snapshot', ({ detail }) => seen.push(detail))")
    tab.click("[name=rate_per_s][value='5']")
    tab.click("#controls :text-is('Server only')")
    tab.wait_for_selector("#on-time:has-text('On time with server only')")
    tab.wait_for_selector("#headline:has-text('Serving on the edge with fp32')")
    tab.click("#controls :text-is('Cut')")
    tab.wait_for_selector("#headline:has-text('Most requests are failing')")
    tab.click("#controls :text-is('drlctl')")
    tab.wait_for_selector("#on-time:has-text('On time with drlctl')")
    tab.wait_for_selector("#headline:has-text('Serving on the device')")
    until(has_only_responses, LIMIT_S)

    headlines = tab.evaluate("seen.map((snapshot) => snapshot.headline)")
    assert not [each for each in headlines if "No server" in each and "edge" in each]
    assert "policy of digits-cnn: edge-only → pretrained" in tab.inner_text("#events")
    assert "revoke" not in tab.inner_text("#events")
    assert "SLO 1.255 s" in tab.inner_text("#p99")

    tab.select_option("#filter", "missed")
    tab.click("#requests button:has-text('failed')")
    tab.wait_for_selector("#why b:text-is('the policy edge-only')")
    assert "✓ edge" in tab.inner_text("#why .chosen")


def test_a_late_request_shows_its_wait_its_attempt_and_its_decider(
    tab: Any, site: Up, digits_model: Path
) -> None:
    image = load_sample(digits_model, "validation").images[0]
    tab.wait_for_selector("#bandwidth .figure:has-text('bit/s')")  # an earlier outage has ended
    control(site, "uplink_bytes_per_s=0")
    tab.wait_for_selector("#headline:has-text('No server')")
    with Client() as client, ThreadPoolExecutor(24) as pool:
        responses = list(pool.map(lambda _: client.infer(image, exact=True), range(24)))
    assert "late" in {each.outcome.status for each in responses}

    tab.select_option("#filter", "missed")
    tab.click("#requests button:first-child:has-text('device fp32')")
    tab.wait_for_selector("#why b:has-text('Completed late')")
    assert "its SLO was 1.255 s. Decided by the " in tab.inner_text("#why")
    assert "Waited in the device's queue" in tab.inner_text("#why .longest")
    assert "Attempt on device (fp32" in tab.inner_text("#why .answered")
    assert "✓ device" in tab.inner_text("#why .chosen")


def test_the_page_comes_back_after_a_restart_of_the_controller(tab: Any, site: Up) -> None:
    tab.wait_for_selector("#events .event")

    # The device answers for the absent controller, with an error that ends a browser's own retries.
    # `drlctl up` is paused, or it might restart the controller before the page has asked.
    site.process.send_signal(signal.SIGSTOP)
    try:
        with tab.expect_response(lambda each: each.url.endswith("/events") and each.status == 502):
            site.children["controller"].kill()
        tab.wait_for_selector("#state:text-is('No connection')")
    finally:
        site.process.send_signal(signal.SIGCONT)
    tab.wait_for_selector("#covered:has-text('Since the controller started')")

    tab.click("[name=rate_per_s][value='5']")
    tab.wait_for_selector("body:not(.offline) #headline:has-text('Serving')")
    assert "Reconnecting" not in tab.inner_text("#notices")
    assert "revoke" not in tab.inner_text("main")
