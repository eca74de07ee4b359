"""Measures how often each lossy choice agrees with the full model.

It uses the examples that no calibration has seen.

The choices are each variant with each exit, and with the two smallest codecs for images. The other
codecs are measured on the full variant only, H.264 with each example as a key frame. No other
combination is ever offered.

A summary is the compact form of a prediction, such as a class or a list of objects
(runtime/inference/quality.py).

A blind variant, such as a detector that was calibrated on empty roads, is correct on every empty
frame. So agreement on the background does not count, but disagreement does. The background is the
empty predictions, and one that most of the examples share.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples, ExitResults, sample_indices
from drlctl.runtime.artifacts.losses import (
    FINE_WEBP,
    IMAGE_CODECS,
    MIN_EXAMPLES,
    Evidence,
    find_techniques,
    name_choice,
    name_codec,
    select_image_codecs,
)
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS, TENSORS
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.extras import is_installed
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.calibration import MIN_MARGIN, compute_checks, read_logits
from drlctl.runtime.inference.deviation import Tensors, measure_deviation
from drlctl.runtime.inference.early_exit import compute_normalised_entropy, take_exits
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import KINDS, make_prediction_kind
from drlctl.runtime.media.images import ImageFiles
from drlctl.runtime.messages import Decision
from drlctl.runtime.transport.codecs import is_for_images, is_for_video
from drlctl.runtime.transport.codecs.payload import pack, unpack
from drlctl.runtime.transport.codecs.video import QUANTISERS
from drlctl.runtime.transport.frames import count_frame_bytes

BACKGROUND_SHARE = 2 / 3
"""A prediction that more of the examples share is background."""
TENSOR_CODECS = ("fp16", "int8")
"""Lossy codecs of tensors.

They are tested at all cuts at once, although a request passes at most two.
"""
IMAGE_SHARE, TENSOR_SHARE, MIN_FOR_CODECS = 0.5, 0.2, 16
"""The shares of the examples on which codecs are tested, and the minimum number of examples.

Codecs get only a share, because each test of a codec runs the full model.
"""
NUM_FOR_ESTIMATE = 100
"""Number of examples for testing a codec that the build has not tested."""


class GradedExample(NamedTuple):
    """The results of all variants on one example."""

    example: Examples
    summary: np.ndarray
    """The summary of the exact prediction."""
    scores: np.ndarray
    """The full model's scores, if it is a classifier."""
    agrees: dict[str, list[float]]
    """`Kind.credit` by variant and exit, like `is_correct` and `entropies`."""
    is_correct: dict[str, list[bool]]
    entropies: dict[str, list[float]]
    checks: dict[str, list[float]]
    """Empty unless the model is a classifier."""


class _Case(NamedTuple):
    """An example on which codecs are tested."""

    inputs: list[np.ndarray]
    sent_inputs: list[np.ndarray]
    """The inputs as a request sends them without a codec, such as an image's file."""
    summary: np.ndarray
    """The summary of the exact prediction."""


class _Trial(NamedTuple):
    """The result of one codec on one example."""

    agreement: float
    sent_share: float
    """The bytes that are sent, relative to those without a codec."""


def grade_example(engine: Engine, examples: Examples, index: int) -> GradedExample:
    """Run each exit of each variant once.

    Without a label, a prediction is correct if it agrees with the full model's.
    """
    manifest = engine.manifest
    reading = manifest.reading
    kind = make_prediction_kind(manifest)
    outputs = {}
    for variant in manifest.variants:
        inputs = examples.get_sent_inputs(index)
        if isinstance(examples.images, ImageFiles):
            inputs = [manifest.decode(inputs[0], variant)]
        outputs[variant] = [
            engine.run(variant, 0, end, exit, inputs) for exit, end in enumerate(manifest.exit_ends)
        ]
    exact = outputs[manifest.full_variant][-1]
    summary = kind.summarise(exact)
    label = examples.labels[index] if examples.has_labels else summary

    def agrees(found: Tensors) -> float:
        if (
            manifest.prediction_type == TENSORS
            and 1 - measure_deviation(found, exact).relative < kind.min_correct_score
        ):
            return 0.0  # a summary has only some of the values
        return kind.measure_agreement(found, summary)

    def read_scores(found: Tensors) -> np.ndarray:
        return (
            found[reading.outputs[0]].reshape(-1)
            if manifest.prediction_type == CLASS
            else np.empty(0)
        )

    def compute_entropy(found: Tensors) -> float:
        return (
            float(compute_normalised_entropy(reading.to_logits(read_scores(found))))
            if manifest.prediction_type == CLASS
            else 0.0
        )

    def check(found: Tensors) -> float:
        if not (np.isfinite(read_scores(found)).all() and np.isfinite(read_scores(exact)).all()):
            return -MIN_MARGIN
        return float(
            compute_checks(
                read_logits(reading, read_scores(found)), read_logits(reading, read_scores(exact))
            )
        )

    is_classifier = (
        manifest.prediction_type == CLASS and reading.expand_scores(read_scores(exact)).size > 1
    )
    return GradedExample(
        examples.select_rows(slice(index, index + 1)),
        summary,
        read_scores(exact),
        agrees={variant: list(map(agrees, exits)) for variant, exits in outputs.items()},
        is_correct={
            variant: [kind.is_correct(found, label) for found in exits]
            for variant, exits in outputs.items()
        },
        entropies={
            variant: list(map(compute_entropy, exits)) for variant, exits in outputs.items()
        },
        checks={
            variant: list(map(check, exits)) for variant, exits in outputs.items() if is_classifier
        },
    )


