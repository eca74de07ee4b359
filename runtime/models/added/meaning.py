"""Rules that read the outputs of a user's network as classes, labels or boxes.

An output stays a plain tensor unless a setting, the graph or one of these assumptions applies:

    a class   the only output is [1, C], and the data have labels, or classes are named, or it is
              called `logits`, or the input is an image
    binary    the only output is one number, and it comes from a sigmoid, or the data have labels,
              or two classes are named
    boxes     the outputs have the names of SSD, TensorFlow or torchvision; or --prediction-type
              boxes is given, and only one layout has their shapes
    logits    scores that neither come from a softmax or sigmoid, nor have the sum 1

A `Source` is some settings with a label of their origin, which the user sees. `merge` takes each
setting from the first source with it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.reading import (
    BOXES,
    CLASS,
    LABELS,
    LOGITS,
    PROBABILITIES,
    TENSORS,
    Reading,
)
from drlctl.runtime.errors import InvalidConfig, InvalidInput, InvalidModel, describe_unknown_name
from drlctl.runtime.inference.boxes import LAYOUTS, Size, list_yolo_cells, read_candidates
from drlctl.runtime.inference.quality import KINDS
from drlctl.runtime.models.added.box_values import check_values
from drlctl.runtime.models.spec.settings import ASSUMED, OPTION, Settings, Source, merge

GRAPH = "the graph"
UNKNOWN = "not known"
_NORMALISING = ("Softmax", "ZipMap")
"""Last operators of a classifier that returns probabilities.

A ZipMap can also have other scores, which their sum shows.
"""
_EMBEDDINGS = ("embed", "feature", "hidden", "pool")
"""Parts of the names that networks give to embeddings. Their shapes are those of logits."""
_SUM_TOLERANCE = 0.01
_PLAIN_TENSORS = Source(UNKNOWN, Settings(prediction_type=TENSORS))


class TrialRun(NamedTuple):
    """A network's outputs for one example, and the facts from which their meaning is found."""

    outputs: Mapping[str, np.ndarray]
    """Name of an output -> its value for one example."""
    last_operators: Mapping[str, str]
    """Name of an output -> the last operator that changes its values.

    For a PyTorch module, empty unless it returns a single number.
    """
    size: Size | None
    """The size of the network's images; None if its input is something else."""
    has_labels: bool
    """Whether the data have labels."""


def find_meaning(
    given: Source, published: Sequence[Source], seen: TrialRun
) -> tuple[list[Source], Reading]:
    """Work out what the outputs mean.

    Returns all sources of settings, the strongest first, and how the outputs are read.

    The returned sources are the given and published ones, and new ones for what the trial run shows
    and for what is assumed.
    `given`: the user's options. Raises InvalidInput if the outputs cannot have this meaning.
    """
    known, _ = merge([given, *published])
    kind = _infer_kind(given.settings, known, seen)
    prediction_type = kind.settings.prediction_type or known.prediction_type
    if prediction_type not in KINDS:
        raise InvalidConfig(
            describe_unknown_name("kind of prediction", str(prediction_type), sorted(KINDS))
        )

    sources = [given, kind, *published]
    if prediction_type in (CLASS, LABELS):
        return _interpret_scores(sources, seen)
    if prediction_type == BOXES:
        return _interpret_boxes(sources, seen)

    names = known.output.split(",") if known.output else list(seen.outputs)
    reading = Reading(outputs=tuple(_find_index(name, seen) for name in names))
    # Only as a check: it raises if the outputs do not fit.
    KINDS[str(prediction_type)].summarise([seen.outputs[name] for name in names])
    return sources, reading


def _infer_kind(given: Settings, known: Settings, seen: TrialRun) -> Source:
    """Infer the kind of the prediction.

    The first rule that applies decides. The result has no settings if another source already gives
    the kind.

    Args:
        given: The user's options.
        known: These options, merged with the published settings.
        seen: The network's outputs for one example.
    """
    if given.boxes and not given.prediction_type:
        return Source(OPTION, Settings(prediction_type=BOXES))
    if seen.has_labels:
        return _infer_kind_from_labels(given, known)
    if known.prediction_type:
        return Source(ASSUMED, Settings())
    if seen.size and _find_layout_by_name(seen):
        return Source(ASSUMED, Settings(prediction_type=BOXES))

    # The label of such a classifier need not be the class with the highest score.
    if "SVMClassifier" in seen.last_operators.values():
        return _PLAIN_TENSORS

    name = _find_scores_name(known, seen)
    if name is None or not _may_be_scores(name, known, seen):
        return _PLAIN_TENSORS
    return _infer_kind_from_scores(name, known, seen)


def _infer_kind_from_labels(given: Settings, known: Settings) -> Source:
    """Labelled data make the network a classifier. Raises InvalidConfig if the user disagrees."""
    if given.prediction_type not in (None, CLASS):
        raise InvalidConfig(
            "--data has one class for each example, but the prediction is"
            f" {given.prediction_type}; give the data with --samples"
        )

    settings = Settings() if known.prediction_type == CLASS else Settings(prediction_type=CLASS)
    return Source("the labels of --data", settings)


