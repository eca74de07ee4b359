"""Decides whether a new version of a model is clearly worse than the served one.

The first of these comparisons that is possible decides:
    1. the accuracy of both versions on the labelled examples of either
    2. the accuracy that each had on its own examples, if they cannot share those
    3. their agreement on the examples without labels

The examples of each version are judged separately, so that a gain on new data hides no loss on the
earlier ones.
"""

from __future__ import annotations

import math
import reprlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy.stats import binomtest, fisher_exact

from drlctl.releases.versions.agreement import score_agreement
from drlctl.releases.versions.replay import (
    Example,
    Replay,
    has_other_resolution,
    has_true_labels,
    list_output_shapes,
    load_real_examples,
)
from drlctl.runtime.artifacts.examples import SPLITS, load_exit_results
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS
from drlctl.runtime.errors import InvalidRelease, UnknownModel
from drlctl.site.releases import ReleaseFolder

MAX_LOSS = 0.02
"""A larger loss of accuracy stops a release, unless it may be chance."""
SIGNIFICANCE = 0.05
GROSS_LOSS = 0.5
"""A loss of accuracy that stops a release however few the examples are."""
MIN_AGREEMENT = 0.6
"""Above the 50 % that a constant answer reaches with two equally common classes."""
MIN_DIFFERING = 3
"""Fewer differing examples are no strong disagreement, unless they are half of all."""


class Finding(NamedTuple):
    """The result of one comparison."""

    text: str
    """It continues "the new version ..."."""
    is_worse: bool = False


def compare_versions(served_dir: Path, new_dir: Path) -> Finding:
    """Compare the full models in two folders. The finding says so if nothing can be compared."""
    try:
        findings, obstacle = _compare(served_dir, new_dir)
    except UnknownModel as exc:  # a release may replace a damaged or outdated model
        findings, obstacle = [], f"a version cannot be run: {exc}"
    if not findings:
        return Finding(f"is not checked for accuracy, because {obstacle}")
    return next((finding for finding in findings if finding.is_worse), findings[0])


def check_trained(site: Path, new_dir: Path, *advice: str) -> None:
    """Raise InvalidRelease if a job's result is clearly worse on the served labelled examples.

    The job has measured it on the devices' data, whose labels may be wrong. Training is meant to
    change predictions, and may replace all classes, so neither counts against it. `advice` ends
    the message.
    """
    releases = ReleaseFolder(site)
    number = releases.find_present()
    new = load_manifest(new_dir)
    for model in releases.read(number).release.models if number else ():
        if model.model != new.model:
            continue
        served = releases.manifest(model)
        if not has_true_labels(served) or _describe_mismatch(served, new):
            continue
        finding = compare_versions(releases.get_model_dir(model), new_dir)
        if finding.is_worse:
            found = f"on the model's stored examples, the new version of {new.model} {finding.text}"
            raise InvalidRelease(
                "; ".join([found, "check the labels of the devices' data", *advice])
            )


def _compare(served_dir: Path, new_dir: Path) -> tuple[list[Finding], str]:
    """The findings, and the reason in case there are none."""
    served, new = load_manifest(served_dir), load_manifest(new_dir)
    if obstacle := _describe_mismatch(served, new):
        return _compare_measured(served_dir, new_dir), obstacle

    old_ids, new_ids = _identify_classes(served, new)
    before, after = Replay(served_dir, old_ids, served), Replay(new_dir, new_ids, served)
    stored = [load_real_examples(folder) for folder in (served_dir, new_dir)]
    old_examples, new_examples = (
        [each for each in examples if before.takes(each) and after.takes(each)]
        for examples in stored
    )
    findings = [
        *_compare_accuracy(before, after, old_examples, old_ids),
        *_compare_accuracy(before, after, new_examples, new_ids),
    ]
    findings = findings or _compare_measured(served_dir, new_dir)
    findings = findings or [
        *_compare_predictions(before, after, old_examples),
        *_compare_predictions(before, after, new_examples),
    ]

    if not any(stored):
        return findings, "neither version has real examples; add it with --data or --samples"
    if not (old_examples or new_examples):
        return findings, "the versions take different inputs"
    return findings, "neither version finds anything in the stored examples"


def _describe_mismatch(served: Manifest, new: Manifest) -> str:
    """Why the predictions of two versions cannot be compared; else empty."""
    if served.prediction_type != new.prediction_type:
        return f"its prediction type changes from {served.prediction_type} to {new.prediction_type}"
    if served.prediction_type in (CLASS, LABELS, BOXES):
        old_ids, new_ids = _identify_classes(served, new)
        is_disjoint = old_ids and new_ids and set(old_ids).isdisjoint(new_ids)
        return "the versions have no class in common" if is_disjoint else ""

    if has_other_resolution(new, served) or _list_read_shapes(served) == _list_read_shapes(new):
        return ""
    return "the shapes of its outputs change"


