"""Judges whether a device can meet its SLO, with its servers and during an outage.

`judge_device` collects what the nodes have measured, and the pure function `judge_slo` makes the
verdict from that (runtime/messages/verdict.py). All times are those of idle machines.

Both kinds of claim err on the safe side. "On time in an outage" needs a margin, and includes the
decoding of images and the present load. "Infeasible" needs a margin too, and leaves out queues,
transfers and decoding.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import MIN_EXAMPLES, Allowance, estimate_agreement
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.backups import decide_device_only
from drlctl.runtime.core.device.slo import InputSize, SloCounter
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import DEVICE, EDGE, HostedModel
from drlctl.runtime.core.policy import DevicePolicy, RequestLimits
from drlctl.runtime.core.streams import VideoLoad, VideoStreams
from drlctl.runtime.inference.class_maps import describe_class_map
from drlctl.runtime.messages import MAX_NAME_CHARS, Decision, NodeTelemetry, Speed, TensorSpec
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.verdict import (
    MAX_SERVERS,
    MAX_VERDICTS,
    DeviceTime,
    Outage,
    Remedy,
    ServerTime,
    SloVerdict,
)
from drlctl.runtime.transport.codecs import find_codec
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.payload import IDENTITY
from drlctl.runtime.transport.codecs.video import CAMERA
from drlctl.runtime.transport.frames import HEADER_BYTES
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S

# This value is a judgement, and does not come from a measurement.
NOISE_FACTOR = 1.2
"""A time must differ from the SLO by this factor to settle a claim.

