"""drlctl on a simulated site: the real state machines and the pretrained policy, with no settings.

`SimulatedHost` stands in for a node's process and its workers. It times the simulated processor as
they time the real one. Reports go to a controller on the edge's host, so they take up the uplink.
"""

from __future__ import annotations

import math
import random
from functools import cache, partial
from itertools import product
from statistics import fmean

import numpy as np
from msgspec.structs import replace

from benchmarks.serving.sites.physics import Computation, SitePhysics
from benchmarks.serving.sites.spec import VARIANT_TIMES, ModelSpec, SiteSpec
from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import SCENARIO, make_general_policy
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.node import VirtualNode
from drlctl.frontends.http.api import MAX_UNANSWERED
from drlctl.runtime.artifacts.manifest import (
    ImageInput,
    Manifest,
    SegmentFile,
    VariantInfo,
    name_segment,
)
from drlctl.runtime.core import events
from drlctl.runtime.core.device.baselines import decide_baseline
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.inference.batch_cost import ON_ACCELERATOR, ON_CPU, measure_batches
from drlctl.runtime.inference.batching import list_batch_sizes, pad_batch_size
from drlctl.runtime.inference.speed import SpeedEstimate, Timing
from drlctl.runtime.messages import ANSWERED, Outcome, Rollout, Speed, Submit, TensorSpec, Tier
from drlctl.runtime.node.build import NodeDependencies, build_machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.audits import Auditor
from drlctl.runtime.node.features.releases import HeldRelease
from drlctl.runtime.node.features.reports import DeviceReports
from drlctl.runtime.node.process import SPEEDS_PERIOD_S
from drlctl.runtime.node.workers.speed_meter import CHECK_S, DEVICE_CHECK_S, SLOW_FACTOR
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.runtime.transport.codecs.payload import Payload, pack
from drlctl.runtime.transport.frames import count_sealed_bytes

CUT_SHAPES = ((1, 3, 224, 224), (1, 128, 28, 28), (1, 512))
ACCURACIES = {"fp32": 1.0, "int8": 0.95}
REFERENCE_DECODE_S = 0.001


