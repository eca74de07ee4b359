"""The profiler: measures a model on running nodes (time per stage and tier, bytes per cut, links, memory, leakage).

Overheads are 0 in its profiles. envs/simulation/calibration.py fits them to recorded requests.
"""

from __future__ import annotations

import datetime
import math
import platform
import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import numpy as np

from drlctl.runtime.artifacts.examples import SPLITS, load_sample, load_sample_results
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.host.steal import least_disturbed
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.batch_cost import measure_fixed_fraction
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import stack_summaries
from drlctl.runtime.messages import TIERS, LinkView, Tier
from drlctl.runtime.models.privacy.similarity import distance_correlation
from drlctl.runtime.profiling.codecs import plain_bytes, profile_codecs, result_bytes, slower_than_reference
from drlctl.runtime.profiling.profile import Cores, FileProfile, LinkProfile, Machine, Overheads, Profile, VariantProfile, write_bits
from drlctl.runtime.profiling.reference import exits_taken
from drlctl.runtime.progress import Progress, silent
from drlctl.runtime.transport.codecs import is_for_pictures
from drlctl.runtime.transport.codecs.payload import IDENTITY
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

REPEATS = 15
"""Number of measurements of each stage, of which the median counts."""
MAX_ATTEMPTS = 3
"""Most attempts to measure a tier while steal time disturbs it."""
LEAKAGE_EXAMPLES = 200
LEAKAGE_VALUES = 16_384
"""Largest number of values at a cut that count for the leakage.  Larger tensors are sampled evenly."""
LARGEST_BATCH = 8
"""Largest batch size that is measured."""

VariantTimes = dict[str, tuple[list[float], list[float]]]
"""Variant -> (seconds of each stage, seconds of each exit's head)."""


def measure_profile(
    addresses: Mapping[str, str],
    model_dir: Path,
    *,
    scenario: str,
    scenario_digest: str,
    codecs: Sequence[str] = (),
    max_attempts: int = MAX_ATTEMPTS,
    progress: Progress = silent,
    insecure: bool = False,
) -> Profile:
    """Measure the time of every stage of every variant on every tier, and the size of every cut, also with each of `codecs`.

    `addresses`: tier -> address of one of its nodes. A tier is measured up to `max_attempts` times while steal time disturbs it.
    Raises PeerLost if a node does not answer.
    """
    engine = Engine(model_dir)
    manifest = engine.manifest
    times: dict[Tier, VariantTimes] = {}
    stolen: dict[Tier, float | None] = {}
    memory_bytes: dict[str, int] = {}
    providers: dict[str, dict[str, tuple[str, ...]]] = {}
    machines: dict[str, Machine] = {}
    thread_gains: dict[Tier, float] = {}
    with Context(insecure=insecure) as context:
        for index, tier in enumerate(TIERS):
            progress(f"timing {len(manifest.variants)} variants on the {tier}", index / 4)
            with Session(context, addresses[tier]) as session:
                times[tier], stolen[tier] = least_disturbed(partial(_time_variants, session, manifest, tier), max_attempts)
                thread_gains[tier] = _thread_gain(session, manifest, tier)
                status = session.status()
                memory_bytes[tier] = status.telemetry[0].memory_bytes
                providers[tier] = status.providers
            stages_s, heads_s = times[tier].get("fp32") or times[tier][min(manifest.variants)]
            machines[tier] = Machine(
                full_model_s=sum(stages_s) + heads_s[-1],
                emulated=status.emulated,
                node=status.name,
                host=status.host,
                processor=status.processor,
                cores=Cores(status.telemetry[0].cores),
            )
        with Session(context, addresses["device"]) as session:
            links = session.status().links
    progress("privacy: distance correlation at each cut", 0.75)
    variants = {variant: _variant_profile(engine, model_dir, variant, times) for variant in manifest.variants}
    for variant, info in variants.items():
        used = {tier: found.get(f"{manifest.model}/{variant}", ()) for tier, found in providers.items()}
        variants[variant] = msgspec.structs.replace(info, providers=used)
    if names := [codec for codec in codecs if codec != IDENTITY and (manifest.pictures is not None or not is_for_pictures(codec))]:
        for index, (variant, info) in enumerate(variants.items()):
            progress(f"codecs on {variant}: {', '.join(names)}", 0.8 + 0.2 * index / len(variants))
            variants[variant] = msgspec.structs.replace(info, codecs=profile_codecs(engine, model_dir, variant, info, names))
    profile = Profile(
        model=manifest.model,
        model_version=manifest.version,
        scenario=scenario,
        scenario_digest=scenario_digest,
        measured_on=platform.node(),
        measured_at=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        takes_pictures=manifest.pictures is not None,
        files=_profile_files(engine, model_dir, variants),
        classes=manifest.classes if manifest.answer == CLASS else (),
        exit_ends=manifest.exit_ends,
        models=manifest.models,
        evidence=manifest.evidence,
        variants=variants,
        result_bytes=result_bytes(manifest),
        uplink=_link_profile(links, 0),
        wan=_link_profile(links, 1),
        overheads=Overheads(),
        memory_bytes=memory_bytes,
        machines=machines,
        host_steal=max((share for share in stolen.values() if share is not None), default=None),
    )
    return with_threads(profile, thread_gains)


