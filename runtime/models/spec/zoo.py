"""`ModelSpec`, the recipe from which a model is built, and the zoo.

The zoo has the specifications of the models that come with drlctl.

runtime/models/build.py builds a model's folder from a specification. runtime/models/added/ makes
those of a user's networks. To add a model to the zoo, add a `ModelSpec` to `ZOO`.

This module does not import torch, because nodes read specifications.
"""

from __future__ import annotations

import re
from typing import Any, Literal

import msgspec

from drlctl.runtime.artifacts.manifest import VariantInput
from drlctl.runtime.artifacts.reading import CLASS, Reading
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.text_input import TextInput
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.media.images import ImageSpec
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.spec.variant_names import DENSE, GRAPH_NAMES, SHARED_FORMS, parse_variant

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@+-]{0,63}")
"""Valid names of models, which are also names of files."""


def make_valid_name(name: str) -> str:
    """The text without the characters that a model's name cannot have."""
    return re.sub(r"[^A-Za-z0-9._@+-]+", "-", name).strip("-._@+")[:64] or "model"


class FitSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a network's training."""

    epochs: int
    """Number of epochs.

    With 0, the factory's network is used with its `weights`, without training.
    """
    batch_size: int = 32
    learning_rate: float = 4e-3
    """Peak of a one-cycle schedule. Source: Smith & Topin, arXiv:1708.07120."""
    new_layers_factor: float = 1.0
    """Factor on the learning rate of layers that are added to a pretrained network."""
    max_shift_pixels: int = 4
    """Augmentation: largest random shift of an image in each direction."""
    flip: bool = False
    """Augmentation: images are mirrored left to right at random.

    Useful for photographs, but not for digits or letters.
    """
    photographs: bool = False
    """Whether to use the augmentation for photographs, in place of shifts.

    It takes random parts of the images, resizes them, and changes their brightness and contrast.

    They are smaller than the whole images if the network allows that. This saves work, and the
    accuracy on whole images is as high.
    Source: Touvron et al., "Fixing the train-test resolution discrepancy", NeurIPS 2019.
    """
    label_smoothing: float = 0.0
    """Share of each label that is spread over all classes.

    Source: Szegedy et al., arXiv:1512.00567, section 7.
    """
    frozen_share: float = 0.0
    """Share of the network's FLOPs, counted from the input, whose layers are frozen."""
    seed: int = 0


class OtherModel(msgspec.Struct, frozen=True):
    """Another network, which serves as a variant."""

    graph: str
    """Imported ONNX file."""
    preprocessing: VariantInput
    reading: Reading
    classes: tuple[str, ...]


class ModelSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The specification of a model: network, data set, cuts and variants."""

    name: str
    factory: str | None = None
    """`package.module:factory`, a callable that returns a torch `nn.Module`."""
    weights: str | None = None
    """Imported file with parameters for the factory's network (safetensors).

    Its name is its SHA-256.
    """
    graph: str | None = None
    """Imported ONNX file, in place of a factory. Its name is its SHA-256."""
    arguments: dict[str, Any] = {}
    """Keyword arguments of the factory, as JSON values."""
    input: TensorSpec
    """Shape and dtype of the input, with a batch of one."""
    input_name: str | None = None
    """Name of the input.

    A factory's network gets it as this keyword argument. None: by position.
    """
    variants: tuple[str, ...]
    """Names such as `pruned+int8`.

    A variant's form, here `pruned`, is how its network is derived; DENSE is the network as it is.
    """
    other_models: dict[str, OtherModel] = {}
    """Further variants by name."""
    trial_variants: tuple[str, ...] = ()
    """The `variants` that drlctl has proposed, and keeps only if no two others can replace them."""
    student: OtherModel | None = None
    """A small network that becomes the variant STUDENT, with a head that is fitted to this one."""
    example: str | None = None
    """Imported file with inputs (npz), for a model without a data set. None: inputs are random."""
    further_inputs: dict[str, TensorSpec] = {}
    """Name -> shape and dtype, for networks with several inputs, such as a mask.

    The names are those of the ONNX graph's inputs, or of
    keyword arguments of `forward`.
    """
    own_inputs: tuple[TensorType, ...] = ()
    """The input types that a user's added network declares; else empty.

    `input` and `further_inputs` are those of a typical request.
    """
    own_outputs: tuple[TensorType, ...] = ()
    pooling: tuple[str, ...] = ()
    """How a sentence embedding follows from a factory's network (runtime/models/graph/pooling.py).

    An imported graph contains this.
    """
    has_exits: bool = False
    """Whether the outputs of a network that a user has added are exits, the shallowest first."""
    dataset: str | None = None
    """Name or path of the data set for training and accuracies, a folder or a file of arrays.

    None: the model is not trained, and inputs
    are random.
    """
    labels: Literal["data", "network"] = "data"
    """Where the labels come from.

    With "network", the data have no labels. The predictions of the untouched network are used
    instead, so accuracy is agreement with it.
    """
    prediction_type: str | None = msgspec.field(name="answer", default=None)
    """Kind of the network's prediction (runtime/inference/quality.py).

    None: classes, if it returns logits [1, C].
    """
    reading: Reading = Reading()
    """How the network's outputs are turned into a prediction."""
    classes: tuple[str, ...] = ()
    """Names of the network's outputs, among which the data set has its classes.

    Empty: they are the data set's classes.
    """
    images: ImageSpec | None = msgspec.field(name="pictures", default=None)
    """Preparation of images. None: they have the size of the input, and need no normalisation."""
    text: TextInput | None = None
    """The tokenizer of a network that takes plain text."""
    sampling_rate_hz: int = 0
    """The sampling rate, for a network whose input is audio samples.

    It is 0 if the data are not sounds.
    """
    standardises_sounds: bool = False
    metadata: dict[str, str] = {}
    origins: dict[str, str] = {}
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    """Signs that the model's settings are wrong.

    `Manifest` (runtime/artifacts/manifest.py) explains `standardises_sounds`, `metadata`, `origins`
    and `notes`.
    """
    fit: FitSpec = FitSpec(epochs=0)
    """Settings of the training.

    If the model has no data set, they are the defaults for training it on a user's data.
    """
    exit_weights: tuple[float, ...] = ()
    """Weight of each exit in the training loss. Empty: 1 each."""
    new_head: bool = False
    """Whether an untrained layer for the classes of the data replaces the network's last one."""
    fitted_classes: tuple[str, ...] = ()
    """The classes of the training job that produced `weights`.

    If set, only added exits and variants are trained here, not the network.
    `classes` still names the classes of the data set.
    """
    num_exits: int = 0
    """Number of early exits that are added to a network without any."""
    scale_pixels: bool = False
    """Whether the network needs floats in 0..1, so that uint8 images are scaled."""
    flops_shares: dict[str, float] = {}
    """Form -> share of the network's FLOPs that it keeps, if not the default."""
    cuts: tuple[str, ...] = ()
    """Submodules after which the network is cut. Empty: cuts are chosen automatically."""
    max_stages: int = 8
    """Largest number of stages with automatic cuts.

    A network with more exits has one stage for each exit.
    """
    data_sha256: str | None = None
    """Hash of the data set's files, if it is a path."""
    source_hash: str = ""
    """The content hash of the user's ONNX file (runtime/artifacts/source.py)."""

    @property
    def takes_files(self) -> bool:
        """Whether it has a preprocessing for images or sounds."""
        return self.images is not None or self.sampling_rate_hz > 0

    @property
    def inputs(self) -> dict[str, TensorSpec]:
        """All inputs by name."""
        return {self.input_name or "input": self.input, **self.further_inputs}

    @property
    def has_labels(self) -> bool:
        """Whether the data set has labels."""
        return self.dataset is not None and self.labels == "data"

    @property
    def is_trained_here(self) -> bool:
        """Whether building the model trains the network itself, or a form other than DENSE."""
        return self.has_labels and (
            self.fit.epochs > 0 or any(parse_variant(name).form != DENSE for name in self.variants)
        )

    @property
    def is_untouched(self) -> bool:
        """Whether nodes run a user's network as it is, with its own inputs."""
        return bool(self.own_inputs) and not self.is_trained_here

    @property
    def fits_heads(self) -> bool:
        """Whether it is a classifier with variants whose heads are fitted to its predictions."""
        has_resolutions = any(parse_variant(name).side for name in self.variants)
        is_classifier = self.is_untouched and self.prediction_type == CLASS
        return is_classifier and (has_resolutions or self.student is not None)

    @property
    def is_shipped(self) -> bool:
        """Whether both the network and its data come with drlctl."""
        return (
            self.factory is not None
            and self.factory.startswith("drlctl.")
            and not self.own_inputs
            and self.data_sha256 is None
        )

    def __post_init__(self) -> None:
        if NAME_PATTERN.fullmatch(self.name) is None:
            raise InvalidConfig(
                "a model's name must have 1 to 64 letters, digits and . _ @ + -, and begin with a"
                f" letter or digit; got {self.name!r}"
            )
        if (self.factory is None) == (self.graph is None) or (self.weights and self.graph):
            raise InvalidConfig(
                f"{self.name}: a model needs a factory, with or without weights, or else an ONNX"
                " graph"
            )

        forms = [parse_variant(variant).form for variant in self.variants]
        self._check_variants()
        self._check_training(forms)
        self._check_flops_shares()

    def _check_variants(self) -> None:
        """Raise InvalidConfig unless the variants are distinct, and each has what it needs."""
        if not self.variants or len(set(self.variants)) != len(self.variants):
            names = ", ".join(self.variants) or "none"
            raise InvalidConfig(
                f"{self.name}: variants must have at least one name and none twice, got {names}"
            )

        for index, parts in enumerate(map(parse_variant, self.variants)):
            if parts.side and not {"fp32", parts.graph} <= set(self.variants[:index]):
                raise InvalidConfig(
                    f"{self.name}: {self.variants[index]} is made from {parts.graph}; list that and"
                    " fp32 before it"
                )

        for option, given in (("--variant", self.other_models), ("--student", self.student)):
            if given and not (self.dataset and "fp32" in self.variants):
                raise InvalidConfig(
                    f"{option} needs the variant fp32, and examples to compare them on; give"
                    " --samples or --data"
                )

    def _check_training(self, forms: list[str]) -> None:
        """Raise InvalidConfig if the network, or a variant of these forms, cannot be trained."""
        is_untrainable = not self.dataset or self.graph or self.labels == "network"
        if set(forms) != {DENSE} and is_untrainable:
            raise InvalidConfig(
                f"{self.name}: variants that are trained need a factory and labelled data, got"
                f" {', '.join(self.variants)}; without them there are {', '.join(GRAPH_NAMES)}"
            )
        if self.dataset and self.fit.epochs and not (self.has_labels and self.factory):
            raise InvalidConfig(
                f"{self.name}: only the network of a factory can be trained, on labelled data; use"
                " 0 epochs"
            )
        if self.dataset and not self.fit.epochs and "slim" in forms:
            raise InvalidConfig(
                f"{self.name}: a slim variant is trained from scratch, so it needs epochs; use"
                " pruned instead"
            )
        if self.further_inputs and self.is_trained_here:
            raise InvalidConfig(
                f"{self.name}: only a network with one input can be trained here, got"
                f" {', '.join(self.inputs)}"
            )
        if len(self.own_outputs) > 1 and self.is_trained_here:
            raise InvalidConfig(
                f"{self.name}: only a network with one output, or with --exits, can be trained here"
            )

    def _check_flops_shares(self) -> None:
        for form, share in self.flops_shares.items():
            if form not in SHARED_FORMS or not 0 < share < 1:
                raise InvalidConfig(
                    f"{self.name}: flops_shares must have {' or '.join(SHARED_FORMS)} and a share"
                    f" between 0 and 1, got {form!r} and {share}"
                )


