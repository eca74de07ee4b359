"""The test of a model's lossy choices: how many decoded answers does each one change, in the class that it harms most?

A lossy choice is a cheaper way to answer that may change the answer, such as an int8 variant, an early exit or a JPEG codec.
Its `Evidence` is the result of this test.  Devices use it to tell whether the choice keeps the owner's limit on changed answers.

A decoded answer is what an application reads from the output tensors, such as a class or objects.  A summary is its compact form, and a
`kind` of answer compares two summaries: a score below `kind.right_from` is a changed answer.

Only examples on which the test can fail count.  These do not:

    examples that a calibration has seen, and copies of them or of each other
    a detector's pictures without objects, unless the choice invents one
    for answers without classes, examples that have the same answer as one of the calibration

Each class gets a bound of its own, because the requests may have other classes more often than the sample.

A build calls `write_evidence` as its last step.  It chooses the examples that count, and answers each one exactly and with every
lossy choice.  Then it writes an upper confidence bound of each choice's share of changed answers into the manifest.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace
from scipy.special import betaincinv

from drlctl.runtime.artifacts.examples import Examples, sample_indices
from drlctl.runtime.artifacts.losses import PICTURE_CODECS, Evidence, find_techniques, name_choice
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import TENSORS
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.deviation import Tensors, measure_deviation
from drlctl.runtime.inference.early_exit import run_segment
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import find_classes, make_answer_kind, name_classes
from drlctl.runtime.inference.thumbnails import average_blocks
from drlctl.runtime.messages import Decision
from drlctl.runtime.models.building.measure import write_manifest
from drlctl.runtime.progress import Progress, ignore_progress
from drlctl.runtime.transport.codecs import is_for_pictures
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack, unpack
from drlctl.runtime.transport.frames import count_frame_bytes

CONFIDENCE = 0.95
MIN_PER_CLASS = 10
"""Fewer examples of a class are not enough evidence.  Ten unchanged answers give a bound of 26 %, and 299 one of 1 %."""
MAX_PER_CLASS = 600
"""Most examples that are tested for a class.  This many unchanged answers give a bound of 0.5 %."""
NUM_WITHOUT_BOUND = 30
"""If there is not enough evidence, only so many examples are tested, for a first impression."""
NUM_FOR_ESTIMATE = 100
"""Number of examples for testing a codec that the build has not tested."""
TENSOR_CODECS = ("fp16", "int8")
"""Lossy codecs of tensors.  They are tested on the full model, at all cuts at once, although a request passes at most two."""
COPY_DISTANCE = 0.1
"""Two inputs are copies if their Euclidean distance is below this share of their norm, and their answers have the same classes."""
DARK_LEVELS = 48
"""Grey levels that are added to a picture before it is compared, so that a sensor's noise in the dark is no difference."""
SKETCH_SIDE = 16
SKETCH_VALUES = 1024
"""Copies are found with thumbnails of this side, and with so many values of other inputs."""


class _Example(NamedTuple):
    """An example's input and exact answer, in the form in which copies are found."""

    sketch: np.ndarray
    """At most SKETCH_VALUES values of the input, or of a picture's thumbnail."""
    summary: np.ndarray
    """The summary of the exact answer."""
    classes: frozenset[int]


class _ChoiceResult(NamedTuple):
    """The result of one choice on one example."""

    is_changed: bool
    classes: frozenset[int]
    """The classes whose bounds include this result."""
    saved_time: float = 0.0
    saved_traffic: float = 0.0


def write_evidence(directory: Path, examples: Examples, seen: Sequence[Tensors], progress: Progress = ignore_progress) -> None:
    """Test each lossy choice of a measured model, and add the results to its manifest.

    `seen`: the inputs on which variants and exits were calibrated.
    """
    engine = Engine(directory)
    manifest = engine.manifest
    choices = list(_list_choices(manifest))
    if not choices:
        return
    progress("choosing examples for the test of lossy choices", 0.7)
    distinct = _choose_distinct(engine, examples, seen)
    counts = Counter(itertools.chain(*distinct.values()))
    lack = _describe_lack(manifest, counts)
    if lack:
        chosen = list(distinct)[:NUM_WITHOUT_BOUND]
    else:
        chosen = _limit_per_class(distinct, min(MAX_PER_CLASS, *counts.values()))
    timed = chosen or [0]  # any example shows what a choice saves
    trials = []
    for start in range(0, len(timed), NUM_WITHOUT_BOUND):  # in chunks, to report progress
        progress("testing lossy choices", 0.75 + 0.25 * start / len(timed))
        trials += map_in_threads(partial(_try_choices, engine, choices, examples), timed[start : start + NUM_WITHOUT_BOUND])
    evidence = {}
    for choice, results in zip(choices, zip(*trials, strict=True), strict=True):
        # If no example was chosen, the only result is that of example 0, which is no evidence.
        counted = [trial for trial in results if trial.classes and chosen]
        bound, worst_class = (1.0, "") if lack else _bound_worst_class(manifest, counted)
        techniques = find_techniques(manifest, choice)
        evidence[name_choice(techniques)] = Evidence(
            techniques=tuple(techniques),
            num_examples=len(counted),
            num_changed=sum(trial.is_changed for trial in counted),
            bound=bound,
            worst_class=worst_class,
            lack=lack,
            saved_time=float(np.mean([trial.saved_time for trial in results])),
            saved_traffic=float(np.median([trial.saved_traffic for trial in results])),
        )
    write_manifest(replace(manifest, lossy_choices=evidence), directory)


