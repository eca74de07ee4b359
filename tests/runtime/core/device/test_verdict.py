"""Tests of the SLO verdict, and of the warning about an SLO that no machine can meet."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.monitoring.health import judge_node
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.artifacts.manifest import ImageInput, Manifest
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.slo import InputSize
from drlctl.runtime.core.device.verdict import MeasuredServer, Measurements, judge_slo
from drlctl.runtime.core.events import Tick
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.core.streams import VideoLoad
from drlctl.runtime.media.video import read_frames
from drlctl.runtime.messages import Decision, NodeTelemetry, Pin, Pong, Speed, Status, TensorSpec
from drlctl.runtime.messages.goals import DeviceGoals
from drlctl.runtime.messages.offers import CodecOffer
from drlctl.runtime.messages.verdict import SloVerdict, summarise_verdicts
from drlctl.runtime.transport.frames import HEADER_BYTES
from tests.support.core.exact_site import ON_EDGE
from tests.support.core.machines import LOGITS, computed, make_device, received, submit
from tests.support.core.video_site import VideoSite, write_clip
from tests.support.models.segmenters import make_segmenter_manifest
from tests.support.policies.lossy import EXACT, FULL, INT8, OWN


def make_speeds(full_model_s: float) -> dict[str, Speed]:
    return {OWN.version: Speed((("fp32", full_model_s / OWN.full_reference_s),))}


def make_site(limits: RequestLimits, *, is_edge_measured: bool = True) -> DeviceMachine:
    """The full model takes 1 s on the device, and 100 ms and a round trip of 40 ms on the edge."""
    policy = Mock(decisions=(EXACT, INT8), digest="", failure="", fallback=Mock(drift=()))
    device = make_device(manifest=OWN, limits=limits, policy=policy)
    device.handle(Tick(at_s=0.7, speeds=make_speeds(1.0)))

    edge = NodeTelemetry(tier="edge", speeds=make_speeds(0.1) if is_edge_measured else {})
    device.handle(received(Pong(sequence=1, nodes=(edge,)), at_s=0.74, source="up"))
    device.node.peers.up.estimate.delay_s = 0.02
    return device


def list_warnings(device: DeviceMachine) -> list[str]:
    return [each.text for each in judge_node("pi", device.status(0, 1.0)) if each.kind == "goal"]


@pytest.mark.parametrize(
    ("limits", "least"),
    [(RequestLimits(0.1), "140 ms"), (RequestLimits(0.5, max_similarity=0), "1 s")],
)
def test_an_infeasible_slo_is_a_problem_at_once(limits: RequestLimits, least: str) -> None:
    (warning,) = list_warnings(make_site(limits))
    assert warning.startswith(f"SLO infeasible on pi: tiny needs {least}")


@pytest.mark.parametrize(
    "limits",
    [RequestLimits(), RequestLimits(0.13), RequestLimits(0.1, allowance=Allowance(degrades=True))],
)
def test_an_slo_within_reach_gets_no_warning(limits: RequestLimits) -> None:
    assert not list_warnings(make_site(limits))


def test_an_unmeasured_or_lost_server_may_be_fast_enough() -> None:
    assert not list_warnings(make_site(RequestLimits(0.1), is_edge_measured=False))

    device = make_site(RequestLimits(0.5))
    device.node.peers.up.mark_lost("test")
    assert not list_warnings(device)


def test_a_response_within_the_slo_refutes_the_estimate() -> None:
    device = make_site(RequestLimits(0.1))
    device.handle(submit(0, 0.8, EXACT, deadline_s=5.0))
    device.handle(computed(0, 0.8, 0.85, [LOGITS]))
    assert not list_warnings(device)


@pytest.mark.parametrize("status", ["ok", "bad_input"])
def test_a_device_judges_by_its_last_valid_request(status: Status) -> None:
    device = make_site(RequestLimits(0.5))
    assert device.status(0, 0.8).verdicts[0].is_input_assumed

    device.handle(submit(0, 0.8, EXACT))
    done = computed(0, 0.8, 0.85, [LOGITS])
    device.handle(done if status == "ok" else replace(done, error="no image", status=status))
    assert device.status(0, 0.9).verdicts[0].is_input_assumed == (status == "bad_input")


DEGRADE = RequestLimits(0.5, allowance=Allowance(degrades=True))
WITHOUT_VARIANTS = replace(OWN, variants={"fp32": FULL}, evidence={}, dataset="")
INPUT = InputSize(50_000 - 2 * HEADER_BYTES, is_file=False, scale=1.0, wants_objects=True)
FRAME = INPUT._replace(is_paced=True)


def judge(
    limits: RequestLimits,
    device_s: float = 0.62,
    manifest: Manifest = OWN,
    decisions: tuple[Decision, ...] = (EXACT, INT8),
    **changes: object,
) -> SloVerdict:
    """The edge takes 80 ms and a round trip of 20 ms. On the device, int8 takes 4/31 of fp32."""

    def measure(full_model_s: float) -> dict[str, Speed]:
        slowdown = full_model_s / manifest.full_reference_s
        return {manifest.version: Speed(tuple((name, slowdown) for name in manifest.variants))}

    edge = MeasuredServer("hall", NodeTelemetry(tier="edge", speeds=measure(0.08)), 0.02)
    measured = Measurements(
        NodeTelemetry(tier="device", speeds=measure(device_s)), [edge], last_input=INPUT
    )
    hosted = HostedModel("tiny", manifest, manifest.version)
    usable = [each for each in decisions if each.variant in manifest.variants]
    return judge_slo(hosted, usable, limits, measured._replace(**changes))


def test_the_text_has_times_bandwidth_outage_and_remedy() -> None:
    """50 kB must cross the link in the 400 ms that the edge leaves of the SLO."""
    assert judge(RequestLimits(0.5), manifest=WITHOUT_VARIANTS).describe("pi") == [
        f"tiny on pi: SLO 500 ms, last input {INPUT.num_bytes / 1e3:.1f} kB",
        "  device    620 ms  too slow for the SLO",
        "  hall       80 ms  needs 1 Mbit/s or more to meet the SLO",
        "  Outage: expect late responses; the full model takes 620 ms.",
        "  Smaller variants need about 100 samples with varied predictions.",
        "  Run: drlctl release tiny --degrade --samples FOLDER",
    ]


@pytest.mark.parametrize(
    ("verdict", "outage", "losses", "remedy"),
    [
        (judge(RequestLimits(0.5), 0.4), "full model", "", ""),
        (judge(DEGRADE, 0.4), "full model", "", ""),
        (judge(DEGRADE), "variant", "int8", ""),
        (judge(RequestLimits(0.5)), "late", "", "degrade"),
        (judge(RequestLimits(0.5), 0.45), "late", "", "degrade"),  # within the noise
        (judge(RequestLimits(0.5), 0.4, rate_per_s=3.0), "late", "", "degrade"),
        (judge(DEGRADE, 0.4, rate_per_s=3.0), "variant", "int8", ""),
        (judge(DEGRADE, rate_per_s=30.0, last_input=FRAME), "variant", "int8", ""),
        (judge(DEGRADE, decisions=(EXACT,)), "late", "", "policy"),
        (judge(DEGRADE, 6.2), "late", "int8", "hardware"),
        (judge(DEGRADE, manifest=WITHOUT_VARIANTS), "late", "", "samples"),
        (judge(DEGRADE, manifest=replace(WITHOUT_VARIANTS, dataset="own")), "late", "", "hardware"),
    ],
)
def test_an_outage(verdict: SloVerdict, outage: str, losses: str, remedy: str) -> None:
    assert (verdict.outage, verdict.fallback.losses, verdict.remedy) == (outage, losses, remedy)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(verdict), type=SloVerdict) == verdict


@pytest.mark.parametrize(
    ("speed", "outage"),
    [
        (None, "unknown"),
        (Speed(absent=("int8",)), "unknown"),
        (Speed((("fp32", 20.0),)), "unknown"),  # int8 would be fast enough, but was not timed
        (Speed(absent=("fp32", "int8")), "no response"),
        (Speed((("int8", 20.0),), absent=("fp32",)), "variant"),
    ],
)
def test_on_time_needs_a_measurement(speed: Speed | None, outage: str) -> None:
    device = NodeTelemetry(tier="device", speeds={OWN.version: speed} if speed else {})
    verdict = judge(DEGRADE, device=device)
    assert verdict.outage == outage
    assert any("on time" in line for line in verdict.describe("pi")) == (outage == "variant")


def test_a_policy_without_failover_survives_an_outage_only_with_its_own_decision() -> None:
    device_only = replace(EXACT, pin=Pin())
    edge_only = replace(device_only, cuts=(0, 3))

    _, device, _, outage, remedy = judge(DEGRADE, 0.1, decisions=(edge_only,)).describe("pi")
    assert device.endswith("not used by the policy")
    assert outage.endswith("requests will fail, because the policy has no failover.")
    assert remedy.endswith("--policy pretrained")

    outages = [judge(DEGRADE, time_s, decisions=(device_only,)).outage for time_s in (0.1, 0.62)]
    assert outages == ["full model", "late"]


def test_decoding_a_large_file_counts() -> None:
    manifest = replace(OWN, images=ImageInput(decode_s_per_byte=1e-6))
    verdicts = [
        judge(RequestLimits(0.5), 0.4, manifest, last_input=INPUT._replace(is_file=is_file))
        for is_file in (False, True)
    ]
    assert [verdict.outage for verdict in verdicts] == ["full model", "late"]


def test_assumed_pixels_are_named_as_such() -> None:
    manifest = replace(OWN, images=ImageInput())
    assert "for raw pixels" in judge(DEGRADE, manifest=manifest, last_input=None).describe("pi")[3]
    assert "for raw pixels" not in judge(DEGRADE, manifest=manifest).describe("pi")[3]


@pytest.mark.parametrize(
    ("codec", "has_video", "all_bytes_per_s", "inputs", "needed"),
    [
        ("camera", True, 0.0, "video of 0.16 Mbit/s", "0.2"),
        ("camera", True, 50_000.0, "video of 0.4 Mbit/s", "0.4"),
        ("identity", True, 0.0, "last input ", "1"),
        ("camera", False, 0.0, "last input ", "1"),
    ],
)
def test_a_video_needs_the_bandwidth_of_its_packets(
    *, codec: str, has_video: bool, all_bytes_per_s: float, inputs: str, needed: str
) -> None:
    """A key frame must cross the link in 400 ms, and the link must keep up with all cameras."""
    edge = NodeTelemetry(tier="edge", speeds=make_speeds(0.08), has_video=has_video)
    verdict = judge(
        RequestLimits(0.5),
        decisions=(EXACT, replace(EXACT, cuts=(0, 3), codec=codec)),
        servers=[MeasuredServer("hall", edge, 0.02)],
        last_input=INPUT._replace(video=VideoLoad(10_000 - 2 * HEADER_BYTES, 20_000.0)),
        video_bytes_per_s=all_bytes_per_s,
    )
    heading, _, server, *_ = verdict.describe("pi")
    assert inputs in heading
    assert f"needs {needed} Mbit/s or more" in server


def test_a_device_measures_its_cameras(tmp_path: Path) -> None:
    clip = write_clip(tmp_path / "gate.mp4", count=48, g="8", bf="0", sc_threshold="0")
    frames = list(read_frames(clip))
    site = VideoSite(replace(ON_EDGE, codec="camera"))
    for frame in frames:
        for stream in ("gate", "yard"):
            site.play([frame], stream=stream, frame_at_s=frame.at_s)

    sizes = [len(frame.coded.packets[-1]) for frame in frames]
    bytes_per_s = sum(sizes[1:]) / frames[-1].at_s
    last = site.device.slo.last_inputs["tiny"]
    assert last.video == (sizes[40], pytest.approx(bytes_per_s, rel=0.05))
    assert last.is_paced

    streams, now_s = site.device.intake.streams, site.clock.now_s
    assert streams.sum_bytes_per_s(now_s) == pytest.approx(2 * last.video.bytes_per_s)
    assert streams.sum_bytes_per_s(now_s + 60) == 0


def test_a_cap_on_degraded_responses_is_stated() -> None:
    verdict = judge(replace(DEGRADE, goals=DeviceGoals(max_degraded=0.2)))
    assert "Beyond 20% degraded responses" in verdict.describe("pi")[-1]


@pytest.mark.parametrize(
    ("verdict", "state"),
    [
        (judge(RequestLimits(0.09)), "too slow"),
        (judge(RequestLimits(0.5, max_similarity=0.5)), "forbidden"),
        (judge(DEGRADE, servers=[MeasuredServer("hall", None)]), "unavailable"),
        (
            judge(DEGRADE, servers=[MeasuredServer("hall", NodeTelemetry(tier="edge"))]),
            "unmeasured",
        ),
    ],
)
def test_a_server_that_cannot_help_gets_no_bandwidth(verdict: SloVerdict, state: str) -> None:
    assert [(one.state, one.needed_bytes_per_s) for one in verdict.servers] == [(state, None)]


def test_a_privacy_limit_keeps_stages_on_the_device() -> None:
    """The first of three stages takes 200 ms there."""
    measured = replace(FULL, reconstruction_ssim=(1.0, 0.4, 0.2, 0.1))
    manifest = replace(WITHOUT_VARIANTS, variants={"fp32": measured})
    (server,) = judge(RequestLimits(0.5, max_similarity=0.5), manifest=manifest).servers
    assert server.compute_s == pytest.approx(0.2 + 0.08 * 21 / 31)


def test_a_site_shows_its_worst_device() -> None:
    verdicts = {
        "fast": [judge(DEGRADE, 0.1)],
        "slow": [judge(DEGRADE, 9.0)],
        "pi": [judge(DEGRADE)],
    }
    (summary,) = summarise_verdicts(verdicts)
    assert summary.describe()[0].startswith("tiny on slow, the worst of 3 devices: ")


def find_needed_bytes_per_s(size: InputSize, manifest: Manifest, *, is_older: bool) -> float:
    """The edge leaves 400 ms of the SLO."""
    speeds = {manifest.version: Speed((("fp32", 0.08 / manifest.full_reference_s),))}
    telemetry = NodeTelemetry(tier="edge", speeds=speeds, has_compact=not is_older)
    servers = [MeasuredServer("hall", telemetry, 0.02)]
    decisions = EXACT, replace(EXACT, cuts=(0, 0), codec="compact")
    verdict = judge(RequestLimits(0.5), 0.62, manifest, decisions, servers=servers, last_input=size)
    return verdict.servers[0].needed_bytes_per_s


@pytest.mark.parametrize(
    ("worker_s", "is_older", "bytes_per_s"),
    [(0.2, False, 10_000 / 0.2), (0.39, False, 50_000 / 0.4), (0.2, True, 50_000 / 0.4)],
)
def test_the_compact_form_counts_if_it_needs_less_bandwidth(
    worker_s: float, bytes_per_s: float, *, is_older: bool
) -> None:
    offer = CodecOffer("compact", "edge", 10_000 - HEADER_BYTES, worker_s=worker_s)
    needed = find_needed_bytes_per_s(INPUT._replace(offers=(offer,)), OWN, is_older=is_older)
    assert needed == pytest.approx(bytes_per_s, rel=1e-3)


@pytest.mark.parametrize(("is_older", "bytes_per_pixel"), [(False, 1), (True, 84)])
def test_a_segmenter_needs_the_bandwidth_of_its_map(
    bytes_per_pixel: int, *, is_older: bool
) -> None:
    manifest = make_segmenter_manifest(TensorSpec(shape=(1, 21, 32, 64), dtype="float32"))
    size = INPUT._replace(wants_objects=False, wants_map=True)
    needed = find_needed_bytes_per_s(size, manifest, is_older=is_older)
    assert needed == pytest.approx((50_000 + bytes_per_pixel * 32 * 64) / 0.4)
