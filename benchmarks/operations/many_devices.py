"""One controller with 1,000 devices: whether it follows them all, and its CPU time and memory.

The controller is a real `drlctl serve --site` with the pretrained policy. The devices are simulated
in this process. As on a site, each has its own key and speed, and two real connections. They fetch
releases and report, but compute nothing: their times are the cost model's. The last ones become
slower and report that as drift, and one of them cannot load the second release.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import resources
from pathlib import Path

import psutil
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.performance.daemon import busy_observation
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import pack_pretrained_bundle
from drlctl.agents.learned.bundle import Bundle
from drlctl.envs.cost.model import CostModel
from drlctl.operate.founding import prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.runtime import messages
from drlctl.runtime.artifacts.release import Release, read_release
from drlctl.runtime.host.child import Process
from drlctl.runtime.host.limits import allow_open_files
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import read_token
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.node.features.reports import (
    REPORT_PERIOD_S,
    ROLLOUT_PERIOD_S,
    summarise_outcome,
)
from drlctl.runtime.profiling.profile import load_profile
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.sockets import Context, Dealer
from drlctl.site.members import edit_members
from drlctl.site.releases import ReleaseFolder, RolloutMode, read_site_key

NUM_SLOW, SLOWDOWN = 20, 5.0
DEVICES_IN_CONTEXT = 500
"""A context of ZeroMQ has at most 1,023 sockets."""
STEADY_S, LIMIT_S = 5.0, 120.0


class SimulatedDevice:
    """Follows the controller's rollouts, and reports requests that it has computed itself."""

    def __init__(
        self, name: str, node: Dealer, follower: Dealer, model: CostModel, rate_per_s: float
    ) -> None:
        self.name = name
        self._node = node
        self._follower = follower
        self._model = model
        self._rate_per_s = rate_per_s
        self._random = random.Random(name)
        self._speed = self._random.uniform(1.0, 3.0)
        self._seen = busy_observation()
        local = (index for index, size in enumerate(model.mean("uplink_bytes")) if not size)
        self._index = max(local, key=model.mean("device_s").__getitem__)
        self._nodes = tuple(
            self._telemetry(tier, self._speed if tier == "device" else 1.0)
            for tier in messages.TIERS
        )
        self._ids = itertools.count()
        self._next_at_s = 0.0
        self._digests: dict[int, str] = {}
        """Number of a release that it holds -> its bundle."""
        self._missing: list[tuple[str, int]] = []
        """(SHA-256, offset) of the parts of the release that it fetches."""
        self._fetched = (0, "")
        self._is_asking = self._is_member = False
        self.rollout = messages.Rollout()
        self.release = messages.ReleaseView()
        self.hidden_slowdown = 1.0
        self.error = ""
        self._reported_at_s = 0.0
        self.period_s = REPORT_PERIOD_S
        self.num_reports = self.num_requests = 0
        self.is_active = True
        self._condition = Condition(instance=name)

    def step(self, now_s: float) -> None:
        """Read what has arrived, ask for the next part of a release, and report."""
        self._is_member = self._is_member or self._follower.send(
            to_frames(messages.MembershipQuery(request_id=0, number=0))
        )
        while (frames := self._follower.recv()) is not None:
            self._condition = replace(
                self._condition, membership=getattr(from_frames(frames)[0], "number", 0)
            )

        while (frames := self._node.recv()) is not None:
            message, tensors = from_frames(frames)
            if isinstance(message, messages.Rollout):
                self.rollout = message
            else:
                assert isinstance(message, messages.Chunk), message
                self._take(tensors[0].tobytes())

        self._follow()
        is_urgent = self.rollout.candidate is not None and self._next_at_s <= now_s
        if not is_urgent and now_s - self._reported_at_s < self.period_s - ROLLOUT_PERIOD_S / 2:
            return

        self._reported_at_s = now_s
        report = self._report(now_s)
        if self._node.send(to_frames(report)):
            self.num_reports += 1
            self.num_requests += len(report.ended)

    def _take(self, data: bytes) -> None:
        self._is_asking = False
        del self._missing[0]
        if not self._fetched[0]:
            release = read_release(data)
            self._fetched = (release.number, release.policies[self._model.model].digest)
            self._missing = [
                (file.sha256, at)
                for file in release.policy_files
                for at in range(0, file.num_bytes, messages.CHUNK_BYTES)
            ]
        if not self._missing:
            self._digests.update([self._fetched])
            self._fetched = (0, "")

    def _follow(self) -> None:
        wanted = [ref for ref in (self.rollout.present, self.rollout.candidate) if ref is not None]
        if not self._missing and not self.error:
            self._missing = [(ref.sha256, 0) for ref in wanted if ref.number not in self._digests][
                :1
            ]
        if self._missing and not self._is_asking:
            self._is_asking = self._node.send(
                to_frames(
                    messages.ChunkQuery(sha256=self._missing[0][0], offset=self._missing[0][1])
                )
            )

        held = tuple(ref.number for ref in wanted if ref.number in self._digests)
        present = wanted[0].number if wanted and wanted[0].number in held else self.release.present
        self.release = messages.ReleaseView(present=present, held=held, error=self.error)

    def _report(self, now_s: float) -> messages.DeviceReport:
        digest = self._digests.get(self.release.present, "")
        turn = self.rollout.turn if len(self.release.held) == 2 else None
        used = (
            self._digests[self.release.held[1]]
            if turn is not None and turn.is_candidates
            else digest
        )
        ended, origins = [], []
        self._next_at_s = (
            self._next_at_s if digest else now_s + self._random.expovariate(self._rate_per_s)
        )
        while self.is_active and digest and self._next_at_s <= now_s:
            seen = replace(
                self._seen, request_id=next(self._ids), deadline_s=self._model.deadline_s
            )
            ended.append(summarise_outcome(seen.request_id, self._outcome()))
            origin = messages.DecisionOrigin(
                observation=seen, reason="policy", digest=used, age_s=now_s - self._next_at_s
            )
            origins.append(replace(origin, turn=turn.number if turn is not None else None))
            self._next_at_s += self._random.expovariate(self._rate_per_s)

        slowdown = self.hidden_slowdown
        drift = messages.Drift(
            model=self._model.model,
            part="device",
            expected_s=0.1,
            measured_s=0.1 * slowdown,
            is_beyond_limit=slowdown > 2,
        )
        return messages.DeviceReport(
            name=self.name,
            emulated=True,
            nodes=self._nodes,
            links=self._seen.links,
            ended=tuple(ended[: messages.feedback.MAX_ENDED]),
            origins=tuple(origins[: messages.feedback.MAX_ENDED]),
            policy=messages.PolicyView(controller="connected"),
            software=SOFTWARE_VERSION,
            release=self.release,
            condition=self._condition,
            drift=(drift, replace(drift, part="latency")),
        )

    def _outcome(self) -> messages.Outcome:
        decision = self._model.decisions[self._index]
        path = self._model.exit_path_decision.index(self._index)
        took_s = (
            self._model.device_s[path]
            * self._speed
            * self.hidden_slowdown
            * self._random.uniform(0.9, 1.1)
        )
        return messages.Outcome(
            request_id=0,
            status="ok",
            decision=decision,
            decided_by="policy",
            exit=self._model.exit_path_exit[path],
            latency_s=took_s,
            deadline_s=self._model.deadline_s,
            breakdown=messages.Breakdown(compute_s=(took_s, 0.0, 0.0)),
        )

    def _telemetry(self, tier: messages.Tier, slowdown: float) -> messages.NodeTelemetry:
        speeds = {
            "0123456789ab": messages.Speed(slowdowns=(("fp32", slowdown), ("int8", slowdown)))
        }
        return messages.NodeTelemetry(
            tier=tier, versions={self._model.model: "0123456789ab"}, speeds=speeds
        )