@cache
def build_manifest(model: ModelSpec) -> Manifest:
    """A model with two equal stages. It has no files."""
    file = SegmentFile(path="", sha256="0" * 64, num_bytes=0, any_batch=True)
    variants = {
        name: VariantInfo(
            cuts=tuple((TensorSpec(shape=shape, dtype="float32"),) for shape in CUT_SHAPES),
            segments={name_segment(*each): file for each in ((0, 1, None), (1, 2, 0), (0, 2, 0))},
            outputs=((TensorSpec(shape=(1, model.response_bytes // 4), dtype="float32"),),),
            stage_reference_s=(time_factor * model.reference_s / 2,) * 2,
            head_reference_s=(0.0,),
            accuracy=dict.fromkeys(("validation", "test"), (ACCURACIES[name],)),
            size_bytes=10**7,
        )
        for name, time_factor in VARIANT_TIMES.items()
    }
    return Manifest(
        model=model.name,
        classes=(),
        num_stages=2,
        exit_ends=(2,),
        variants=variants,
        images=ImageInput(decode_s=REFERENCE_DECODE_S),
        dataset="",
        built_on="",
    )


@cache
def load_site_scenario(*, degrades: bool) -> Scenario:
    return load_scenario(
        SCENARIO,
        settings=['lossy.under_pressure=["all"]' if degrades else "lossy.under_pressure=[]"],
    )


@cache
def build_policy(model: ModelSpec, *, degrades: bool) -> ModelPolicy:
    profile = build_manifest_profile(build_manifest(model))
    return make_general_policy(profile, load_site_scenario(degrades=degrades))


@cache
def make_payload(spec: TensorSpec) -> Payload:
    return pack([np.zeros(spec.shape, spec.dtype)])


class SimulatedHost(VirtualNode):
    """A node on its simulated processor."""

    def __init__(self, nodes: SiteNodes, name: str, tier: Tier, upstream: str) -> None:
        physics = self._physics = nodes.physics
        self._nodes = nodes
        self._name = name
        self._processor = physics.processors[name]
        self._manifests = {model.name: nodes.build_manifest(model) for model in physics.site.models}
        self._running: dict[int, Computation] = {}
        self._cancelled: set[int] = set()
        self._worked_at_s = 0.0
        self._check_s = DEVICE_CHECK_S if tier == "device" else CHECK_S

        config = NodeConfig(
            name=name,
            tier=tier,
            topology=nodes.scenario.topology,
            upstream=upstream,
            controller="controller" if tier == "device" else "",
        )
        super().__init__(physics.clock, build_machine(config, self._equip(tier)))
        if tier == "device":
            self.machine.node.get_feature(Auditor).random = random.Random(name)

        self._measured = {name: self._measure(each) for name, each in self._manifests.items()}
        self._estimates = {name: SpeedEstimate() for name in self._manifests}
        self._reported: dict[str, Speed] = {}
        physics.clock.at(physics.rng.uniform(0.1, 1.1), self._start, upstream)

    def _equip(self, tier: Tier) -> NodeDependencies:
        site = self._physics.site
        scenario = self._nodes.scenario
        models = HostedModels(list(self._manifests.values()))
        limits = RequestLimits(allowance=scenario.allowance, goals=scenario.device_goals)
        policies = {
            model.name: RunningPolicy(self._nodes.build_policy(model))
            for model in (site.models if tier == "device" else ())
        }
        release = HeldRelease(None, models.in_use, policies, limits=limits)
        return NodeDependencies(
            models=models, release=release, host_cores=self._processor.hardware.cores
        )

    def _measure(self, manifest: Manifest) -> Speed:
        processor = self._processor
        speedup = processor.compute_speedup(processor.hardware.cores)
        slowdowns = []
        for variant in manifest.variants:
            reference_s = manifest.sum_reference_s(variant, *manifest.whole_segment)
            took_s = fmean(processor.draw_s(reference_s) for _ in range(3))
            slowdowns.append((variant, took_s / speedup / reference_s))

        speed = Speed(tuple(slowdowns), speedup=speedup)
        if processor.hardware.provider == "backend":
            return speed
        effort = ON_CPU if processor.hardware.provider == "cpu" else ON_ACCELERATOR
        time_batch_s = partial(processor.draw_s, manifest.full_reference_s)
        batches = measure_batches(time_batch_s, effort=effort)
        for variant, size in product(VARIANT_TIMES, list_batch_sizes(batches.max_batch)):
            processor.warm_up((manifest.model, variant, *manifest.whole_segment, size), size)
        return replace(speed, max_batch=batches.max_batch, fixed_fraction=batches.fixed_fraction)

    def _start(self, upstream: str) -> None:
        provider = self._processor.hardware.provider
        used: tuple[str, ...] = (provider,)
        providers = {f"{name}/fp32": used for name in self._manifests}
        self.handle(events.Tick(at_s=0.0, providers=providers))
        for name, speed in self._measured.items():
            self._estimates[name].set_measured(speed)
        self._report_speeds()
        if upstream:
            peer = upstream.encode()
            self.handle(events.ConnectionChanged(source="up", peer=peer, change="opened", at_s=0.0))

    def _report_speeds(self) -> None:
        """Pass on new speeds. Like a SpeedMeter, an idle node checks a speed that seems slow."""
        now_s = self._clock.now_s
        may_check = not self._running and now_s - self._worked_at_s > self._check_s
        speeds = {}
        for name, estimate in self._estimates.items():
            speed = estimate.report("fp32", now_s)
            assert speed is not None
            speeds[self._manifests[name].version] = speed
            if may_check and speed.slowdown > SLOW_FACTOR * self._measured[name].slowdown:
                estimate.set_measured(self._measured[name])

        if speeds != self._reported:
            self._reported = speeds
            self.handle(events.Tick(at_s=now_s, speeds=speeds))
        self._clock.at(now_s + SPEEDS_PERIOD_S, self._report_speeds)

    def handle(self, event: events.Event) -> None:
        self._physics.call_awake(self._name, partial(self._handle_now, event))

    def _handle_now(self, event: events.Event) -> None:
        super().handle(replace(event, at_s=self._clock.now_s))

    def _perform(self, instruction: events.Instruction) -> None:
        match instruction:
            case events.Send():
                self._nodes.deliver(self._name, instruction)
            case events.Run() | events.RunBatch():
                self._compute(instruction.rows)
            case events.CancelRun(worker=worker) if worker in self._running:
                self._cancelled.add(worker)
                self._processor.cancel(self._running[worker])
            case events.Note(level="error"):
                raise RuntimeError(instruction.details)

    def _sum_reference_s(self, run: events.Run) -> float:
        manifest = self._manifests[run.model]
        return manifest.sum_reference_s(run.variant, run.start, run.stop, run.exit)

    def _find_codec_s(self, run: events.Run) -> float:
        """The time for which a run decodes and encodes."""
        return 0.0 if run.start else self._physics.site.decode_s

    def _time_decoding(self, run: events.Run, took_s: float) -> Timing:
        return Timing(took_s, REFERENCE_DECODE_S if took_s else 0.0)

    def _make_result(self, run: events.Run) -> Payload:
        info = self._manifests[run.model].variants[run.variant]
        (spec,) = info.cuts[run.stop] if run.exit is None else info.outputs[run.exit]
        return make_payload(spec)

    def _compute(self, rows: tuple[events.Run, ...]) -> None:
        first = rows[0]
        now_s = self._clock.now_s
        cores = self._processor.hardware.cores
        decode_s = self._find_codec_s(first) * math.ceil(len(rows) / cores)
        size = len(rows)
        if size > 1 and self._processor.hardware.provider == "cuda":
            size = pad_batch_size(size, self._measured[first.model].max_batch)
        session = (first.model, first.variant, first.start, first.stop, first.exit, size)
        work_s = self._processor.draw_s(self._sum_reference_s(first), size)
        run = self._running[first.worker] = Computation(
            left_s=work_s + self._processor.plan_s(session, size),
            max_threads=cores if first.is_alone else 1,
            on_done=partial(self._finish, rows, now_s, decode_s),
        )
        self._clock.at(now_s + decode_s, self._processor.start, run)

    def _finish(self, rows: tuple[events.Run, ...], started_at_s: float, decode_s: float) -> None:
        first = rows[0]
        now_s = self._worked_at_s = self._clock.now_s
        run = self._running.pop(first.worker)
        error = "cancelled" if first.worker in self._cancelled else ""
        self._cancelled.discard(first.worker)

        has_own_core = self._processor.hardware.provider == "cpu" and not first.is_alone
        is_timed = len(rows) == 1 and not error and first.start < first.stop
        if is_timed and (has_own_core or not run.has_overlapped):
            stages = Timing(now_s - started_at_s - decode_s, self._sum_reference_s(first))
            decoding = self._time_decoding(first, decode_s)
            estimate = self._estimates[first.model]
            estimate.add(first.variant, stages, decoding, now_s, is_alone=first.is_alone)

        done = events.Computed(
            request_id=first.request_id,
            payload=self._make_result(first),
            exit=first.exit,
            started_at_s=started_at_s,
            finished_at_s=now_s,
            at_s=now_s,
            codec_s=decode_s,
            error=error,
            batch=len(rows),
            worker=first.worker,
        )
        results = tuple(replace(done, request_id=row.request_id) for row in rows)
        self.handle(events.ComputedBatch(rows=results, at_s=now_s))


class SiteNodes:
    """The nodes of one run, and their clients.

    With `forced_tier`, the clients demand the full model on that tier, and so get no failover.
    """

    host_class = SimulatedHost

    def __init__(self, physics: SitePhysics, forced_tier: int | None = None) -> None:
        self.physics = physics
        self._forced_tier = forced_tier
        self.scenario = load_site_scenario(degrades=physics.site.degrades)
        self.outcomes: list[Outcome] = []
        make_host = partial(self.host_class, self)
        self.hosts = {name: make_host(name, "device", "edge") for name in physics.devices}
        self.hosts["edge"] = make_host("edge", "edge", "cloud" if physics.site.cloud else "")
        if physics.site.cloud:
            self.hosts["cloud"] = make_host("cloud", "cloud", "")

    def build_manifest(self, model: ModelSpec) -> Manifest:
        return build_manifest(model)

    def build_policy(self, model: ModelSpec) -> ModelPolicy:
        return build_policy(model, degrades=self.physics.site.degrades)

    def make_input(self, index: int) -> Payload:
        return make_payload(TensorSpec(shape=(self.physics.site.request_bytes,), dtype="uint8"))

    def submit(self, index: int) -> None:
        site = self.physics.site
        request = self.physics.requests[index]
        device = self.hosts[self.physics.devices[request.device]]
        unanswered = device.machine.node.pipeline.requests
        if len(unanswered) >= MAX_UNANSWERED:  # as in the HTTP frontend
            device.handle(events.FrontendFull(peer=b"client", at_s=0.0))
        if len(unanswered) >= MAX_UNANSWERED:
            return

        grace_s = 0.0 if site.has_hard_deadlines else self.scenario.workload.timeout_s - site.slo_s
        model = request.model.name
        submit = Submit(request_id=index, model=model, deadline_s=site.slo_s, grace_s=grace_s)
        if self._forced_tier is not None:
            decision = decide_baseline(build_manifest(request.model), self._forced_tier)
            submit = replace(submit, decision=decision)
        device.receive("down", b"client", submit, self.make_input(index))

    def deliver(self, sender: str, send: events.Send) -> None:
        if isinstance(send.message, Outcome):
            self.outcomes.append(send.message)
            if send.message.status in ANSWERED:
                self.physics.record_response(send.message.request_id)
            return

        num_bytes = send.num_bytes or count_sealed_bytes(send.message, send.payload)
        if send.target == "controller":
            outbox = self.hosts[sender].machine.node.get_feature(DeviceReports).outbox
            # Reports stay uncompressed, so that no result depends on the version of zstd.
            answer = partial(outbox.on_response, Rollout())
            self.physics.send(sender, "edge", num_bytes, answer)
            return

        event = events.Received(
            source="down" if send.target == "up" else "up",
            peer=sender.encode(),
            member=sender,
            message=send.message,
            payload=send.payload,
            num_bytes=num_bytes,
            at_s=0.0,
            is_from_neighbour=send.target == "up" and send.peer.decode() in self.physics.devices,
        )
        receiver = send.peer.decode()
        self.physics.send(sender, receiver, num_bytes, partial(self.hosts[receiver].handle, event))


def play_drlctl(site: SiteSpec, seed: int) -> SitePhysics:
    physics = SitePhysics(site, seed)
    physics.run(SiteNodes(physics).submit)
    return physics
