"""Hand-made profiles and observations for tests."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.envs.inputs import InputsConfig, VideoConfig
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.objective import Objective
from drlctl.envs.scenario import Scenario, Techniques, load_scenario
from drlctl.envs.workload import WorkloadConfig
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.core.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.messages import LinkView, NodeView, Observation, Trends
from drlctl.runtime.profiling.profile import (
    CodecProfile,
    Cores,
    FileProfile,
    LinkProfile,
    Machine,
    Overheads,
    Profile,
    VariantProfile,
)
from drlctl.runtime.transport.link_rates import ConstantRate

HEADER_BYTES = 300
NUM_EXAMPLES = 200
DEVICE_STAGE_S = (0.012, 0.010, 0.008, 0.009, 0.006, 0.005, 0.004)
"""Times of fp32 on the device. int8 takes half, the edge a sixth, and the cloud a twentieth."""
HEAD_S = 0.001
FP32_CUT_BYTES = (65536, 32768, 12288, 16384, 6144, 6144, 8192)
"""Payload of cuts 1..7 with fp32; int8 has a quarter. Cut 0 is a 64x64 image in both."""
LEAKAGE = (1.0, 0.9, 0.8, 0.7, 0.55, 0.5, 0.45, 0.4)
EXIT_ENDS = (3, 5, 7)
FP32_ACCURACY = (0.86, 0.93, 0.97)
INT8_ACCURACY = (0.85, 0.92, 0.96)
TECHNIQUES = Techniques(codecs=("identity", "int8+zstd", "identity+lz4"), early_exit=True)
"""Techniques that `make_rich_profile` covers."""
_SPEED = {"device": 1.0, "edge": 6.0, "cloud": 20.0}


def with_techniques(scenario: Scenario, techniques: Techniques = TECHNIQUES) -> Scenario:
    """A built-in model's scenario whose decisions have these options."""
    lossy = (
        LossyConfig(always=("all", "confident-exits")) if techniques.early_exit else scenario.lossy
    )
    return msgspec.structs.replace(
        scenario, codecs=(*techniques.codecs[1:], *techniques.image_codecs), lossy=lossy
    )


def make_scenario() -> Scenario:
    """The shipped scenario `congested`."""
    return load_scenario("congested")


def make_fixed_scenario() -> Scenario:
    """A scenario that fixes all numbers on which predictions depend."""
    return Scenario(
        name="fixed",
        topology=Topology(
            uplink=LinkConfig(down_rate=ConstantRate(bytes_per_s=2_500_000)),
            wan=LinkConfig(down_rate=ConstantRate(bytes_per_s=12_500_000)),
            compute_power=ComputePower(busy_watts=7.3, idle_watts=2.56),
            radio_power=RadioPower(
                slope_watts_per_byte_per_s=438.39e-3 * 8 / 1e6, base_watts=1.28804
            ),
        ),
        workload=WorkloadConfig(deadline_s=0.3),
        objective=Objective(latency_per_s=4.0, miss=1.0, error=2.0, energy_per_joule=0.2),
    )


def make_profile(scenario: Scenario | None = None) -> Profile:
    """A profile with 7 stages, exits after 3, 5 and 7, and the variants fp32 and int8, for
    `scenario` (default: congested).
    """
    scenario = scenario or make_scenario()
    return Profile(
        model=scenario.model,
        scenario=scenario.name,
        scenario_digest=scenario.hash_topology(),
        measured_on="nowhere, made by hand",
        measured_at="2026-01-01T00:00:00+00:00",
        classes=tuple(str(digit) for digit in range(10)),
        exit_ends=EXIT_ENDS,
        variants={
            "fp32": _variant(DEVICE_STAGE_S, HEAD_S, FP32_CUT_BYTES, FP32_ACCURACY, seed=1),
            "int8": _variant(
                _scaled(DEVICE_STAGE_S, 0.5),
                HEAD_S / 2,
                _quarter(FP32_CUT_BYTES),
                INT8_ACCURACY,
                seed=2,
            ),
        },
        result_bytes=HEADER_BYTES + 40,
        uplink=LinkProfile(rate_bytes_per_s=400_000.0, delay_s=0.010),
        wan=LinkProfile(rate_bytes_per_s=2_500_000.0, delay_s=0.0275),
        overheads=Overheads(base_s=0.002, uplink_s=0.001, wan_s=0.0015),
        memory_bytes={"device": 90_000_000, "edge": 100_000_000, "cloud": 110_000_000},
    )


def make_rich_profile(scenario: Scenario | None = None) -> Profile:
    """The same profile with a lossless and a lossy codec, and with early exits."""
    profile = make_profile(scenario)
    rng = np.random.default_rng(3)
    variants = {
        name: msgspec.structs.replace(
            info,
            codecs={
                "int8+zstd": _codec(info, 0.2, 1e-3, rng),
                "identity+lz4": _codec(info, 0.7, 5e-4, None),
            },
            exit_taken={
                split: "".join(rng.choice(list("012"), NUM_EXAMPLES, p=(0.5, 0.3, 0.2)))
                for split in ("validation", "test")
            },
        )
        for name, info in profile.variants.items()
    }
    return msgspec.structs.replace(profile, variants=variants)