A machine times a model only a few times, and other load on it easily moves that by a tenth.
"""
SHORTEST_S = 1e-6
"""The least time of a computation, so that every rate is finite."""
DEGRADING = Allowance(degrades=True)
"""What `--degrade` allows."""


class MeasuredServer(NamedTuple):
    """A server, as a device knows it."""

    name: str
    telemetry: NodeTelemetry | None
    """None if it is unreachable."""
    round_trip_s: float = 0.0
    wan_bytes_per_s: float = math.inf
    """The bandwidth from the edge to this server; infinite for the edge itself."""


class _Form(NamedTuple):
    """One way in which an input can reach a server."""

    compute_s: float
    """The time on all machines."""
    num_bytes: float
    steady_bytes_per_s: float = 0.0
    """The traffic of the running videos."""


class Measurements(NamedTuple):
    """What a device knows about its machines and its requests for one model."""

    device: NodeTelemetry
    servers: Sequence[MeasuredServer]
    uplink_bytes_per_s: float | None = None
    last_input: InputSize | None = None
    rate_per_s: float = 0.0
    video_bytes_per_s: float = 0.0
    """The traffic of all running videos, which share the link."""
    fastest_s: float = math.inf
    """The lowest latency of a response that was on time."""
    is_emulated: bool = False
    has_fixed_times: bool = False
    """Whether the device emulates its speed, which then holds for all variants."""


def judge_device(
    node: NodeMachine,
    policies: Mapping[str, DevicePolicy],
    counter: SloCounter,
    streams: VideoStreams,
    *,
    rate_per_s: float,
    at_s: float,
) -> tuple[SloVerdict, ...]:
    """The verdicts for a device's models, the worst first. Without an SLO there are none.

    Args:
        node: The device.
        policies: The policy of each model, by the model's name.
        counter: The device's record of its requests.
        streams: The videos of its clients.
        rate_per_s: The recent rate of its requests.
        at_s: The current time.
    """
    if not node.limits.deadline_s:
        return ()

    up = node.peers.up
    has_bandwidth = up is not None and up.takes_work and up.estimate.measured_at_s > -math.inf
    shared = Measurements(
        device=node.make_own_telemetry(at_s),
        servers=list(_list_servers(node, at_s)),
        uplink_bytes_per_s=up.estimate.rate_bytes_per_s if up and has_bandwidth else None,
        rate_per_s=rate_per_s,
        video_bytes_per_s=streams.sum_bytes_per_s(at_s),
        is_emulated=node.is_emulated,
        has_fixed_times=node.spec.has_fixed_times,
    )

    verdicts = []
    for model, policy in policies.items():
        hosted = node.models.find(model)
        measured = shared._replace(
            last_input=counter.last_inputs.get(model),
            fastest_s=counter.fastest_s.get(hosted.version, math.inf),
        )
        verdicts.append(judge_slo(hosted, policy.decisions, node.limits, measured))
    verdicts.sort(key=lambda verdict: verdict.severity, reverse=True)
    return tuple(verdicts[:MAX_VERDICTS])


def _list_servers(node: NodeMachine, at_s: float) -> Iterator[MeasuredServer]:
    """The edge of each route, and the cloud behind it."""
    for peer in node.peers.routes:
        servers = peer.connection.get_telemetry(at_s)
        uplink, *wans = peer.connection.list_link_views(at_s)
        name = peer.label[:MAX_NAME_CHARS] if peer.offer is not None else "edge"
        yield MeasuredServer(name, servers[0] if servers else None, 2 * uplink.delay_s)

        for wan in wans:
            yield MeasuredServer(
                "cloud",
                servers[1] if len(servers) > 1 else None,
                round_trip_s=2 * (uplink.delay_s + wan.delay_s),
                wan_bytes_per_s=max(wan.rate_bytes_per_s, FLOOR_BYTES_PER_S),
            )


def judge_slo(
    hosted: HostedModel,
    decisions: Sequence[Decision],
    limits: RequestLimits,
    measured: Measurements,
) -> SloVerdict:
    """The verdict for one model.

    Args:
        hosted: The model.
        decisions: The action set of its policy.
        limits: The SLO, the privacy limit and the allowed losses.
        measured: What the nodes have measured.
    """
    manifest = hosted.manifest
    allowed = [each for each in decisions if limits.allowance.allows(manifest, each)]
    size = _find_input(manifest, allowed, measured)
    input_bytes, video_bytes_per_s = size.video or (size.num_bytes, None)
    ways = _time_on_device(hosted, measured.device, size)
    full_model = decide_device_only(manifest)

    # Unless its decision is pinned, the device falls back to the full model.
    is_pinned = any(each.pin is not None for each in decisions)
    reachable = [each.to_candidate() for each in allowed] + ([] if is_pinned else [full_model])
    usable = {each: way for each, way in ways.items() if each in reachable}
    on_time = [each for each, way in ways.items() if _is_on_time(way, limits, measured)]
    best = next((each for each in on_time if each in usable), None)
    fastest = min(usable.values(), key=lambda way: way.compute_s, default=None)

    outage: Outage
    if not _is_measured(hosted, best or full_model, measured):
        outage = "unknown"
    elif best is not None:
        outage = "full model" if best == full_model else "variant"
    else:
        outage = "no response" if fastest is None else "late"

    is_capped = best is not None and limits.allowance.classify(manifest, best) == LossLevel.DEGRADED
    needs_remedy = outage in ("late", "no response")
    remedy = "policy" if is_pinned else _choose_remedy(manifest, limits.allowance, on_time)
    servers = {
        server.name: _time_server(hosted, server, limits, measured.device, size)
        for server in reversed(measured.servers)  # the first route to a cloud counts
    }
    return SloVerdict(
        model=manifest.model,
        slo_s=limits.deadline_s,
        is_emulated=measured.is_emulated,
        input_bytes=input_bytes,
        is_input_assumed=measured.last_input is None,
        rate_per_s=measured.rate_per_s,
        uplink_bytes_per_s=measured.uplink_bytes_per_s,
        full_model=ways.get(full_model),
        servers=tuple(reversed(servers.values()))[:MAX_SERVERS],
        outage=outage,
        fallback=fastest if best is None else ways[best],
        max_degraded=limits.goals.max_degraded if is_capped else 1.0,
        remedy=remedy if needs_remedy else "",
        least_s=_find_infeasible_s(hosted, allowed, limits, measured),
        takes_images=manifest.images is not None,
        video_bytes_per_s=video_bytes_per_s,
    )


def _find_input(
    manifest: Manifest, allowed: Sequence[Decision], measured: Measurements
) -> InputSize:
    """The last input or an assumed one. If it can go as packets, with the load of all videos."""
    size = measured.last_input or InputSize(
        _count_bytes(manifest.inputs),
        is_file=False,
        scale=1.0,
        wants_objects=manifest.is_detector,
        wants_map=manifest.is_segmenter,
    )
    if not any(each.codec == COMPACT for each in allowed):
        size = size._replace(offers=())

    has_codec = any(each.codec == CAMERA for each in allowed)
    reachable = [server.telemetry for server in measured.servers if server.telemetry is not None]
    has_decoder = not reachable or any(telemetry.has_video for telemetry in reachable)
    if size.video is None or not (has_codec and has_decoder):
        return size._replace(video=None)

    bytes_per_s = max(size.video.bytes_per_s, measured.video_bytes_per_s)
    return size._replace(video=VideoLoad(size.video.frame_bytes, bytes_per_s))


# ---------------------------------------------------------------- the device alone


def _time_on_device(
    hosted: HostedModel, device: NodeTelemetry, size: InputSize
) -> dict[Decision, DeviceTime]:
    """Each variant and exit that the device can compute, the most accurate first."""
    manifest = hosted.manifest
    speed = device.speeds.get(hosted.version)
    if speed is None or not speed.slowdowns or device.is_sick:
        return {}

    capacity = device.get_capacity(hosted.version)
    ways = {}
    for decision in _rank_on_device(manifest):
        if decision.variant not in speed.absent:
            plan = hosted.plan(decision)
            compute_s = _estimate_compute_s(hosted, device, decision, DEVICE, size)
            max_rate_per_s = capacity.num_slots / (capacity.busy_factor * compute_s)
            agreement = estimate_agreement(manifest, decision)
            ways[decision] = DeviceTime(plan.losses, compute_s, max_rate_per_s, agreement)
    return ways


def _rank_on_device(manifest: Manifest) -> list[Decision]:
    """The full model, and then the other variants and exits by their agreement or accuracy."""
    full_model = decide_device_only(manifest)
    scores = {full_model: math.inf}
    for variant, info in manifest.variants.items():
        for exit, accuracy in enumerate(info.accuracy.get("validation", ())):
            decision = manifest.decide_on_device(variant, exit)
            scores.setdefault(decision, estimate_agreement(manifest, decision) or accuracy)
    return sorted(scores, key=scores.__getitem__, reverse=True)


def _is_measured(hosted: HostedModel, decision: Decision, measured: Measurements) -> bool:
    """Whether the device has timed a decision's variant, or knows that it cannot hold any."""
    speed = measured.device.speeds.get(hosted.version)
    if speed is None:
        return False

    timed = dict(speed.slowdowns)
    if decision.variant in speed.absent:
        return bool(timed) or hosted.manifest.variants.keys() <= set(speed.absent)
    return measured.has_fixed_times or decision.variant in timed