def _may_be_scores(name: str, known: Settings, seen: TrialRun) -> bool:
    """Whether an output may be taken for the scores of classes.

    One of several outputs may only if a setting or a ZipMap points to a classifier.
    """
    if len(seen.outputs) == 1 or known.output or known.classes:
        return True
    return seen.last_operators.get(name) == "ZipMap"


def _infer_kind_from_scores(name: str, known: Settings, seen: TrialRun) -> Source:
    """Infer the kind of the prediction from the output `name`, which may have class scores."""
    last = seen.last_operators.get(name, "")
    is_sigmoid = last == "Sigmoid"

    if seen.outputs[name].size == 1:  # a binary classifier, a single label, or any other number
        is_binary = len(known.classes) == 2 if known.classes else is_sigmoid
        if is_binary:
            return Source(ASSUMED, Settings(prediction_type=CLASS))
        if not is_sigmoid:
            return _PLAIN_TENSORS

    if last in _NORMALISING or last.endswith("Classifier"):
        return Source(GRAPH, Settings(prediction_type=CLASS))
    if is_sigmoid:  # independent scores, of which several can be high
        if known.classes:
            return Source(ASSUMED, Settings(prediction_type=LABELS))
        return _PLAIN_TENSORS
    if _suggests_classifier(name, known, seen):
        return Source(ASSUMED, Settings(prediction_type=CLASS))
    return _PLAIN_TENSORS


def _suggests_classifier(name: str, known: Settings, seen: TrialRun) -> bool:
    """Whether the settings, the output's name or an image as the input suggest a classifier."""
    if known.classes or known.scores or name == LOGITS:
        return True
    is_embedding = any(part in name.lower() for part in _EMBEDDINGS)
    return seen.size is not None and not is_embedding


# ----------------------------------------------------------------
# Classes and labels


def _find_scores_name(known: Settings, seen: TrialRun) -> str | None:
    """Find the name of the output with the scores of the classes.

    The first choice is the output that the settings name, then the only one that can have a score
    for each class, and then the only single score.
    """
    names = [known.output] if known.output else list(seen.outputs)
    # The lookup uses `_find_index`, because that reports an unknown name.
    rows = [name for name in names if _is_row(list(seen.outputs.values())[_find_index(name, seen)])]
    fitting = [name for name in rows if seen.outputs[name].size > 1] or rows
    return fitting[0] if len(fitting) == 1 else None


def _is_row(tensor: np.ndarray) -> bool:
    """Whether a tensor has floats [1, C], [C] or [1, C, 1, 1], or is a single float."""
    size = tensor.size
    return (
        tensor.dtype.kind == "f"
        and size > 0
        and tensor.shape in {(), (size,), (1, size), (1, size, 1, 1)}
    )


def _interpret_scores(sources: list[Source], seen: TrialRun) -> tuple[list[Source], Reading]:
    """Find the output with the class scores, and whether they are logits or probabilities.

    `sources[0]` has the options.
    """
    known, _ = merge(sources)
    name = _find_scores_name(known, seen)
    if name is None:
        raise InvalidModel(
            "a classifier must return one tensor of logits or probabilities [1, C], got"
            f" {_format_shapes(seen)}; name it with --output, or give --exits if they are exits;"
            " for another kind of network, give --prediction-type tensors and data without labels"
        )

    scores = seen.outputs[name]
    is_binary = scores.size == 1 and known.prediction_type == CLASS
    if known.classes and len(known.classes) != (2 if is_binary else scores.size):
        raise InvalidModel(
            f"the network has {scores.size} outputs, got names of {len(known.classes)} classes;"
            " give one for each with --classes, or two for the single output of a binary"
            " classifier"
        )

    # Signs of probabilities rank below the options, but above the published settings. Logits are
    # the default, and rank last.
    if seen.last_operators.get(name) in ("Softmax", "Sigmoid"):
        sources = [sources[0], Source(GRAPH, Settings(scores=PROBABILITIES)), *sources[1:]]
    elif (
        scores.size > 1
        and scores.min() >= 0
        and abs(scores.sum(dtype=np.float64) - 1) < _SUM_TOLERANCE
    ):
        sources = [
            sources[0],
            Source("their sum of 1", Settings(scores=PROBABILITIES)),
            *sources[1:],
        ]

    sources = [
        *sources,
        Source(
            GRAPH if seen.last_operators.get(name) == "LogSoftmax" else ASSUMED,
            Settings(scores=LOGITS),
        ),
    ]
    return sources, replace(
        _make_reading(merge(sources)[0], [_find_index(name, seen)]), is_binary=is_binary
    )


# ----------------------------------------------------------------
# Boxes