def with_cascade(profile: Profile) -> Profile:
    """The profile in which int8 can begin a cascade.

    It disagrees on every fourth example, and only there is its margin small.
    """
    checks = tuple(-0.1 if index % 4 == 0 else 8.0 for index in range(NUM_EXAMPLES))
    int8 = msgspec.structs.replace(
        profile.variants["int8"], checks=dict.fromkeys(("validation", "test"), ((), (), checks))
    )
    return msgspec.structs.replace(profile, variants=profile.variants | {"int8": int8})


def with_files(profile: Profile) -> Profile:
    """The profile with image files of 2 to 40 kB as inputs, and the codec webp30, which takes 3 ms
    on the device.
    """
    rng = np.random.default_rng(5)
    sizes = {
        split: tuple(rng.integers(2_000, 40_000, NUM_EXAMPLES).tolist())
        for split in ("validation", "test")
    }
    files = FileProfile(
        num_bytes=sizes,
        decode_s={tier: (0.002 / speed, 1e-7 / speed) for tier, speed in _SPEED.items()},
    )
    variants = {}
    for name, info in profile.variants.items():
        later = (0.0,) * (len(info.cut_bytes) - 1)
        webp = CodecProfile(
            cut_bytes=(1500 + HEADER_BYTES, *info.cut_bytes[1:]),
            encode_s={tier: (0.003 / speed, *later) for tier, speed in _SPEED.items()},
            decode_s={tier: (0.001 / speed, *later) for tier, speed in _SPEED.items()},
            correct={},
        )
        others = {codec: _without_first_cut(measured) for codec, measured in info.codecs.items()}
        variants[name] = msgspec.structs.replace(info, codecs=others | {"webp30": webp})
    return msgspec.structs.replace(profile, files=files, variants=variants, takes_images=True)


def with_video(scenario: Scenario) -> Scenario:
    """The scenario with a camera whose packets are small beside the profiles' inputs."""
    video = VideoConfig(
        key_every=12,
        key_bytes=9_000,
        frame_bytes=900,
        encoded_key_bytes=2_500,
        encoded_frame_bytes=400,
    )
    workload = msgspec.structs.replace(scenario.workload, inputs=InputsConfig(video=video))
    return msgspec.structs.replace(scenario, workload=workload)


def with_h264(profile: Profile) -> Profile:
    """The profile of a model whose build has measured int8 and H.264."""
    changed = {"int8": 4, "h264-24": 1, "h264-30": 3, "h264-36": 8}
    evidence = {
        name: Evidence(
            techniques=(name,), num_examples=100, num_changed=count, saved_time=0, saved_traffic=0
        )
        for name, count in changed.items()
    }
    return msgspec.structs.replace(profile, evidence=evidence)


def _without_first_cut(codec: CodecProfile) -> CodecProfile:
    """The codec as measured with image files, to which it does not apply."""

    def nothing_first(seconds: dict[str, tuple[float, ...]]) -> dict[str, tuple[float, ...]]:
        return {tier: (0.0, *each[1:]) for tier, each in seconds.items()}

    return msgspec.structs.replace(
        codec, encode_s=nothing_first(codec.encode_s), decode_s=nothing_first(codec.decode_s)
    )


def with_cores(profile: Profile, cores: Cores) -> Profile:
    """The profile of machines with these cores."""
    machines = {
        tier: Machine(
            full_model_s=profile.variants["fp32"].sum_whole_s(tier), emulated=False, cores=cores
        )
        for tier in _SPEED
    }
    return msgspec.structs.replace(profile, machines=machines)


def unemulated(scenario: Scenario) -> Scenario:
    """The scenario with tiers that are as in the profile."""
    return msgspec.structs.replace(
        scenario,
        topology=msgspec.structs.replace(scenario.topology, **dict.fromkeys(_SPEED, TierConfig())),
    )


def _codec(
    info: VariantProfile, factor: float, device_s: float, rng: np.random.Generator | None
) -> CodecProfile:
    """A codec that compresses to `factor` of the bytes. With a generator it is lossy."""
    num_cuts = len(info.cut_bytes)

    def broken(bits: str) -> str:
        assert rng is not None
        return "".join("0" if rng.random() < 0.1 else bit for bit in bits)

    correct = {}
    if rng is not None:
        correct = {
            split: tuple(tuple(broken(bits) for bits in lines) for _ in range(num_cuts))
            for split, lines in info.correct.items()
        }
    return CodecProfile(
        cut_bytes=tuple(
            HEADER_BYTES + int((size - HEADER_BYTES) * factor) for size in info.cut_bytes
        ),
        encode_s={
            tier: tuple(device_s * (1 + cut) / speed for cut in range(num_cuts))
            for tier, speed in _SPEED.items()
        },
        decode_s={
            tier: tuple(device_s * (2 + cut) / (3 * speed) for cut in range(num_cuts))
            for tier, speed in _SPEED.items()
        },
        correct=correct,
    )


