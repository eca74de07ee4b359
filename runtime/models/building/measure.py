"""Measures a built model: its times, accuracies, agreement, and early-exit thresholds.

Agreement is measured against the full model.

A build calls `measure` when the model's files are written. It runs each variant, such as fp32 or
int8, and completes the manifest. A network is a chain of stages, and an exit is a place where a
head can compute a prediction. The times of the stages and heads on this host become the reference
times, against which other hosts state their speed. A request leaves at an early exit if the entropy
of the prediction there is below the exit's threshold. `SPLITS[0]` is the validation split, which
gives the thresholds and the inputs that are timed.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from timeit import Timer

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import (
    SPLITS,
    Examples,
    ExitResults,
    sample_indices,
    save_examples,
)
from drlctl.runtime.artifacts.manifest import ImageInput, Manifest, VariantInfo
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.calibration import thin_checks
from drlctl.runtime.inference.early_exit import calibrate_thresholds, take_exits
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import stack_summaries
from drlctl.runtime.media.images import ImageFiles
from drlctl.runtime.models.building.doubts import list_doubts
from drlctl.runtime.models.building.evidence import collect_evidence, collect_results, grade_example
from drlctl.runtime.models.building.trial_inputs import find_parameters, replace_examples
from drlctl.runtime.transport.codecs.payload import pack

NUM_ROUNDS = 60
MIN_ROUNDS = 3
MAX_S = 1.0
"""Large networks get fewer rounds, so that the measurement takes about this long for each variant.
"""
NUM_REPEATS = 4
"""Consecutive runs of a segment. The first one is not measured, because it fills the caches."""
NUM_DECODED = 40
"""Number of images whose decoding is timed."""
MAX_EARLY_EXIT_LOSS = 0.005
"""Largest loss of validation accuracy through early exits."""


def measure(
    directory: Path,
    examples: dict[str, Examples],
    progress: Progress,
    *,
    has_fitted_exits: bool = False,
    saves_stand_ins: bool = False,
) -> Manifest:
    """The directory's manifest with its measurements.

    It also saves the examples, and labels unlabelled ones with exact predictions. With
    `saves_stand_ins`, it saves made-up inputs in their place.

    Only exits that were trained with the network get thresholds. Fitted ones answer in a cascade.
    """
    engine = Engine(directory)
    graded = {}
    for number, (split, part) in enumerate(examples.items() if engine.manifest.dataset else ()):
        progress(f"running all variants on the {split} examples", 0.5 + 0.15 * number)
        graded[split] = map_in_threads(
            partial(grade_example, engine, part), range(len(part.labels))
        )

    found = {
        split: {name: collect_results(rows, name) for name in engine.manifest.variants}
        for split, rows in graded.items()
    }
    labelled = {
        split: replace(examples[split], labels=stack_summaries([row.summary for row in rows]))
        for split, rows in graded.items()
        if not examples[split].has_labels
    }
    saved = examples | labelled
    if saves_stand_ins:
        saved = dict.fromkeys(examples, replace_examples(engine, examples[SPLITS[0]]))
    save_examples(directory, saved, {split: found.get(split, {}) for split in examples})
    progress("timing", 0.8)
    manifest = _add_measurements(engine, examples, found, with_thresholds=not has_fitted_exits)
    if graded and manifest.origins and manifest.prediction_type == CLASS:
        labels = None if labelled else examples["test"].labels
        doubts = list_doubts(manifest, np.stack([row.scores for row in graded["test"]]), labels)
        manifest = replace(manifest, warnings=(*manifest.warnings, *doubts))
    if not graded or manifest.evidence is None:
        return manifest

    progress("testing codecs", 0.85)
    has_thresholds = manifest.variants[manifest.full_variant].exit_thresholds
    unseen = (
        graded["test"]
        if has_thresholds or has_fitted_exits
        else graded["test"] + graded["validation"]
    )
    return replace(manifest, evidence=collect_evidence(engine, manifest, unseen))


def _add_measurements(
    engine: Engine,
    examples: dict[str, Examples],
    found: dict[str, dict[str, ExitResults]],
    *,
    with_thresholds: bool,
) -> Manifest:
    """The engine's manifest with times, accuracies, checks and exit thresholds.

    `found`: the results by split and variant.
    """
    references = _measure_reference_times(engine, examples[SPLITS[0]].inputs(0))
    has_entropies = engine.manifest.prediction_type == CLASS and SPLITS[0] in found
    variants = {}
    for name, info in engine.manifest.variants.items():
        measured = replace(
            info,
            parameters=find_parameters(engine, name, examples[SPLITS[0]].inputs(0)),
            stage_reference_s=references[name][0],
            head_reference_s=references[name][1],
            accuracy={
                split: tuple(each[name].correct.mean(axis=1).tolist())
                for split, each in found.items()
            },
        )
        if has_entropies:
            measured = replace(
                measured, checks=_select_checks(engine.manifest, name, found[SPLITS[0]][name])
            )
        if has_entropies and with_thresholds:
            measured = _calibrate_exits(measured, engine.manifest.exit_ends, found[SPLITS[0]][name])
        variants[name] = measured

    images = _time_decoding(engine.manifest, examples[SPLITS[0]])
    return replace(engine.manifest, variants=variants, images=images)


def _measure_reference_times(
    engine: Engine, given: Sequence[np.ndarray]
) -> dict[str, tuple[tuple[float, ...], tuple[float, ...]]]:
    """Measure the seconds of each stage and of each head, for each variant.

    Emulated tiers are slowed down by these times, which are the medians of several rounds. Each
    round runs all segments, so that other load on the host affects all of them equally. Within a
    round the fastest of several runs counts, which other processes disturbed least.
    """
    manifest = engine.manifest
    # (variant, start, stop, exit): each stage alone, and each head alone.
    segments: list[tuple[str, int, int, int | None]] = []
    for variant in manifest.variants:
        segments += [(variant, stage, stage + 1, None) for stage in range(manifest.num_stages)]
        segments += [(variant, end, end, exit) for exit, end in enumerate(manifest.exit_ends)]

    # [variant][cut] -> tensors.
    inputs = {variant: engine.run_to_cuts(variant, given) for variant in manifest.variants}
    # Creating a timer takes longer than running a small segment, so all rounds share them.
    timers = [
        Timer(partial(engine.run, variant, start, stop, exit, inputs[variant][start]))
        for variant, start, stop, exit in segments
    ]
    rounds = list[list[float]]()
    start_s = time.perf_counter()

    def needs_round() -> bool:
        if len(rounds) < MIN_ROUNDS:
            return True
        has_time = time.perf_counter() - start_s < MAX_S * len(inputs)
        return len(rounds) < NUM_ROUNDS and has_time

    while needs_round():
        rounds.append([_time_fastest_s(timer) for timer in timers])

    seconds = dict(zip(segments, np.median(np.array(rounds), axis=0).tolist(), strict=True))
    return {
        variant: (
            tuple(seconds[variant, stage, stage + 1, None] for stage in range(manifest.num_stages)),
            tuple(seconds[variant, end, end, exit] for exit, end in enumerate(manifest.exit_ends)),
        )
        for variant in manifest.variants
    }


def _time_fastest_s(timer: Timer) -> float:
    """The shortest of several consecutive runs."""
    return min(timer.repeat(number=1, repeat=NUM_REPEATS)[1:])


def _time_decoding(manifest: Manifest, examples: Examples) -> ImageInput | None:
    """Add the time to decode a file to the manifest's image input.

    The time is a line through the shortest times of some files. If the examples have no files,
    their images are encoded as JPEG files.
    """
    if manifest.images is None:
        return None
    chosen = sample_indices(len(examples.labels), NUM_DECODED)
    if isinstance(examples.images, ImageFiles):
        files = [examples.get_sent_inputs(index)[0] for index in chosen]
    else:
        files = [
            np.frombuffer(pack([examples.images[index]], "jpeg90").frames[0], np.uint8)
            for index in chosen
        ]

    seconds = np.array([_time_fastest_s(Timer(partial(manifest.decode, file))) for file in files])
    sizes = np.array([file.size for file in files], dtype=np.float64)
    fixed_s, per_byte_s = fit_decoding_time(sizes, seconds)
    return replace(manifest.images, decode_s=fixed_s, decode_s_per_byte=per_byte_s)


def fit_decoding_time(sizes_bytes: np.ndarray, times_s: np.ndarray) -> tuple[float, float]:
    """Fit the fixed time and the time per byte of decoding to files' sizes [N] and times [N].

    The slope is the median over all pairs of files, so a few disturbed timings do not change it. If
    the files are almost equally large, the slope is mostly noise. It is therefore limited to that
    of a line through the origin, which still fits these files.
    Source: Sen, "Estimates of the regression coefficient based on Kendall's tau", JASA 1968.
    """
    more_bytes = np.subtract.outer(sizes_bytes, sizes_bytes)
    more_s = np.subtract.outer(times_s, times_s)
    slopes = more_s[more_bytes > 0] / more_bytes[more_bytes > 0]

    steepest = np.median(times_s / sizes_bytes)
    per_byte_s = float(np.clip(np.median(slopes), 0.0, steepest)) if slopes.size else 0.0
    fixed_s = max(0.0, float(np.median(times_s - per_byte_s * sizes_bytes)))
    return fixed_s, per_byte_s


def _select_checks(
    manifest: Manifest, variant: str, results: ExitResults
) -> tuple[tuple[float, ...], ...]:
    """The checks of each exit that can begin a cascade. The exact one cannot."""
    if results.checks is None:
        return ()
    last = len(manifest.exit_ends) - 1
    exits = range(last if variant == manifest.full_variant else last + 1)
    return (
        tuple(
            thin_checks(checks) if exit in exits else ()
            for exit, checks in enumerate(results.checks)
        )
        if exits
        else ()
    )


def _calibrate_exits(
    info: VariantInfo, exit_ends: tuple[int, ...], results: ExitResults
) -> VariantInfo:
    """Add the thresholds of early exits, and the share of examples that leave at each.

    The shares are those of the validation examples. A model with one exit needs neither.
    """
    if len(exit_ends) < 2:
        return info
    costs = info.compute_exit_costs_s(exit_ends)
    thresholds = calibrate_thresholds(
        results.entropies, results.correct, costs, MAX_EARLY_EXIT_LOSS
    )
    taken = take_exits(results.entropies, thresholds)
    shares = np.bincount(taken, minlength=len(exit_ends)) / len(taken)
    return replace(info, exit_thresholds=thresholds, exit_shares=tuple(shares.tolist()))
