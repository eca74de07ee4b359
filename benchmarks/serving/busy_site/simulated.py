"""The situations of the busy site in virtual time, for developing the dispatcher.

Live runs must confirm what it shows.

    python -m benchmarks.serving.busy_site.simulated WORK --traces UPLINKS.jsonl.gz

WORK is a folder that benchmarks.serving.busy_site has filled. The state machines and the pretrained
policy are those of a real site. SIMULATED: compute times scatter by NOISE, the uplink is a queue
without TCP, and handling a request takes no CPU time. Agreement is that of each response's lossy
choice in the build, and 0 for a miss. `--without` removes actions, for an ablation.
"""

from __future__ import annotations

import argparse
import json
import math
import random
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path
from statistics import fmean

import numpy as np
from msgspec.structs import replace

from benchmarks.serving.busy_site.inputs import find_model_folder
from benchmarks.serving.busy_site.situations import (
    DEADLINE_S,
    SERVER_S,
    SITUATIONS,
    STEP_S,
    TEN_ROWS,
    Arrival,
    Fault,
    Situation,
)
from benchmarks.tables import Recorder
from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import SCENARIO, make_general_policy, measure_reference
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.node import VirtualNode
from drlctl.runtime.artifacts.losses import EXITS, estimate_agreement, find_techniques, name_choice
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.core.events import (
    CancelRun,
    Computed,
    ConnectionChanged,
    Event,
    Instruction,
    Note,
    Run,
    Send,
    Tick,
)
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.inference.speed import SpeedEstimate, Timing
from drlctl.runtime.messages import Decision, Outcome, Speed, Submit
from drlctl.runtime.node.build import Machine, NodeDependencies, build_machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.releases import HeldRelease
from drlctl.runtime.node.workers.speed_meter import CHECK_S
from drlctl.runtime.transport.codecs import is_for_images
from drlctl.runtime.transport.codecs.payload import Payload, pack

NOISE = 0.07
"""Standard deviation of the logarithm of a compute time."""
WARM_S, RESTART_S = 5.0, 2.5
HANDLING_S = 0.002
"""Delay of each message in the two processes, and of a response on its way to the client."""
CHORES_S = 0.2
SLICE_S = 0.01
"""Time for which a machine or the link keeps its speed."""
ACTIONS: dict[str, Callable[[Manifest, Decision], bool]] = {
    "partition": lambda manifest, decision: 0 < decision.cuts[0] < manifest.end(decision),
    "exit": lambda manifest, decision: EXITS in find_techniques(manifest, decision),
    "variant": lambda manifest, decision: decision.variant != manifest.full_variant,
    "compression": lambda _, decision: decision.codec != "identity",
}
"""Whether a decision uses each kind of action."""


class SiteModel:
    """A model in the work folder, with its pretrained policy."""

    def __init__(
        self,
        work: Path,
        name: str,
        max_similarity: float,
        *,
        degrades: bool,
        without: Sequence[str],
    ) -> None:
        folder = find_model_folder(work, name)
        self.scenario = load_scenario(
            SCENARIO,
            settings=[
                f"workload.max_similarity={max_similarity}",
                *['lossy.under_pressure=["all"]'] * degrades,
            ],
        )
        self.manifest = load_manifest(folder)
        self.profile = measure_reference(folder, self.scenario)
        self.policy = make_general_policy(self.profile, self.scenario)
        costs = self.policy.cost_model
        kept = [
            each
            for each in costs.decisions
            if not any(ACTIONS[action](self.manifest, each) for action in without)
        ]
        self.policy = ModelPolicy(self.policy.bundle.replace_cost_model(costs.restrict(kept)))

        # Withdrawing them takes the lossy ones from the device's backups too.
        before, after = (
            {name_choice(find_techniques(self.manifest, each)) for each in part}
            for part in (costs.decisions, kept)
        )
        self.limits = RequestLimits(
            allowance=replace(self.scenario.allowance, withdrawn=frozenset(before - after)),
            goals=self.scenario.device_goals,
        )