def estimate_changed_share(engine: Engine, examples: Examples, codec: str) -> float:
    """The share of the full model's answers that a lossy codec changes: from the manifest's evidence, or else from the same test now.

    Few examples cannot show that a codec is harmless.  So it counts as changing one answer more (Laplace's rule of succession).
    """
    manifest = engine.manifest
    choice = Decision(model=manifest.model, variant=manifest.full_variant, cuts=(0, 0), exit=len(manifest.exit_ends) - 1, codec=codec)
    known = (manifest.evidence or {}).get(name_choice(find_techniques(manifest, choice)))
    if known is not None and known.num_examples >= NUM_WITHOUT_BOUND:
        return (known.num_changed + 1) / (known.num_examples + 2)
    chosen = sample_indices(len(examples.labels), NUM_FOR_ESTIMATE).tolist()
    trials = map_in_threads(partial(_try_choices, engine, [choice], examples), chosen)
    return (sum(trial.is_changed for (trial,) in trials) + 1) / (len(chosen) + 2)


def bound_share(num_changed: int, num_examples: int) -> float:
    """The upper confidence bound of a share, rounded up to 0.1 %.  Source: Clopper and Pearson, Biometrika 26(4), 1934."""
    if num_changed == num_examples:
        return 1.0
    return math.ceil(1000 * float(betaincinv(num_changed + 1, num_examples - num_changed, CONFIDENCE))) / 1000


def _bound_worst_class(manifest: Manifest, trials: Sequence[_ChoiceResult]) -> tuple[float, str]:
    """The largest bound of a class, and its counts.

    It needs no correction for the number of classes, because it is too low only if the bound of the truly worst class is too low.
    """
    totals = Counter(number for trial in trials for number in trial.classes)
    changed = Counter(number for trial in trials if trial.is_changed for number in trial.classes)
    bound, worst = max((bound_share(changed[number], total), number) for number, total in totals.items())
    return bound, f"{name_classes(manifest).get(worst, worst)}: {changed[worst]} of {totals[worst]}"


def _describe_lack(manifest: Manifest, counts: Counter[int]) -> str:
    """Why examples with these classes are not enough evidence; empty if they are."""
    names = name_classes(manifest)
    rare = [name for number, name in names.items() if counts[number] < MIN_PER_CLASS]
    if counts.total() < MIN_PER_CLASS:
        return f"fewer than {MIN_PER_CLASS} examples count; copies, empty answers and the examples of the calibration do not"
    if not names:
        return "the model's classes are unknown, so the sample may lack some; name them with --classes"
    if rare:
        return f"{len(rare)} of {len(names)} classes have fewer than {MIN_PER_CLASS} different examples, such as {rare[0]!r}"
    return ""


# ---------------------------------------------------------------- examples that count


def _choose_distinct(engine: Engine, examples: Examples, seen: Sequence[Tensors]) -> dict[int, frozenset[int]]:
    """Index of each example that is no copy -> the classes of its exact answer."""
    kind = make_answer_kind(engine.manifest)
    known = map_in_threads(partial(_inspect, engine), seen)
    sketches = defaultdict(list)
    for example in known:
        sketches[example.classes].append(example.sketch)
    distinct = {}
    inspected = map_in_threads(lambda index: _inspect(engine, examples.inputs(index)), range(len(examples.labels)))
    for index, example in enumerate(inspected):
        if _is_copy(example.sketch, sketches[example.classes]):
            continue
        if kind.find_classes is None and any(kind.compare(example.summary, other.summary) >= kind.right_from for other in known):
            continue
        sketches[example.classes].append(example.sketch)
        distinct[index] = example.classes
    return distinct