def _list_read_shapes(manifest: Manifest) -> list[tuple[int, ...]]:
    """The shapes of the outputs that hold the prediction. Only ranks count where lengths vary."""
    shapes = [list_output_shapes(manifest)[index] for index in manifest.reading.outputs]
    if manifest.variants[manifest.full_variant].varying:
        return [(0,) * len(shape) for shape in shapes]
    return shapes


def _identify_classes(served: Manifest, new: Manifest) -> tuple[list[int], list[int]]:
    """A number for each class of each version, which is the same for the same name.

    If a version only numbers its classes, their positions count.
    """
    old_names, new_names = (
        [name.casefold() for name in manifest.classes] for manifest in (served, new)
    )
    numbers = list(map(str, range(len(old_names))))
    is_numbered = numbers in (old_names, new_names) and set(old_names).isdisjoint(new_names)
    if not (old_names and new_names) or (is_numbered and len(old_names) == len(new_names)):
        return list(range(len(old_names))), list(range(len(new_names)))

    ids = {name: number for number, name in enumerate(dict.fromkeys(old_names + new_names))}
    return [ids[name] for name in old_names], [ids[name] for name in new_names]


def _compare_accuracy(
    before: Replay, after: Replay, examples: Sequence[Example], class_ids: Sequence[int]
) -> list[Finding]:
    """Compare on the labelled examples of the served classes, with McNemar's exact test.

    `class_ids`: those of the version that has stored the examples.
    """
    labelled = [(each, class_ids[each.label]) for each in examples if each.label is not None]
    known = [(example, label) for example, label in labelled if label in before.class_ids]
    if not known:
        return []

    old, new = (
        np.array([_is_correct(version, example, label) for example, label in known])
        for version in (before, after)
    )
    num_lost, num_changed = int(np.sum(old & ~new)), int(np.sum(old != new))
    p_value = binomtest(num_lost, num_changed, alternative="greater").pvalue if num_changed else 1
    text = (
        f"is correct on {new.mean():.1%} of {len(known)} labelled examples, and the served one on"
        f" {old.mean():.1%}{_describe_lacking(before, after)}"
    )
    return [Finding(text, _is_clear_loss(old, new, p_value))]


def _is_correct(version: Replay, example: Example, class_id: int) -> bool:
    predicted = version.predict(example)
    return predicted is not None and bool(predicted.item() == class_id)


def _compare_measured(*model_dirs: Path) -> list[Finding]:
    """Compare the results of each version on its own examples, with Fisher's exact test."""
    manifests = list(map(load_manifest, model_dirs))
    if not all(map(has_true_labels, manifests)):
        return []

    old, new = (
        np.concatenate(
            [
                load_exit_results(folder, split, manifest.full_variant).correct[-1]
                for split in SPLITS
            ]
        ).astype(bool)
        for folder, manifest in zip(model_dirs, manifests, strict=True)
    )
    table = [[correct.sum(), (~correct).sum()] for correct in (old, new)]
    text = (
        f"is correct on {new.mean():.1%} of its labelled examples, and the served one on"
        f" {old.mean():.1%} of its own; they cannot be compared on the same ones"
    )
    return [Finding(text, _is_clear_loss(old, new, fisher_exact(table, "greater").pvalue))]


def _is_clear_loss(old: np.ndarray, new: np.ndarray, p_value: float) -> bool:
    """`old` and `new` say for each example whether that version is correct."""
    loss = old.mean() - new.mean()
    return bool(loss >= GROSS_LOSS or (loss > MAX_LOSS and p_value < SIGNIFICANCE))


def _compare_predictions(
    before: Replay, after: Replay, examples: Sequence[Example]
) -> list[Finding]:
    """Compare without labels. An example on which only the new version fails has the score 0."""
    pairs = [(before.predict(example), after.predict(example)) for example in examples]
    answered = [(old, new) for old, new in pairs if old is not None and new is not None]
    num_failed = sum(old is not None and new is None for old, new in pairs)
    scores = [0.0] * num_failed + score_agreement(
        before.manifest.prediction_type, [old for old, _ in answered], [new for _, new in answered]
    )
    if not scores and answered and before.manifest.prediction_type == CLASS:
        return [Finding(f"gives the served one's class to all {len(answered)} examples")]
    if not scores:
        return []

    agreement = float(np.mean(scores))
    num_differing = sum(score < MIN_AGREEMENT for score in scores)
    percent = math.floor(100 * round(agreement, 4))  # so that 59.6 does not read as the limit
    text = (
        f"has an agreement of {percent}% with the served one on {len(examples)} examples"
        f" without labels{_describe_lacking(before, after)}"
    )
    is_strong = agreement < MIN_AGREEMENT and num_differing >= min(MIN_DIFFERING, len(pairs) / 2)
    return [Finding(text, is_strong)]


def _describe_lacking(before: Replay, after: Replay) -> str:
    """A remark on the served classes that the new version does not have; else empty."""
    served = zip(before.manifest.classes, before.class_ids, strict=True)
    lacking = [name for name, number in served if number not in after.class_ids]
    return f" (it lacks the classes {reprlib.repr(lacking)})" if lacking and after.class_ids else ""