class Host(VirtualNode):
    """A node with one core."""

    def __init__(self, site: VirtualSite, name: str) -> None:
        self._site = site
        self._name = name
        self._slowdown = site.slowdown / site.situation.speeds[name]
        self._speed = SpeedEstimate()
        self._running: Computed | None = None
        self._idle_since_s = -math.inf
        super().__init__(site.clock, self.build())
        site.clock.at(site.rng.uniform(0.1, 1), self._do_chores)

    def build(self) -> Machine:
        model = self._site.model
        models = HostedModels([model.manifest])
        servers = self._site.situation.servers
        self._running = None
        if self._name in servers:
            return build_machine(
                NodeConfig(name=self._name, tier="edge", topology=model.scenario.topology),
                NodeDependencies(models=models),
            )

        config = NodeConfig(
            name=self._name,
            tier="device",
            topology=model.scenario.topology,
            upstream=servers[0],
            other_edges=servers[1:],
        )
        release = HeldRelease(
            None, models.in_use, {model.manifest.model: RunningPolicy(model.policy)}
        )
        device = build_machine(config, NodeDependencies(models=models, release=release))
        device.node.limits = replace(
            model.limits, max_similarity=self._site.situation.max_similarity
        )
        return device

    def handle(self, event: Event) -> None:
        fault = self._site.find_fault(self._name, self._clock.now_s)
        if fault is None or fault.kind == "shared":
            super().handle(replace(event, at_s=self._clock.now_s))
        elif fault.kind == "frozen":
            self._clock.at(WARM_S + fault.end_s + 1e-6, self.handle, event)

    def _do_chores(self) -> None:
        """Report the node's speed.

        An idle node measures it again, as a slow one does on a real site.
        """
        now_s = self._clock.now_s
        manifest = self._site.model.manifest
        share = self._site.find_cpu_share(self._name, now_s)
        if share and self._running is None:
            run_s = self._slowdown * manifest.full_reference_s / share
            if now_s - self._idle_since_s > CHECK_S + run_s:
                factor = self._slowdown / share
                self._speed.set_measured(Speed(((manifest.full_variant, factor),), decoding=factor))
                self._idle_since_s = now_s
        if (speed := self._speed.report(manifest.full_variant, now_s)) is not None:
            self.handle(Tick(at_s=now_s, speeds={manifest.version: speed}))
        self._clock.at(now_s + CHORES_S, self._do_chores)

    def _perform(self, instruction: Instruction) -> None:
        match instruction:
            case Send():
                self._site.deliver(self._name, instruction)
            case Run():
                self._compute(instruction)
            case CancelRun() if self._running is not None:
                self._running = replace(
                    self._running, error="cancelled", finished_at_s=self._clock.now_s
                )
                self._clock.at(self._clock.now_s + HANDLING_S, self._finish, self._running, 0.0)
            case Note(level="error"):
                raise RuntimeError(instruction.details)

    def _compute(self, run: Run) -> None:
        now_s = self._clock.now_s
        manifest = self._site.model.manifest
        reference_s = run.scale * manifest.sum_reference_s(
            run.variant, run.start, run.stop, run.exit
        )
        if manifest.images is not None and run.start == 0:
            reference_s += manifest.images.estimate_reference_s(len(run.payload.frames[0]))
        if run.stop == 0 and is_for_images(run.codec):
            reference_s += (
                self._site.model.profile.variants[run.variant]
                .codecs[run.codec]
                .encode_s["device"][0]
            )

        work_s = self._slowdown * reference_s * self._site.rng.lognormvariate(0, NOISE)
        end_s = find_end_s(partial(self._site.find_cpu_share, self._name), now_s, work_s)
        variant = manifest.variants[run.variant]
        specs = variant.cuts[run.stop] if run.exit is None else variant.outputs[run.exit]
        payload = pack([np.zeros(spec.shape, spec.dtype) for spec in specs])
        if run.stop == 0 and is_for_images(run.codec):
            payload = pack(
                [manifest.decode(np.frombuffer(run.payload.frames[0], np.uint8))], run.codec
            )

        self._running = Computed(
            request_id=run.request_id,
            payload=payload,
            exit=run.exit,
            started_at_s=now_s,
            finished_at_s=end_s,
            at_s=end_s,
        )
        self._clock.at(end_s, self._finish, self._running, reference_s)

    def _finish(self, done: Computed, reference_s: float) -> None:
        if done is self._running:
            self._running = None
            self._idle_since_s = now_s = self._clock.now_s
            timing = Timing(now_s - done.started_at_s, reference_s)
            self._speed.add(
                self._site.model.manifest.full_variant,
                timing,
                Timing(0.0, 0.0),
                now_s,
                is_alone=True,
            )
            self.handle(done)


