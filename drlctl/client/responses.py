"""The response to a request, read from the model's outputs, and the errors of failed requests."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import ArrayLike

from drlctl.client.request_inputs import RequestInput
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS_MAP, LABELS, MIN_LABEL_PROBABILITY
from drlctl.runtime.artifacts.tensor_types import TEXT, to_texts
from drlctl.runtime.core.placement import describe_placement
from drlctl.runtime.errors import DrlctlError, InvalidInput, MalformedMessage, PeerLost
from drlctl.runtime.inference.boxes import find_objects
from drlctl.runtime.inference.class_maps import read_class_map
from drlctl.runtime.inference.own_inputs import is_channels_last
from drlctl.runtime.inference.predictions import list_best_classes, read_class_probabilities
from drlctl.runtime.media.images import Frame
from drlctl.runtime.messages import ANSWERED, Decision, Outcome, Status
from drlctl.runtime.messages.common import OmittedOutputs, WantsObjects

NUM_CLASSES = 5
"""Number of classes in a response."""


class ClassScore(msgspec.Struct, frozen=True):
    """A class or label, and its probability."""

    name: str
    probability: float


class FoundObject(msgspec.Struct, frozen=True):
    """An object that a detector has found."""

    name: str
    """Name of its class; its number if the model has no names."""
    number: int
    """Index of its class among the network's outputs."""
    probability: float
    corners: tuple[float, ...]
    """x1, y1, x2, y2 in pixels of the image that was sent.

    They count from the top left corner of the upright image.
    """


class ImagePlacement(msgspec.Struct, frozen=True):
    """Where the upright image lies in the model's input, after its letterbox, crop or stretch.

    The image's point x, y is at `x * scale_x + offset_x`, `y * scale_y + offset_y`, in pixels.
    """

    scale_x: float
    scale_y: float
    offset_x: float
    """The padding on the left. It is negative for a crop."""
    offset_y: float

    def to_image(self, points: ArrayLike) -> np.ndarray:
        """Convert points [..., 2] from x, y in the model's input to pixels of the image."""
        moved = np.asarray(points, np.float64) - (self.offset_x, self.offset_y)
        return moved / (self.scale_x, self.scale_y)