def _is_on_time(way: DeviceTime, limits: RequestLimits, measured: Measurements) -> bool:
    is_paced = measured.last_input is not None and measured.last_input.is_paced
    keeps_up = is_paced or measured.rate_per_s <= way.max_rate_per_s
    return keeps_up and NOISE_FACTOR * way.compute_s <= limits.deadline_s


def _choose_remedy(manifest: Manifest, allowance: Allowance, on_time: Sequence[Decision]) -> Remedy:
    """What would keep the device on time. `on_time` has the ways that would be fast enough."""
    if any(allowance.allows(manifest, each) for each in on_time):
        return "policy"  # its action set lacks them
    if any(DEGRADING.allows(manifest, each) for each in on_time):
        return "degrade"
    return "samples" if _lacks_samples(manifest) else "hardware"


def _lacks_samples(manifest: Manifest) -> bool:
    """Whether a user's model has no samples, or too few to test a variant."""
    if manifest.evidence is None:  # a built-in model
        return False
    counts = [evidence.num_examples for evidence in manifest.evidence.values()]
    return not manifest.dataset or max(counts, default=MIN_EXAMPLES) < MIN_EXAMPLES


# ---------------------------------------------------------------- the servers


def _time_server(
    hosted: HostedModel,
    server: MeasuredServer,
    limits: RequestLimits,
    device: NodeTelemetry,
    size: InputSize,
) -> ServerTime:
    """The full model on a server, from the first partition point that the privacy limit allows."""
    manifest = hosted.manifest
    decision = _find_offload(manifest, limits.find_max_similarity(""))
    if decision is None:
        return ServerTime(server.name, "forbidden")
    if server.telemetry is None or server.telemetry.is_sick:
        return ServerTime(server.name, "unavailable")

    cut = decision.cuts[0]
    machines = [server.telemetry, device] if cut else [server.telemetry]
    speeds = [machine.speeds.get(hosted.version, Speed()) for machine in machines]
    if any(decision.variant in speed.absent for speed in speeds):
        return ServerTime(server.name, "too large")
    if not all(speed.slowdowns for speed in speeds):
        return ServerTime(server.name, "unmeasured")

    compute_s = _estimate_compute_s(hosted, server.telemetry, decision, EDGE, size)
    if cut:
        compute_s += _estimate_compute_s(hosted, device, decision, DEVICE, size)

    info = manifest.variants[decision.variant]
    if cut:
        forms = [_Form(compute_s, size.scale * _count_bytes(info.cuts[cut]))]
    elif size.video is not None and server.telemetry.has_video:
        forms = [_Form(compute_s, *size.video)]
    else:
        compact = _find_compact_form(hosted, decision, server.telemetry, device, size)
        forms = [_Form(compute_s, size.num_bytes), *compact]

    response_bytes = _count_response_bytes(manifest, server.telemetry, size)
    times = [_time_transfer(server, limits, form, response_bytes) for form in forms]
    return min(times, key=lambda each: each.needed_bytes_per_s or math.inf)