def _limit_per_class(distinct: dict[int, frozenset[int]], most: int) -> list[int]:
    """The first `most` examples for each set of classes.  More would take time, and the rarest class limits the bound."""
    taken = Counter[frozenset[int]]()
    chosen = []
    for index, classes in distinct.items():
        taken[classes] += 1
        if taken[classes] <= most:
            chosen.append(index)
    return chosen


def _inspect(engine: Engine, inputs: Tensors) -> _Example:
    """The sketch, exact answer and classes of an input.  The sketch of a picture hardly depends on its brightness."""
    if engine.manifest.pictures is not None:
        values = average_blocks(inputs[0], SKETCH_SIDE, SKETCH_SIDE).ravel() + DARK_LEVELS
        values /= values.mean()
    else:
        values = np.nan_to_num(np.concatenate(inputs, axis=None, dtype=np.float64), posinf=0.0, neginf=0.0)
    summary = make_answer_kind(engine.manifest).summarise(_answer_exactly(engine, inputs))
    return _Example(values[sample_indices(values.size, SKETCH_VALUES)], summary, find_classes(engine.manifest, summary))


def _is_copy(sketch: np.ndarray, sketches: Sequence[np.ndarray]) -> bool:
    others = np.reshape(sketches, (len(sketches), sketch.size))
    return bool(np.any(np.linalg.norm(others - sketch, axis=1) <= COPY_DISTANCE * np.linalg.norm(sketch)))


# ---------------------------------------------------------------- the answers of the choices


def _list_choices(manifest: Manifest) -> Iterator[Decision]:
    """A decision for each lossy choice that is tested.  Codecs are tested only with the last exit."""
    last = len(manifest.exit_ends) - 1
    for variant, info in manifest.variants.items():
        choose = partial(Decision, model=manifest.model, variant=variant, cuts=(0, 0), exit=last)
        if variant != manifest.full_variant:
            yield choose()
        elif manifest.num_stages > 1 and not manifest.models:  # it has a cut, and is no task of several models
            yield from (choose(codec=codec) for codec in TENSOR_CODECS)
        if manifest.pictures is not None:
            yield from (choose(codec=codec) for codec in PICTURE_CODECS)
        yield from (choose(exit=exit) for exit in range(last))
        if info.exit_thresholds:
            yield choose(early_exit=True)


def _answer_exactly(engine: Engine, inputs: Tensors) -> Tensors:
    return engine.run(engine.manifest.full_variant, *engine.manifest.find_largest_segment("edge"), inputs)


def _try_choices(engine: Engine, choices: Sequence[Decision], examples: Examples, index: int) -> list[_ChoiceResult]:
    """The result of each choice on one example.  A choice that fails on the example counts as changing its answer."""
    manifest = engine.manifest
    kind = make_answer_kind(manifest)
    inputs = examples.inputs(index)
    exact = _answer_exactly(engine, inputs)
    expected = kind.summarise(exact)
    classes = find_classes(manifest, expected)
    trials = []
    for choice in choices:
        try:
            cut, tensors, sent_share = _apply_codec(engine, choice, inputs, examples.get_sent_inputs(index)[0].nbytes)
            early = range(choice.exit) if choice.early_exit else ()
            answer = run_segment(engine, choice.variant, cut, manifest.end(choice), choice.exit, early, tensors)
            found = kind.summarise(answer.tensors)
        except InvalidInput:
            trials.append(_ChoiceResult(True, classes))
            continue
        score = kind.compare(found, expected)
        if manifest.answer == TENSORS:  # a summary has only some of the values
            score = min(score, 1 - measure_deviation(answer.tensors, exact).relative)
        time_s = manifest.sum_reference_s(choice.variant, 0, cut, None) + answer.reference_s
        counts_for = classes or find_classes(manifest, found)  # an empty frame counts for the classes that the choice invents
        trials.append(_ChoiceResult(bool(score < kind.right_from), counts_for, 1 - time_s / manifest.full_reference_s, 1 - sent_share))
    return trials


def _apply_codec(engine: Engine, choice: Decision, tensors: Tensors, file_bytes: int) -> tuple[int, Tensors, float]:
    """The last cut that the codec encodes, the decoded tensors there, and the share of their bytes that is sent."""
    if choice.codec == IDENTITY:
        return 0, tensors, 1.0
    payload = pack(tensors, choice.codec)
    if is_for_pictures(choice.codec):
        return 0, unpack(payload).tensors, count_frame_bytes(payload.frames) / file_bytes
    last = engine.manifest.num_stages - 1
    for cut in range(last):
        tensors = engine.run(choice.variant, cut, cut + 1, None, unpack(payload).tensors)
        payload = pack(tensors, choice.codec)
    return last, unpack(payload).tensors, count_frame_bytes(payload.frames) / max(1, sum(tensor.nbytes for tensor in tensors))