def _interpret_boxes(sources: list[Source], seen: TrialRun) -> tuple[list[Source], Reading]:
    if seen.size is None:
        raise InvalidModel(
            "boxes need a network for images; give images as data, or --prediction-type tensors"
        )

    sources = _choose_export(sources, seen)
    known, _ = merge(sources)
    name = known.boxes or _find_layout_by_name(seen) or _find_layout_by_shape(seen, seen.size)
    if name not in LAYOUTS:
        layouts = "; ".join(f"{name}: {layout.shapes}" for name, layout in LAYOUTS.items())
        raise InvalidModel(
            f"name the layout of a detector's prediction with --boxes, got {name!r} and"
            f" {_format_shapes(seen)}. Layouts are {layouts}"
        )

    layout = LAYOUTS[name]
    default = Reading()
    overlap = default.max_overlap if layout.has_duplicates else 1.0
    sources = [
        *sources,
        Source(
            ASSUMED,
            Settings(boxes=name, min_confidence=default.min_confidence, max_overlap=overlap),
        ),
    ]
    names = known.output.split(",") if known.output else _list_layout_outputs(name, seen)
    reading = _make_reading(merge(sources)[0], [_find_index(each, seen) for each in names])

    outputs = list(seen.outputs.values())
    check_values(outputs, reading, seen.size)
    _, count = read_candidates(outputs, reading, seen.size, reading.min_confidence)
    if known.classes and count not in (None, len(known.classes)):
        raise InvalidModel(
            f"the detector has {count} classes in {layout.shapes}; got names of"
            f" {len(known.classes)}"
        )
    return sources, reading


def _choose_export(sources: list[Source], seen: TrialRun) -> list[Source]:
    """The sources, with the layout of this export if a family of detectors has several.

    Ultralytics' RT-DETR has one output. Its earlier end-to-end exports of YOLO have no mark in the
    metadata, so its `non_max_suppression` knows them by their six columns.
    """
    known, origins = merge(sources)
    if len(seen.outputs) > 1:
        return sources
    if known.boxes == "rt-detr":
        return [Source(origins["boxes"], Settings(boxes="ultralytics-rt-detr")), *sources]

    (output,) = seen.outputs.values()
    if known.boxes == "yolov8" and origins["boxes"] != OPTION and output.shape[-1:] == (6,):
        return [sources[0], Source(GRAPH, Settings(boxes="rows", max_overlap=1.0)), *sources[1:]]
    return sources


def _list_layout_outputs(name: str, seen: TrialRun) -> list[str]:
    """Names of the outputs that a layout reads."""
    layout = LAYOUTS[name]
    found = [
        next((each for each in choices if each in seen.outputs), "") for choices in layout.outputs
    ]
    if not all(found):
        raise InvalidModel(
            f"the layout {name} has {layout.shapes}, got {_format_shapes(seen)}; name these outputs"
            " in this order: --output A,B"
        )
    return found or list(seen.outputs)[: layout.num_unnamed]


def _find_layout_by_name(seen: TrialRun) -> str | None:
    """The layout whose names the outputs have."""
    if (
        seen.outputs.keys() == {"scores", "boxes"}
        and seen.last_operators.get("scores") == "Softmax"
    ):
        return "ssd"
    if seen.outputs.keys() >= {"detection_boxes", "detection_classes", "detection_scores"}:
        return "tensorflow"
    if seen.outputs.keys() == {"boxes", "labels", "scores"} and seen.outputs["boxes"].ndim == 2:
        return "torchvision"
    return None


def _find_layout_by_shape(seen: TrialRun, size: Size) -> str | None:
    """The only layout with the shape of the only output.

    [1, N, 5 + K] with a candidate for each cell may be decoded or not.
    """
    first, *others = seen.outputs.values()
    if others or first.ndim < 2:
        return None

    rows, columns = first.shape[-2:]
    cells = len(list_yolo_cells(size))
    # YOLOv8 has a column for each cell of its grids, and YOLOv5 three rows. Finished objects are
    # rows of 6 or 7 values.
    fitting = {
        "yolov8": columns == cells,
        "yolov5": rows == 3 * cells,
        "rows": columns == 6 and rows not in (cells, 3 * cells),
    }
    fitting["yolo-nas"] = first.ndim == 2 and columns == 7
    names = [name for name, fits in fitting.items() if fits]
    return names[0] if len(names) == 1 else None


# ----------------------------------------------------------------


def _make_reading(settings: Settings, outputs: Sequence[int]) -> Reading:
    if settings.prediction_type == BOXES:
        names = ["boxes", "min_confidence", "max_overlap"]
    else:
        names = ["scores"]

    try:
        return msgspec.convert(
            {"outputs": outputs} | {name: getattr(settings, name) for name in names}, Reading
        )
    except msgspec.ValidationError as exc:
        raise InvalidConfig(
            f"a setting of the outputs is invalid: {exc}; `drlctl models add --help` has the"
            " choices"
        ) from exc


def _find_index(name: str, seen: TrialRun) -> int:
    """The position of a named output. Raises InvalidInput for an output that does not exist."""
    if name not in seen.outputs:
        raise InvalidInput(describe_unknown_name("output", name, list(seen.outputs)))
    return list(seen.outputs).index(name)


def _format_shapes(seen: TrialRun) -> str:
    return ", ".join(
        f"{name} {tensor.dtype}{list(tensor.shape)}" for name, tensor in seen.outputs.items()
    )