def collect_results(graded: Sequence[GradedExample], variant: str) -> ExitResults:
    """The results of one variant."""
    correct = np.array([each.is_correct[variant] for each in graded], np.uint8)
    checks = (
        np.array([each.checks[variant] for each in graded], np.float32).T
        if graded[0].checks
        else None
    )
    return ExitResults(
        correct=correct.T,
        entropies=np.array([each.entropies[variant] for each in graded]).T,
        checks=checks,
    )


def collect_evidence(
    engine: Engine, manifest: Manifest, graded: Sequence[GradedExample]
) -> dict[str, Evidence]:
    """The evidence for each lossy choice, by its name.

    `manifest`: the engine's, with measured times and thresholds.
    """
    evidence = _test_choices(engine, manifest, graded, list(_list_choices(manifest)))
    if FINE_WEBP not in evidence:
        return evidence

    combinations = [
        replace(manifest.decide_whole(variant), codec=codec)
        for variant in manifest.variants
        if variant != manifest.full_variant
        for codec in select_image_codecs(evidence)[-2:]
    ]
    return evidence | _test_choices(engine, manifest, graded, combinations)


def _test_choices(
    engine: Engine, manifest: Manifest, graded: Sequence[GradedExample], choices: Sequence[Decision]
) -> dict[str, Evidence]:
    is_background = _find_background(manifest, [each.summary for each in graded])
    foreground_first = np.argsort(is_background, kind="stable")
    trials = _try_codecs(
        engine,
        [choice for choice in choices if choice.codec != "identity"],
        [graded[index] for index in foreground_first.tolist()],
    )

    evidence = {}
    for choice in choices:
        if choice.codec == "identity":
            tested = np.arange(len(graded))
            exits = np.full(len(graded), choice.exit)
            if choice.early_exit:
                thresholds = manifest.variants[choice.variant].exit_thresholds
                exits = np.minimum(
                    take_exits(collect_results(graded, choice.variant).entropies, thresholds), exits
                )
            agrees = np.array([each.agrees[choice.variant] for each in graded])[tested, exits]
            sent_shares = np.ones(1)
        else:
            agrees, sent_shares = np.transpose(trials[choice])
            tested = foreground_first[: len(agrees)]

        techniques = find_techniques(manifest, choice)
        evidence[name_choice(techniques)] = Evidence(
            techniques=tuple(techniques),
            num_examples=int(np.sum((agrees < 1) | ~is_background[tested])),
            num_changed=int(np.ceil(np.sum(1 - agrees))),
            saved_time=1 - manifest.expected_s(choice, "cloud") / manifest.full_reference_s,
            saved_traffic=1 - float(np.median(sent_shares)),
        )
    return evidence