def find_end_s(speed_at: Callable[[float], float], at_s: float, amount: float) -> float:
    """When an amount of work that begins at `at_s` is done."""
    while amount > SLICE_S * speed_at(at_s):
        amount -= SLICE_S * speed_at(at_s)
        at_s += SLICE_S
    return at_s + amount / max(speed_at(at_s), 1e-9)


class VirtualSite:
    """One run. `slowdown`: the first server's times, relative to the models' reference times."""

    def __init__(
        self,
        model: SiteModel,
        slowdown: float,
        situation: Situation,
        rates_mbit: list[float],
        seed: int,
    ) -> None:
        self.model = model
        self.slowdown = slowdown
        self.situation = situation
        self.clock = Clock()
        self.rng = random.Random(seed)
        self.hosts = {name: Host(self, name) for name in (*situation.servers, *situation.devices)}
        self._rates_mbit = rates_mbit
        self._link_free_at_s = 0.0
        self._outcomes: list[Outcome] = []

    def find_fault(self, name: str, at_s: float) -> Fault | None:
        faults = self.situation.faults if name == "first" else ()
        return next(
            (
                one
                for one in faults
                if one.start_s <= at_s - WARM_S < one.end_s + RESTART_S * (one.kind == "killed")
            ),
            None,
        )

    def find_cpu_share(self, name: str, at_s: float) -> float:
        fault = self.find_fault(name, at_s)
        return 1.0 if fault is None else (fault.kind == "shared") / (1 + fault.num_neighbours)

    def _find_rate(self, at_s: float) -> float:
        return (
            125_000
            * self._rates_mbit[
                min(max(0, int((at_s - WARM_S) / STEP_S)), len(self._rates_mbit) - 1)
            ]
        )

    def deliver(self, sender: str, send: Send) -> None:
        if isinstance(send.message, Outcome):
            self._outcomes.append(send.message)
        if send.peer.decode() not in self.hosts:  # a client, or a device has no edge yet
            return

        at_s = self.clock.now_s
        if send.target == "up":
            at_s = self._link_free_at_s = find_end_s(
                self._find_rate, max(at_s, self._link_free_at_s), 1.05 * send.num_bytes + 100
            )

        source = "down" if send.target == "up" else "up"
        at_s += self.situation.round_trip_s / 2 + HANDLING_S
        self.clock.at(
            at_s,
            self.hosts[send.peer.decode()].receive,
            source,
            sender.encode(),
            send.message,
            send.payload,
            send.num_bytes,
        )

    def _connect(self, server: str, *, is_open: bool) -> None:
        self.hosts[server].machine = self.hosts[server].build()
        for name in self.situation.devices:
            self.hosts[name].handle(
                ConnectionChanged(
                    source="up",
                    peer=server.encode(),
                    change="opened" if is_open else "closed",
                    at_s=0.0,
                )
            )

    def play(self, arrivals: list[Arrival]) -> list[Outcome]:
        """The outcomes of these requests, which follow four others on each device."""
        connect = partial(self._connect, is_open=True)
        disconnect = partial(self._connect, is_open=False)
        for server in self.situation.servers:
            self.clock.at(1.0, connect, server)
        for fault in self.situation.faults:
            if fault.kind == "killed":
                self.clock.at(WARM_S + fault.start_s, disconnect, "first")
                self.clock.at(WARM_S + fault.end_s + RESTART_S, connect, "first")

        first = [
            Arrival(0.6 * index - 2.4, device, arrivals[0].file)
            for index in range(4)
            for device in range(self.situation.num_devices)
        ]
        for number, arrival in enumerate([*arrivals, *first]):
            submit = Submit(
                request_id=number, model=self.model.manifest.model, deadline_s=arrival.deadline_s
            )
            device = self.hosts[self.situation.devices[arrival.device]]
            self.clock.at(
                WARM_S + arrival.at_s,
                device.receive,
                "down",
                b"client",
                submit,
                self._read(arrival.file),
            )

        while len(self._outcomes) < len(arrivals) + len(first):
            self.clock.step()
        return [outcome for outcome in self._outcomes if outcome.request_id < len(arrivals)]

    def _read(self, file: Path) -> Payload:
        if file.suffix == ".json":
            return pack(
                [
                    np.zeros(
                        json.loads(file.read_text())["inputs"][0]["shape"],
                        self.model.manifest.input.dtype,
                    )
                ]
            )
        return pack([np.fromfile(file, np.uint8)])


