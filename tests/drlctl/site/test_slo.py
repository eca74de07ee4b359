"""A live site whose latency SLO is out of reach goes on responding."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path

import pytest

from drlctl.client.client import Client
from drlctl.client.responses import DeadlineMissed, Overloaded
from drlctl.operate.local_site import find_free_port
from tests.support.live.cli import invoke_cli
from tests.support.live.processes import until, up
from tests.support.live.sites import NO_IMAGE_CODECS, SEVEN

SLO_S = 0.000001


def run(*arguments: str) -> str:
    done = invoke_cli(*arguments)
    assert done.exit_code == 0, done.output
    return done.output


def times_out(client: Client, deadline_s: float | None = None) -> bool:
    try:
        client.infer(SEVEN, deadline_s=deadline_s)
    except DeadlineMissed, Overloaded:
        return True
    return False


@pytest.mark.timed
@pytest.mark.long
@pytest.mark.usefixtures("digits_model")
def test_late_responses_are_delivered_until_the_timeout(tmp_path: Path) -> None:
    http = f"127.0.0.1:{find_free_port()}"
    with (
        up(tmp_path, "digits-cnn", f"--set={NO_IMAGE_CODECS}", "--http", http),
        Client() as client,
    ):
        said = run("release", f"--set=workload.deadline_s={SLO_S}", "--set=goals.in_time=0.99")
        assert "SLO infeasible: the fastest machine needs" in said
        until(lambda: client.infer(SEVEN).outcome.deadline_s == SLO_S)
        reply = client.infer(SEVEN)
        assert (reply.outcome.status, reply.classes[0].name) == ("late", "7")
        with urllib.request.urlopen(
            f"http://{http}/v2/models/digits-cnn/infer", SEVEN.read_bytes()
        ) as response:
            body = json.load(response)

        assert (body["parameters"]["status"], body["prediction"]) == ("late", "7")
        assert "(late)" in run("infer", str(SEVEN))
        assert "3 requests, 3 missed; latency" in run("infer", str(SEVEN), "--rate=50", "--count=3")
        assert "missed: 7 late" in invoke_cli("status").stdout
        assert times_out(client, SLO_S)
        run("release", f"--set=workload.timeout_s={SLO_S / 2}")
        until(lambda: times_out(client))