class InferenceResponse(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """The response to one request. It compares by identity, so compare its fields instead.

    Example:
        >>> with drlctl.Client() as client:
        ...     response = client.infer("seven.png", exact=True)
        >>> response.prediction, response.model, response.exact
        ('7', 'digits-cnn', True)
        >>> response.classes[0].name, len(response.classes)
        ('7', 5)
    """

    prediction: str | None
    """Name of the predicted class. None unless the model is a classifier."""
    confidence: float | None
    """Probability of the most likely class."""
    classes: tuple[ClassScore, ...]
    """The top 5 classes. For a multi-label model, all that are more likely than not."""
    objects: tuple[FoundObject, ...]
    """The detected objects, by descending confidence."""
    tensors: dict[str, np.ndarray]
    """The model's outputs by name.

    For an image sent to a detector or a segmenter, they are included only with the option
    `tensors`. Without it a segmenter gives `class_map`, the class of each pixel, [1, H, W].
    """
    placement: ImagePlacement | None = None
    """The scale and offset of the image in the model's input; None if no image was sent.

    Coordinates in `tensors`, such as keypoints, refer to that input. `placement.to_image(points)`
    converts them. With a `class_map`, it refers to that map, which may be smaller than the input.
    """
    notes: tuple[str, ...]
    """The parts of the input that the model did not get, such as the sides of a cropped image."""
    model: str
    """Name of the requested model."""
    exact: bool
    """Whether the full model computed the response from this input, without any lossy technique."""
    produced_by: str
    """`full model`, or the lossy techniques that produced the response.

    Examples are `int8-160, webp30`, `exit 0` and `cache-similar`. Empty if there is no response.
    """
    version: str
    """The version of `model`, which is the same on all nodes that ran the request."""
    computed_on: str
    """The tiers that ran the request, such as `edge` or `device+cloud`.

    It is `neighbour` for another device, whose name is `outcome.route`. Empty for a cached response
    or a failed request.
    """
    emulated: bool
    """Whether the device's times are emulated."""
    outcome: Outcome
    """Status, decision, latency, energy and bytes of the request.

    The status is `late` if the response has missed the site's SLO.
    """
    items: tuple[InferenceResponse, ...] = ()
    """For a list of texts, the response to each, as if it had been sent alone.

    `tensors` then has a row for each text, with zeros where a text has fewer tokens than others.
    """

    def __repr__(self) -> str:
        found = self.classes or self.objects
        if found:
            content = ", ".join(f"{one.name} {one.probability:.0%}" for one in found[:NUM_CLASSES])
        else:
            content = str({name: tensor.shape for name, tensor in self.tensors.items()})
        return (
            f"<InferenceResponse {content}; {self.outcome.status} after"
            f" {self.outcome.latency_s * 1e3:.1f} ms, exact={self.exact}>"
        )


class RequestFailed(DrlctlError):
    """The request failed.

    The error is also an InvalidInput if the device rejected the input, and a PeerLost if a node was
    lost.

    Args:
        response: Becomes the attribute `response`. Its `outcome` has the status, the decision and
            the timings.

    Example:
        >>> with drlctl.Client() as client:
        ...     try:
        ...         client.infer("seven.png", deadline_s=1e-6)
        ...     except drlctl.RequestFailed as error:
        ...         print(error.response.outcome.status)
        deadline
    """

    def __init__(self, response: InferenceResponse) -> None:
        super().__init__(response)
        self.response = response

    def __str__(self) -> str:
        return f"{self.response.outcome.status}: {self.response.outcome.message}"


class DeadlineMissed(RequestFailed, TimeoutError):
    """The request missed the caller's deadline or the site's timeout.

    A request that was dropped because it would have missed them raises this error too.

    Example:
        >>> with drlctl.Client() as client:
        ...     try:
        ...         client.infer("seven.png", deadline_s=1e-6)
        ...     except drlctl.DeadlineMissed:
        ...         print("too late")
        too late
    """


class Overloaded(RequestFailed):
    """A node was at capacity, or its queue was too long for the deadline.

    Reduce the load, or retry later.

    Example:
        >>> import time
        >>> with drlctl.Client() as client:
        ...     try:
        ...         response = client.infer("seven.png")
        ...     except drlctl.Overloaded:
        ...         time.sleep(1)
        ...         response = client.infer("seven.png")
    """


class InputRefused(RequestFailed, InvalidInput):
    """A node could not use the input, such as a damaged image.

    If it made the outputs NaN or infinite, `response.tensors` has them.
    """


class NodeLost(RequestFailed, PeerLost):
    """The request needed a node that was lost or is stopping."""


_ERRORS: dict[Status, type[RequestFailed]] = {
    "deadline": DeadlineMissed,
    "overload": Overloaded,
    "bad_input": InputRefused,
    "peer_lost": NodeLost,
    "internal": RequestFailed,
}


def read_response(
    outcome: Outcome,
    outputs: Sequence[np.ndarray],
    manifest: Manifest,
    sent: RequestInput,
    *,
    emulated: bool,
    has_objects: WantsObjects = False,
    has_map: bool = False,
    omitted: OmittedOutputs = (),
    with_findings: bool = True,
) -> InferenceResponse:
    """Make the response from a device's reply.

    Args:
        outcome: How the request has ended.
        outputs: The tensors in the reply.
        manifest: The version of the model for which the request was prepared.
        sent: The request's input.
        emulated: Whether the device's times are emulated.
        has_objects: Whether the reply has a detector's objects in place of its outputs. With
            "all", their boxes are not clipped to the image.
        has_map: Whether the request has asked for a segmenter's class map.
        omitted: The indices of the outputs that the request has not asked for.
        with_findings: Whether to list the classes and objects, which takes time.

    Raises:
        RequestFailed: The request has failed.
        MalformedMessage: The reply does not fit the model.
    """
    is_answered = outcome.status in ANSWERED
    has_outputs = is_answered and bool(outputs)
    has_findings = has_outputs and with_findings
    has_boxes = has_findings and bool(manifest.reading.boxes)
    try:
        tensors = {} if has_objects else _name_outputs(outputs, manifest, omitted)
        placement = sent.image_size and _place_image(manifest.frame, *sent.image_size)
        if has_map and has_outputs:
            tensors, placement = _read_map(outputs, manifest, placement)

        computed_on = ""
        if outcome.reused == "no":
            computed_on = _describe_tiers(
                outcome.decision,
                outcome.exit,
                manifest.exit_ends,
                is_on_neighbour=outcome.is_on_neighbour,
            )

        response = InferenceResponse(
            prediction=None if outcome.prediction is None else manifest.classes[outcome.prediction],
            confidence=outcome.confidence,
            classes=_list_most_likely(outputs, manifest, outcome) if has_findings else (),
            objects=_read_objects(outputs, manifest, sent, has_objects) if has_boxes else (),
            tensors=tensors,
            placement=placement,
            notes=sent.notes,
            model=manifest.model,
            exact=is_answered and not outcome.losses,
            produced_by=_describe_techniques(outcome) if is_answered else "",
            version=manifest.version,
            computed_on=computed_on,
            emulated=emulated,
            outcome=outcome,
        )
    except (LookupError, ValueError) as exc:
        raise MalformedMessage(
            f"the device's response does not fit the outputs of {manifest.model}: {exc}"
        ) from exc

    if not is_answered:
        raise _ERRORS[outcome.status](response)
    return response


@lru_cache(maxsize=64)
def _place_image(frame: Frame, width: int, height: int) -> ImagePlacement:
    placed = frame.place(width, height)
    return ImagePlacement(placed.width / width, placed.height / height, placed.left, placed.top)


def _describe_techniques(outcome: Outcome) -> str:
    """The lossy techniques that produced a response, or "full model" if there were none."""
    return outcome.losses or "full model"


@lru_cache(maxsize=256)
def _describe_tiers(
    decision: Decision | None,
    exit: int | None,
    exit_ends: tuple[int, ...],
    *,
    is_on_neighbour: bool,
) -> str:
    """The tiers that computed the response, as text. The tiers after an early exit are left out."""
    if decision is None or exit is None:
        return ""

    end = exit_ends[exit]
    device_end, edge_end = decision.cuts
    carried_out = replace(decision, cuts=(min(device_end, end), min(edge_end, end)), exit=exit)
    return describe_placement(carried_out, exit_ends, is_on_neighbour=is_on_neighbour)


def _list_most_likely(
    outputs: Sequence[np.ndarray], manifest: Manifest, outcome: Outcome
) -> tuple[ClassScore, ...]:
    """The classes or labels of a response, the most likely first."""
    if outcome.confidence is not None:
        found = list_best_classes(manifest, outputs, outcome.confidence, NUM_CLASSES)
        return tuple([ClassScore(manifest.classes[index], share) for index, share in found])

    probabilities = read_class_probabilities(manifest, outputs)
    if probabilities is None or manifest.prediction_type != LABELS:
        return ()

    count = int(np.count_nonzero(probabilities >= MIN_LABEL_PROBABILITY))
    best = (-probabilities).argsort(kind="stable")[:count]
    names = map(manifest.classes.__getitem__, best.tolist())
    return tuple(map(ClassScore, names, probabilities[best].tolist(), strict=False))


def _read_objects(
    outputs: Sequence[np.ndarray], manifest: Manifest, sent: RequestInput, has_objects: WantsObjects
) -> tuple[FoundObject, ...]:
    """The objects that a detector has found in an image.

    The result is empty for a batch of several images, whose response has only the tensors.
    """
    image = sent.tensors[0]
    if sent.image_size is None and len(image) != 1:
        return ()

    # A row of `found` is x1, y1, x2, y2, class, probability. An image's corners are mapped back to
    # its size before the resizing.
    if sent.image_size is not None:
        frame = manifest.frame
        if has_objects:
            found = outputs[0].copy()
        else:
            found = find_objects(outputs, manifest.reading, (frame.height, frame.width))
        found[:, :4] = frame.to_image(found[:, :4], *sent.image_size, clip=has_objects != "all")
    else:
        # The caller gave the model's own tensor: [1, H, W, C] if it is turned, else [1, C, H, W].
        is_turned = image.shape != manifest.input.shape and is_channels_last(manifest.own_inputs[0])
        height, width = image.shape[1:3] if is_turned else image.shape[2:]
        found = find_objects(outputs, manifest.reading, (height, width))

    names = dict(enumerate(manifest.classes))
    return tuple(
        FoundObject(names.get(int(number), str(int(number))), int(number), probability, tuple(box))
        for *box, number, probability in found.tolist()
    )


def _read_map(
    outputs: Sequence[np.ndarray], manifest: Manifest, placed: ImagePlacement | None
) -> tuple[dict[str, np.ndarray], ImagePlacement | None]:
    """The class map by its name, and the place in it of an image that has this place in the input.

    Raises ValueError if an older node has sent logits with NaN.
    """
    class_map = read_class_map(manifest, outputs)
    if class_map is None:
        raise ValueError("its logits have NaN")

    frame = manifest.frame
    if placed is not None and class_map.shape[1:] != (frame.height, frame.width):
        across, down = class_map.shape[2] / frame.width, class_map.shape[1] / frame.height
        placed = ImagePlacement(
            placed.scale_x * across,
            placed.scale_y * down,
            placed.offset_x * across,
            placed.offset_y * down,
        )
    return {CLASS_MAP: class_map}, placed


def _name_outputs(
    outputs: Sequence[np.ndarray], manifest: Manifest, omitted: OmittedOutputs
) -> dict[str, np.ndarray]:
    """The outputs by name, without the omitted ones. Outputs of text are decoded."""
    pairs = zip(manifest.output_names, outputs, strict=False)
    named = dict(pair for index, pair in enumerate(pairs) if index not in omitted)

    for own in manifest.own_outputs:
        if own.dtype == TEXT and own.name in named:
            named[own.name] = to_texts(named[own.name])
    return named