def count_on_time(outcomes: list[Outcome]) -> float:
    return 100 * fmean(
        one.status == "ok" and one.latency_s + HANDLING_S <= one.deadline_s for one in outcomes
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("work", type=Path)
    parser.add_argument(
        "--traces", type=Path, help="measured uplinks with outages [default: no row mobile]"
    )
    parser.add_argument("--situations", nargs="+", choices=SITUATIONS, default=TEN_ROWS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[41, 42, 43, 44, 45])
    parser.add_argument("--degrade", action="store_true", help="turn on graceful degradation")
    parser.add_argument("--without", nargs="+", choices=ACTIONS, default=[])
    given = parser.parse_args()
    load_model = cache(
        partial(SiteModel, given.work, degrades=given.degrade, without=given.without)
    )
    manifest = load_manifest(find_model_folder(given.work, "classifier"))
    assert manifest.images is not None
    slowdown = SERVER_S / (
        manifest.full_reference_s
        + manifest.images.estimate_reference_s((given.work / "small/0.jpg").stat().st_size)
    )
    columns = ("situation", "on time", "urgent", "offloaded", "failover", "exact", "agreement")
    table = Recorder().start_table(
        "busy-site-simulated", "SIMULATED requests, in percent", dict.fromkeys(columns, ".1f")
    )
    for row in given.situations:
        situation = SITUATIONS[row]
        if situation.uplink_mbit is None and given.traces is None:
            continue

        model = load_model(situation.model, situation.max_similarity)
        outcomes = []
        for seed in given.seeds:
            site = VirtualSite(
                model, slowdown, situation, situation.draw_rates(given.traces, seed), seed
            )
            outcomes += site.play(situation.draw_arrivals(given.work, seed))

        urgent = count_on_time([one for one in outcomes if one.deadline_s == DEADLINE_S])
        offloaded = 100 * fmean(one.status == "ok" and bool(one.route) for one in outcomes)
        failover = 100 * fmean(
            one.status == "ok" and one.first_decision is not None for one in outcomes
        )
        exact = 100 * fmean(one.status == "ok" and not one.losses for one in outcomes)
        decisions = [
            one.decision for one in outcomes if one.status == "ok" and one.decision is not None
        ]
        agreement = (
            100
            * sum(estimate_agreement(model.manifest, each) or 0 for each in decisions)
            / len(outcomes)
        )
        table.add(row, count_on_time(outcomes), urgent, offloaded, failover, exact, agreement)


if __name__ == "__main__":
    main()