class Steps:
    """Runs the devices, and prints what the controller needs for them."""

    def __init__(
        self, controller: Process, token: str, devices: list[SimulatedDevice], period_s: float
    ) -> None:
        for device in devices:
            device.period_s = period_s
        self._process = psutil.Process(controller.pid)
        self._request = urllib.request.Request(
            f"{controller.ready['http']}/metrics", headers={"Authorization": f"Bearer {token}"}
        )
        self._devices = devices
        self.metrics: dict[str, float] = {}

    def _scrape(self) -> dict[str, float]:
        with urllib.request.urlopen(self._request, timeout=LIMIT_S) as page:
            samples = [
                sample
                for family in text_string_to_metric_families(page.read().decode())
                for sample in family.samples
            ]
        return {
            " ".join([sample.name, *sample.labels.values()]): sample.value for sample in samples
        }

    def run(self, title: str, is_done: Callable[[float], bool]) -> None:
        """Until `is_done`, which gets the seconds so far. Exits after LIMIT_S."""
        began_at_s = scraped_at_s = time.monotonic()
        cpu_s = sum(self._process.cpu_times()[:2])
        num_before = sum(device.num_reports for device in self._devices)
        with ThreadPoolExecutor(1) as scraper:
            scraped = scraper.submit(self._scrape)
            while True:
                round_at_s = time.monotonic()
                for index, device in enumerate(self._devices):
                    due_at_s = round_at_s + ROLLOUT_PERIOD_S * (index + 1) / len(self._devices)
                    early_s = due_at_s - time.monotonic()
                    if early_s > 0.002:
                        time.sleep(early_s)
                    device.step(time.monotonic())
                if round_at_s >= scraped_at_s + 1.0 and scraped.done():
                    scraped_at_s = round_at_s
                    self.metrics = scraped.result()
                    scraped = scraper.submit(self._scrape)
                if (took_s := time.monotonic() - began_at_s) > LIMIT_S or (
                    self.metrics and is_done(took_s)
                ):
                    break

        cpu_s = sum(self._process.cpu_times()[:2]) - cpu_s
        num_reports = max(1, sum(device.num_reports for device in self._devices) - num_before)
        print(
            f"{title:<34}{took_s:5.1f} s"
            f"{num_reports / took_s:11.0f}"
            f"{cpu_s / took_s:7.2f}"
            f"{cpu_s / num_reports * 1e6:12.0f} us"
            f"{self._process.memory_info().rss / 1e6:6.0f} MB"
            f"{self.metrics.get('drlctl_devices', 0):10.0f}"
            f"{self.metrics.get('drlctl_problems limit', 0):8.0f}",
            flush=True,
        )
        if took_s > LIMIT_S:
            sys.exit(f"that has not happened within {LIMIT_S:g} s")