def make_deep_profile(num_stages: int, scenario: Scenario | None = None) -> Profile:
    """A profile with one exit and `num_stages` equal stages, which has many valid decisions."""
    profile = make_profile(scenario)
    rng = np.random.default_rng(num_stages)
    stage_s = tuple((rng.uniform(0.5, 1.5, num_stages) * 0.06 / num_stages).tolist())
    cuts = tuple(
        int(size)
        for size in np.geomspace(131072, 4096, num_stages) * rng.uniform(0.5, 2.0, num_stages)
    )
    leakage = tuple(np.linspace(1.0, 0.3, num_stages + 1).tolist())
    variants = {
        "fp32": _variant(stage_s, HEAD_S, cuts, (0.97,), seed=1, leakage=leakage),
        "int8": _variant(
            _scaled(stage_s, 0.5), HEAD_S / 2, _quarter(cuts), (0.96,), seed=2, leakage=leakage
        ),
    }
    return msgspec.structs.replace(profile, exit_ends=(num_stages,), variants=variants)


def make_observation(**changes: object) -> Observation:
    """An idle system with recent reports.

    Keywords change fields; `node__field` and `link__field` change nested ones.

    Example: `make_observation(edge__backlog_s=0.1, uplink__rate_bytes_per_s=1e5, deadline_s=0.2)`.
    """
    nodes = {
        tier: {"backlog_s": 0.0, "num_waiting": 0, "num_own": 0, "age_s": 0.0, "reachable": True}
        for tier in _SPEED
    }
    links = {
        "uplink": {
            "rate_bytes_per_s": 400_000.0,
            "delay_s": 0.010,
            "outstanding_bytes": 0.0,
            "age_s": 0.0,
            "overdue_s": 0.0,
        },
        "wan": {
            "rate_bytes_per_s": 2_500_000.0,
            "delay_s": 0.0275,
            "outstanding_bytes": 0.0,
            "age_s": 0.0,
        },
    }
    links["uplink"] |= {"response_bytes": 25_000.0, "response_s": 0.01}
    links["wan"] |= {"response_bytes": 125_000.0, "response_s": 0.01}
    top: dict[str, object] = {
        "response_bytes": HEADER_BYTES + 40,
        "request_id": 1,
        "model": "digits-cnn",
        "at_s": 0.0,
        "deadline_s": 0.3,
        "num_in_flight": 0,
        "arrival_rate_per_s": 15.0,
        "neighbours_load": 0.0,
        "radio_idle_s": 0.0,
        "trends": Trends(),
        "file_bytes": 0,
        "tensor_bytes": 0,
        "max_similarity": 1.0,
        "job": None,
        "prices": (0.0, 0.0, 0.0),
        "num_other_devices": 0,
    }
    for name, value in changes.items():
        place, _, field = name.partition("__")
        target: dict[str, object] = (nodes.get(place) or links.get(place) or {}) if field else top  # type: ignore[assignment]
        if (field or name) not in target:
            raise TypeError(f"an observation has no {name!r}")
        target[field or name] = value

    top["nodes"] = tuple(NodeView(**node) for node in nodes.values())
    top["links"] = tuple(LinkView(**link) for link in links.values())
    return Observation(**top)


def _variant(
    device_stage_s: tuple[float, ...],
    head_s: float,
    cut_bytes: tuple[int, ...],
    accuracy: tuple[float, ...],
    *,
    seed: int,
    leakage: tuple[float, ...] = LEAKAGE,
) -> VariantProfile:
    correct = {
        split: _correct(accuracy, [seed, index])
        for index, split in enumerate(("validation", "test"))
    }
    return VariantProfile(
        stage_s={tier: _scaled(device_stage_s, 1 / speed) for tier, speed in _SPEED.items()},
        head_s={tier: (head_s / speed,) * len(accuracy) for tier, speed in _SPEED.items()},
        cut_bytes=(4096 + HEADER_BYTES, *(size + HEADER_BYTES for size in cut_bytes)),
        accuracy={
            split: tuple(bits.count("1") / NUM_EXAMPLES for bits in lines)
            for split, lines in correct.items()
        },
        correct=correct,
        leakage=leakage,
        size_bytes=4 * sum(cut_bytes),
    )


def _correct(accuracy: tuple[float, ...], seed: list[int]) -> tuple[str, ...]:
    """Exactly round(accuracy * NUM_EXAMPLES) correct predictions per exit, in random order."""
    rng = np.random.default_rng(seed)
    lines = []
    for share in accuracy:
        bits = np.arange(NUM_EXAMPLES) < round(share * NUM_EXAMPLES)
        lines.append("".join("01"[bit] for bit in rng.permutation(bits).astype(int)))
    return tuple(lines)


def _scaled(values: tuple[float, ...], factor: float) -> tuple[float, ...]:
    return tuple(value * factor for value in values)


def _quarter(values: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(value // 4 for value in values)