def _find_compact_form(
    hosted: HostedModel,
    decision: Decision,
    server: NodeTelemetry,
    device: NodeTelemetry,
    size: InputSize,
) -> list[_Form]:
    """The input in the codec `compact`, if that was offered. The device then decodes a file."""
    offer = next((each for each in size.offers if each.codec == COMPACT), None)
    if offer is None or not server.has_compact or hosted.version not in device.speeds:
        return []
    device_s = _estimate_compute_s(hosted, device, decision, DEVICE, size) + offer.worker_s
    server_s = _estimate_compute_s(hosted, server, decision, EDGE, size._replace(is_file=False))
    return [_Form(device_s + offer.coding_s + server_s, offer.num_bytes - HEADER_BYTES)]


def _count_response_bytes(manifest: Manifest, server: NodeTelemetry, size: InputSize) -> float:
    if size.wants_objects:
        return 0.0
    if size.wants_map and server.has_compact:
        return size.scale * _count_bytes([describe_class_map(manifest)])
    return size.scale * _count_bytes(manifest.variants[manifest.full_variant].outputs[-1])


def _time_transfer(
    server: MeasuredServer, limits: RequestLimits, form: _Form, response_bytes: float
) -> ServerTime:
    """The bandwidth with which an input in this form is on time."""
    num_bytes = form.num_bytes + response_bytes + 2 * HEADER_BYTES
    wan_s = num_bytes / server.wan_bytes_per_s
    left_s = limits.deadline_s - form.compute_s - server.round_trip_s - wan_s
    if left_s < SHORTEST_S:
        return ServerTime(server.name, "too slow", form.compute_s)
    needed_bytes_per_s = max(num_bytes / left_s, form.steady_bytes_per_s)
    return ServerTime(server.name, "usable", form.compute_s, needed_bytes_per_s)


def _find_offload(manifest: Manifest, max_similarity: float) -> Decision | None:
    """The exact decision that leaves the most stages to a server; None if none may."""
    on_device = decide_device_only(manifest)
    end = manifest.num_stages
    offloads = (replace(on_device, cuts=(cut, end)) for cut in range(end) if max_similarity > 0)
    return next(
        (each for each in offloads if manifest.get_similarity(each) <= max_similarity), None
    )


def _estimate_compute_s(
    hosted: HostedModel, machine: NodeTelemetry, decision: Decision, tier: int, size: InputSize
) -> float:
    """The time of a tier's stages on a machine, which may also have to decode the image."""
    plan = hosted.plan(decision)
    speed = machine.speeds[hosted.version]
    is_whole = plan.has_stages.count(True) == 1
    slowdown = speed.get_slowdown(decision.variant)
    slowdown *= speed.find_parts_factor(decision.variant, is_whole=is_whole)
    compute_s = plan.reference_s[tier] * size.scale * slowdown

    images = hosted.manifest.images
    if images is not None and size.is_file and not any(plan.has_stages[:tier]):
        compute_s += images.estimate_reference_s(size.num_bytes) * speed.decoding
    return max(compute_s * machine.time_factor, SHORTEST_S)


def _count_bytes(specs: Sequence[TensorSpec]) -> int:
    return round(sum(map(find_codec(IDENTITY).bytes_estimate, specs)))


# ---------------------------------------------------------------- an infeasible SLO


def _find_infeasible_s(
    hosted: HostedModel, allowed: Sequence[Decision], limits: RequestLimits, measured: Measurements
) -> float | None:
    """The least latency of any allowed decision, if that is clearly beyond the SLO.

    The result is None while a server is unreachable or unmeasured, because it may be fast.
    """
    if measured.fastest_s <= limits.deadline_s:
        return None

    machines = [(measured.device, 0.0)]
    for server in measured.servers if limits.max_similarity > 0 else ():
        if server.telemetry is None:
            return None
        machines.append((server.telemetry, server.round_trip_s))
    if any(hosted.version not in telemetry.speeds for telemetry, _ in machines):
        return None

    least_s = min((_estimate_least_s(hosted, each, machines) for each in allowed), default=0.0)
    is_infeasible = NOISE_FACTOR * limits.deadline_s < least_s < math.inf
    return least_s if is_infeasible else None  # too little memory has its own warning


def _estimate_least_s(
    hosted: HostedModel, decision: Decision, machines: Sequence[tuple[NodeTelemetry, float]]
) -> float:
    """The latency of a decision's stages on the best of these machines, each with a round trip."""
    reference_s = sum(hosted.plan(decision).reference_s)
    latencies_s = []
    for telemetry, round_trip_s in machines:
        speed = telemetry.speeds[hosted.version]
        if decision.variant not in speed.absent:
            compute_s = reference_s * speed.get_slowdown(decision.variant) * telemetry.time_factor
            latencies_s.append(round_trip_s + compute_s)
    return min(latencies_s, default=math.inf)
