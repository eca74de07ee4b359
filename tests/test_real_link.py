"""A deployment with keys on a delayed link that the kernel shapes, in network namespaces
(benchmarks/network/namespaces.py).

The device's host is a process of its own, which runs this module.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from benchmarks.network.namespaces import Network, Site, become_device, why_impossible
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.messages import ControllerReport, Decision, Outcome, StatusQuery
from drlctl.runtime.node.release_record import ReleaseRecord
from drlctl.runtime.transport.session import Session
from tests.support.live.processes import until
from tests.support.policies.bundles import make_bundle

MODEL = "digits-cnn"
IMAGE = np.zeros((1, 1, 64, 64), np.uint8)
LIMIT_S = 60.0
SCENARIO = f'name = "my"\nmodel = "{MODEL}"\ntopology.peer_timeout_s = 1.0\nsite.max_drift = 1e9\n'
"""A peer may be silent for a second, because the host may be busy. The buffer holds four."""


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.parametrize(
    ("story", "ip_version", "is_mac"),
    [("deep_buffer", 6, False), ("deep_buffer", 4, True), ("far_controller", 4, False)],
)
def test_a_real_link(
    *,
    digits_model: Path,
    tmp_path: Path,
    story: str,
    ip_version: int,
    is_mac: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if reason := why_impossible():
        pytest.skip(reason)
    if is_mac:
        monkeypatch.setenv(
            "PYTHONPATH", str(Path(__file__).with_name("without_linux")), prepend=":"
        )

    command = [
        sys.executable,
        "-m",
        __name__,
        story,
        str(ip_version),
        str(tmp_path),
        str(digits_model),
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=Path(__file__).parents[1], check=False
    )
    assert not done.returncode, done.stderr + "".join(
        path.read_text() for path in tmp_path.glob("*.log")
    )


def deep_buffer(site: Site, model_dir: Path) -> None:
    """The device connects by satellite. Then its heartbeats wait for seconds behind one request."""
    site.network.set_link(5, round_trip_s=0.7)
    site.start_node("device")
    manifest = load_manifest(model_dir)
    with site.client() as device:
        until(lambda: len(device.status().telemetry) == 2, LIMIT_S)
        site.network.set_link(0.16, buffer_s=4)
        until(lambda: device.status().links[0].delay_s < 0.1, LIMIT_S)
        outcome = device.infer(
            MODEL,
            IMAGE,
            LIMIT_S,
            Decision(model=MODEL, variant="fp32", cuts=(1, manifest.num_stages), exit=2),
        )

    assert outcome.status == "ok", outcome
    assert outcome.link_bytes[0] / 20_000 > 2, "it takes longer than the peer's timeout"


def far_controller(site: Site, _: Path) -> None:
    """The device gets a policy and its successor from a controller that it could not ask in time,
    and keeps it and its model.
    """
    first = {MODEL: site.release(make_bundle(seed=1))}
    site.network.set_link(20, round_trip_s=0.1)
    with site.client() as device, site.client("controller") as controller:
        until(lambda: device.status().policy.digests == first, LIMIT_S)
        outcomes = [device.infer(MODEL, IMAGE, LIMIT_S)]
        second = {MODEL: site.release(make_bundle(seed=2))}
        until(
            lambda: (
                outcomes.append(device.infer(MODEL, IMAGE, LIMIT_S))
                or device.status().policy.digests == second
            ),
            LIMIT_S,
        )
        assert_by_policy(outcomes)
        numbers = itertools.count()
        until(
            lambda: ask(controller, next(numbers)).decisions.get("policy/policy") == len(outcomes),
            LIMIT_S,
        )
        (record,) = site.work.glob("device/files/*.json")
        until(lambda: ReleaseRecord(record).last.number == 3, LIMIT_S)

    site.network.set_link(20, loss=1.0)
    site.start_node("device")
    with site.client() as device:
        assert_by_policy([device.infer(MODEL, IMAGE, LIMIT_S)])
        assert device.status().policy.controller == "unreachable"
        assert device.status().policy.digests == second


def assert_by_policy(outcomes: list[Outcome]) -> None:
    assert {(one.status, one.decided_by) for one in outcomes} == {("ok", "policy")}, outcomes


def ask(controller: Session, request_id: int) -> ControllerReport:
    controller.send(StatusQuery(request_id=request_id), timeout_s=LIMIT_S)
    return controller.answer(request_id, LIMIT_S)


def main(story: str, ip_version: str, work: str, model_dir: str) -> None:
    become_device()
    with ExitStack() as stack:
        site = Site(Network(stack, int(ip_version)), Path(work), Path(model_dir), SCENARIO)
        site.start_controller()
        for tier in ("edge", "device"):
            site.start_node(tier)
        {"deep_buffer": deep_buffer, "far_controller": far_controller}[story](site, Path(model_dir))


if __name__ == "__main__":
    main(*sys.argv[1:])