def release(site: Path, bundle: Bundle, mode: RolloutMode) -> int:
    """Order a release without models, and return its number."""
    folder = ReleaseFolder(site)
    with folder.hold_lock():
        policies = {bundle.manifest.cost_model.model: folder.add_policy(ModelPolicy(bundle))}
        return folder.order(
            folder.add(
                Release(number=1, models=(), policies=policies), read_site_key(site)
            ).release.number,
            mode,
        ).number


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.operations.many_devices", description=__doc__
    )
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--rate", type=float, default=1.0, help="requests a second of each device")
    parser.add_argument(
        "--period",
        type=float,
        default=REPORT_PERIOD_S,
        help="most seconds between two reports; default: as real devices",
    )
    parser.add_argument(
        "--stay",
        type=float,
        default=0.0,
        help="seconds to go on during the canary, for a look at the page and the status",
    )
    options = parser.parse_args()
    with resources.as_file(resources.files("drlctl.envs") / "profiles" / "digits-cnn.json") as path:
        profile = replace(load_profile(path), speeds=(messages.Speed(),) * 3)

    first, second = (
        pack_pretrained_bundle(profile, created_at=f"{year}-01-01T00:00:00+00:00")
        for year in (2025, 2026)
    )
    keys = {f"device-{number}": OwnKey(generate_seed()) for number in range(options.devices)}
    with contextlib.ExitStack() as stack:
        site = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        prepare_site(site, f"tcp://127.0.0.1:{find_free_port()}", "127.0.0.1:0")
        with edit_members(site) as members:
            members.has_open_pages = True
            for name, key in keys.items():
                members.add(name, key.public, "device")

        release(site, first, "direct")
        command = ["serve", "--site", str(site), "--exit-with-parent"]
        controller = Process(
            [sys.executable, "-P", "-m", "drlctl", *command], "controller", log=site / "log"
        )
        stack.callback(controller.stop)
        allow_open_files()  # after the controller's start, which must see to its own limit
        print(
            f"site {site}, controller {controller.ready['address']}, page"
            f" {controller.ready['http']}, pid {controller.pid}"
        )
        contexts = [stack.enter_context(Context()) for _ in range(0, len(keys), DEVICES_IN_CONTEXT)]
        devices = []
        for context, (name, key) in zip(itertools.cycle(contexts), keys.items()):
            node, follower = (
                stack.enter_context(
                    contextlib.closing(
                        context.open_dealer(str(controller.ready["address"]), own=key)
                    )
                )
                for _ in "ab"
            )
            devices.append(
                SimulatedDevice(name, node, follower, first.manifest.cost_model, options.rate)
            )

        measure(
            Steps(controller, read_token(site / "keys"), devices, options.period),
            devices,
            lambda mode: release(site, second, mode),
            options.stay,
        )


def measure(
    steps: Steps, devices: list[SimulatedDevice], order: Callable[[RolloutMode], int], stay_s: float
) -> None:
    """Each step ends when the controller's metrics or the devices show that it has reached all."""
    print(
        f"{'':<34}{'time':>7}{'reports/s':>11}{'cores':>7}{'for a report':>15}"
        f"{'memory':>9}{'followed':>10}{'limits':>8}"
    )
    steps.run(
        "all connect and fetch the policy",
        lambda _: (
            steps.metrics["drlctl_devices"] == len(devices)
            and all(device.release.present for device in devices)
        ),
    )
    assert steps.metrics["drlctl_problems drift"] == 0, "no device has become slower yet"
    slow = devices[-NUM_SLOW:]
    for device in slow:
        device.hidden_slowdown = SLOWDOWN

    steps.run("all report", lambda took_s: took_s >= STEADY_S)
    *able, unable = devices
    unable.error = "the disk is full"
    order("trial")
    steps.run(
        "all fetch a candidate",
        lambda _: all(len(device.release.held) == 2 and device.rollout.turn for device in able),
    )
    steps.run("all report in its canary", lambda took_s: took_s >= STEADY_S + stay_s)
    steps.run(
        f"rest until {len(slow)} drifts are noticed",
        lambda _: steps.metrics["drlctl_problems drift"] == len(slow),
    )
    number = order("direct")
    steps.run(
        "all use a new release", lambda _: all(device.release.present == number for device in able)
    )
    assert steps.metrics["drlctl_problems release"] == 1, "one device cannot load it"
    for device in devices:
        device.is_active = False

    num_sent = sum(device.num_requests for device in devices)
    counter = "drlctl_request_cost_count"
    steps.run("all rest", lambda took_s: steps.metrics[counter] == num_sent or took_s > 30)
    print(f"the controller has counted {steps.metrics[counter]:.0f} of {num_sent} requests")


if __name__ == "__main__":
    main()