SMALL_BATCH = 32
"""Largest batch for a small data set, and for a network that is trained already."""
IMAGES = FitSpec(epochs=10, batch_size=128, learning_rate=8e-3, max_shift_pixels=1)
"""Training settings for small images and data sets of about ten thousand of them."""
TRANSFER = FitSpec(
    epochs=8,
    learning_rate=2e-3,
    new_layers_factor=5.0,
    flip=True,
    photographs=True,
    label_smoothing=0.1,
    frozen_share=0.5,
)
"""Training settings for a pretrained network and photographs."""


def _specify_untrained(
    name: str, factory: str, shape: tuple[int, ...], **arguments: Any
) -> ModelSpec:
    return ModelSpec(
        name=name,
        factory=f"drlctl.runtime.models.networks.{factory}",
        arguments=arguments,
        variants=("fp32",),
        input=TensorSpec(shape=shape, dtype="float32"),
        fit=IMAGES,
    )


ZOO_VERSION = 2
"""Raise it if a change to networks, data, training or building changes a model of the zoo.

Hosts then build these models again.
"""


def _specify_compact(name: str, factory: str, epochs: int = 0) -> ModelSpec:
    """A small network for digits, from which training jobs start."""
    return ModelSpec(
        name=name,
        factory=f"drlctl.runtime.models.networks.compact:{factory}",
        input=TensorSpec(shape=(1, 1, 64, 64), dtype="uint8"),
        variants=("fp32",),
        dataset="digits",
        fit=FitSpec(epochs=epochs),
    )


ZOO: dict[str, ModelSpec] = {
    "digits-cnn": ModelSpec(
        name="digits-cnn",
        factory="drlctl.runtime.models.networks.digits:digits_cnn",
        input=TensorSpec(shape=(1, 1, 64, 64), dtype="uint8"),
        variants=("fp32", "int8"),
        dataset="digits",
        fit=FitSpec(epochs=7, seed=1),
        exit_weights=(0.3, 1.0, 1.0),
        cuts=tuple(f"network.stages.{number}" for number in range(7)),
    ),
    "digits-compact": _specify_compact("digits-compact", "compact_cnn"),
    "digits-mlp": _specify_compact("digits-mlp", "compact_mlp"),
    "digits-pretrained": _specify_compact("digits-pretrained", "compact_cnn", epochs=2),
    "efficientnet-lite0": _specify_untrained(
        "efficientnet-lite0", "efficientnet:efficientnet_lite", (1, 3, 224, 224)
    ),
    "efficientnet-lite1": _specify_untrained(
        "efficientnet-lite1", "efficientnet:efficientnet_lite", (1, 3, 240, 240), depth=1.1
    ),
    "efficientnet-lite2": _specify_untrained(
        "efficientnet-lite2",
        "efficientnet:efficientnet_lite",
        (1, 3, 260, 260),
        width=1.1,
        depth=1.2,
    ),
    "generator": _specify_untrained("generator", "generator:generator", (1, 100)),
    "lstm": _specify_untrained("lstm", "lstm:lstm", (1, 1, 32, 32)),
    "mobilenet-v2": _specify_untrained(
        "mobilenet-v2", "efficientnet:mobilenet_v2", (1, 3, 224, 224)
    ),
    "resnet": _specify_untrained("resnet", "resnet:resnet", (1, 3, 32, 32)),
}