def with_threads(profile: Profile, gains: Mapping[Tier, float]) -> Profile:
    """A profile of single threads -> that of requests that are alone.  `gains`: how many times faster the stages then are on each tier.

    Decoding a file does not get faster.  All times of a tier shrink by the one factor that is right for a request with the full model.
    """
    machines = dict(profile.machines)
    for tier, gain in gains.items():
        machine = machines[tier]
        fixed_s, per_byte_s = profile.files.decode_s[tier] if profile.files is not None else (0.0, 0.0)
        decode_s = fixed_s + per_byte_s * profile.input_bytes
        speedup = (decode_s + machine.full_model_s) / (decode_s + machine.full_model_s / gain) if gain > 1 else 1.0
        machines[tier] = msgspec.structs.replace(machine, cores=Cores(machine.cores.number, min(speedup, machine.cores.number)))
    return msgspec.structs.replace(profile, machines=machines).slowed({tier: 1 / one.cores.speedup for tier, one in machines.items()})


def _thread_gain(session: Session, manifest: Manifest, tier: Tier) -> float:
    """The time of the full model with one thread, divided by that with the node's threads; 1 if it has none."""
    measure = partial(session.measure, manifest.model, manifest.full_variant, *manifest.largest_segment(tier))
    if measure(1, threaded=True).num_threads == 1:
        return 1.0
    return statistics.median(measure(REPEATS).tier_s) / statistics.median(measure(REPEATS, threaded=True).tier_s)


def _time_variants(session: Session, manifest: Manifest, tier: Tier) -> VariantTimes:
    return {variant: _time_variant(session, manifest, variant, tier) for variant in manifest.variants}


def _time_variant(session: Session, manifest: Manifest, variant: str, tier: Tier) -> tuple[list[float], list[float]]:
    """(seconds of each stage, seconds of each exit's head). The time of a head is that of its stage with it, minus that without it."""

    def median_s(start: int, stop: int, exit: int | None) -> float:
        return statistics.median(session.measure(manifest.model, variant, start, stop, exit, REPEATS).tier_s)

    if manifest.models and tier == "device":
        info = manifest.variants[variant]
        slowdown = median_s(0, 1, 0) / manifest.reference_s(variant, 0, 1, 0)
        return [slowdown * time_s for time_s in info.stage_reference_s], [slowdown * time_s for time_s in info.head_reference_s]
    stages = [median_s(stage, stage + 1, None) for stage in range(manifest.num_stages)]
    heads = [max(0.0, median_s(end - 1, end, exit) - stages[end - 1]) for exit, end in enumerate(manifest.exit_ends)]
    return stages, heads


def _profile_files(engine: Engine, model_dir: Path, variants: Mapping[str, VariantProfile]) -> FileProfile | None:
    """The sizes of picture files, and the time to decode them on each tier; None if inputs are tensors."""
    sizes = {split: load_sample(model_dir, split).file_bytes() for split in SPLITS}
    pictures = engine.manifest.pictures
    found = {split: tuple(each.tolist()) for split, each in sizes.items() if each is not None}
    if pictures is None or len(found) < len(SPLITS):
        return None
    variant, measured = next(iter(variants.items()))
    slower = slower_than_reference(engine, variant, measured)
    return FileProfile(
        num_bytes=found, decode_s={tier: (slower[tier] * pictures.decode_s, slower[tier] * pictures.decode_s_per_byte) for tier in TIERS}
    )


def _variant_profile(engine: Engine, model_dir: Path, variant: str, times: dict[Tier, VariantTimes]) -> VariantProfile:
    manifest = engine.manifest
    info = manifest.variants[variant]
    results = {split: load_sample_results(model_dir, split, variant) for split in SPLITS}
    return VariantProfile(
        stage_s={tier: tuple(times[tier][variant][0]) for tier in TIERS},
        head_s={tier: tuple(times[tier][variant][1]) for tier in TIERS},
        cut_bytes=plain_bytes(manifest, variant),
        accuracy={split: tuple(each.correct.mean(axis=1).tolist()) for split, each in results.items()},
        correct={split: write_bits(each.correct) for split, each in results.items()},
        exit_taken=exits_taken(results, info.exit_thresholds),
        leakage=cut_leakage(engine, model_dir, variant),
        reconstruction_ssim=info.reconstruction_ssim,
        size_bytes=info.size_bytes,
        batch_fixed_fraction=measure_fixed_fraction(engine, variant, LARGEST_BATCH),
    )


def cut_leakage(engine: Engine, model_dir: Path, variant: str) -> tuple[float, ...]:
    """Distance correlation between raw inputs and the tensors of each cut 0..S, on validation examples."""
    examples = load_sample(model_dir, "validation")

    def values_at_cuts(index: int) -> list[np.ndarray]:
        return [_flat(tensors) for tensors in engine.tensors_at_cuts(variant, examples.inputs(index))]

    every = map_in_threads(values_at_cuts, range(min(len(examples.labels), LEAKAGE_EXAMPLES)))
    raw, *inner = (stack_summaries(values) for values in zip(*every, strict=True))
    return (1.0, *(distance_correlation(raw, values) for values in inner))


def _flat(tensors: Sequence[np.ndarray]) -> np.ndarray:
    room = LEAKAGE_VALUES // len(tensors)
    values = [tensor.reshape(-1)[:: max(1, math.ceil(tensor.size / room))].astype(np.float32) for tensor in tensors]
    return np.nan_to_num(np.concatenate(values), posinf=0.0, neginf=0.0)


def _link_profile(links: tuple[LinkView, ...], index: int) -> LinkProfile:
    if index >= len(links):
        return LinkProfile(rate_bytes_per_s=1e6, delay_s=0.0)
    return LinkProfile(rate_bytes_per_s=links[index].rate_bytes_per_s, delay_s=links[index].delay_s)