def estimate_changed_share(engine: Engine, examples: Examples, codec: str) -> float:
    """Estimate the share of the full model's predictions that a lossy codec changes.

    The estimate comes from the manifest's evidence, or else from a new test.

    Few examples cannot show that a codec is harmless. So it counts as changing one prediction more
    (Laplace's rule of succession).
    """
    manifest = engine.manifest
    known = (manifest.evidence or {}).get(name_codec(codec))
    if known is not None and known.num_examples >= MIN_EXAMPLES:
        return (known.num_changed + 1) / (known.num_examples + 2)

    def measure_change(index: int) -> float:
        inputs = examples.inputs(index)
        exact = engine.run(manifest.full_variant, *manifest.whole_segment, inputs)
        summary = make_prediction_kind(manifest).summarise(exact)
        case = _Case(inputs, examples.get_sent_inputs(index), summary)
        return 1 - _try_codec(engine, manifest.full_variant, codec, case).agreement

    changed = map_in_threads(
        measure_change, sample_indices(len(examples.labels), NUM_FOR_ESTIMATE).tolist()
    )
    return (sum(changed) + 1) / (len(changed) + 2)


def _find_background(manifest: Manifest, summaries: Sequence[np.ndarray]) -> np.ndarray:
    """bool [N]: the exact predictions that a blind variant would make too."""
    kind = KINDS[manifest.prediction_type]
    is_background = np.array([summary.ndim > 0 and not summary.any() for summary in summaries])
    # A prediction that most examples share is among these.
    for index in sample_indices(len(summaries), MIN_EXAMPLES):
        is_same = np.array(
            [kind.compare(summaries[index], other) >= kind.min_correct_score for other in summaries]
        )
        if is_same.mean() > BACKGROUND_SHARE:
            is_background |= is_same
    return is_background


def _list_choices(manifest: Manifest) -> Iterator[Decision]:
    """A decision for each lossy choice, except for the other variants with a codec."""
    exact = manifest.decide_whole(manifest.full_variant)
    for whole in map(manifest.decide_whole, manifest.variants):
        if whole != exact:
            yield whole
        for exit in range(exact.exit):
            yield replace(whole, exit=exit)
            if manifest.variants[whole.variant].exit_thresholds:
                yield replace(whole, exit=exit + 1, early_exit=True)
        if manifest.images is not None and whole == exact:
            yield from (replace(whole, codec=codec) for codec in IMAGE_CODECS)

    if manifest.images is not None and is_installed("video"):
        yield from (replace(exact, codec=codec) for codec in QUANTISERS)
    if manifest.num_stages > 1:
        yield from (replace(exact, codec=codec) for codec in TENSOR_CODECS)


def _is_for_input(codec: str) -> bool:
    return is_for_images(codec) or is_for_video(codec)


def _count_trials(codec: str, num_examples: int) -> int:
    share = IMAGE_SHARE if _is_for_input(codec) else TENSOR_SHARE
    return min(num_examples, max(MIN_FOR_CODECS, round(share * num_examples)))


def _try_codecs(
    engine: Engine, choices: Sequence[Decision], graded: Sequence[GradedExample]
) -> dict[Decision, list[_Trial]]:
    """Test each choice's codec on its share of the examples, which are the first ones.

    Decoding a large photograph takes longer than a trial, so each is decoded once for all choices.
    """
    counts = {choice: _count_trials(choice.codec, len(graded)) for choice in choices}

    def try_example(index: int) -> dict[Decision, _Trial]:
        example = graded[index].example
        case = _Case(example.inputs(0), example.get_sent_inputs(0), graded[index].summary)
        return {
            choice: _try_codec(engine, choice.variant, choice.codec, case)
            for choice, count in counts.items()
            if index < count
        }

    by_example = map_in_threads(try_example, range(max(counts.values(), default=0)))
    return {
        choice: [trials[choice] for trials in by_example[:count]]
        for choice, count in counts.items()
    }


def _try_codec(engine: Engine, variant: str, codec: str, case: _Case) -> _Trial:
    """Run a variant with a codec. One for tensors is used at every cut."""
    manifest = engine.manifest
    last_cut = 0 if _is_for_input(codec) else manifest.num_stages - 1
    plain = case.sent_inputs
    try:
        payload = pack(case.inputs, codec)
        for cut in range(last_cut):
            plain = engine.run(variant, cut, cut + 1, None, unpack(payload).tensors)
            payload = pack(plain, codec)
        outputs = engine.run(
            variant, last_cut, *manifest.whole_segment[1:], unpack(payload).tensors
        )
    except InvalidInput:
        return _Trial(agreement=0.0, sent_share=1.0)

    sent_share = count_frame_bytes(payload.frames) / max(1, sum(tensor.nbytes for tensor in plain))
    agreement = make_prediction_kind(manifest).measure_agreement(outputs, case.summary)
    return _Trial(agreement, sent_share)
