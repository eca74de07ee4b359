"""The network, the data set and the knowledge transfer of a training job."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from drlctl.runtime.config import NameOrPath, check_ranges
from drlctl.runtime.messages.common import AtLeastOne, Count, Positive, TensorSpec, Version


class NetworkSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The network that a job trains."""

    factory: str = "drlctl.runtime.models.networks.compact:compact_cnn"
    """Callable `package.module:factory` that returns a torch `nn.Module`. A node builds only networks that its operator allows."""
    arguments: dict[str, Any] = {}
    """Keyword arguments of the factory."""


class ModelFacts(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What nodes need to train a model that only the trainer's host has.  runtime/training/model.py fills it in."""

    version: Version
    input: TensorSpec
    """Of one example, with a batch of one. Pictures are uint8 [1, C, H, W]."""
    input_name: str = ""
    """The keyword by which the network takes it. Empty: by position."""
    pictures: dict[str, Any] | None = None
    """The fields of a PictureSpec, for a model of pictures."""
    scales_pixels: bool = False
    """Whether the network takes pictures as floats, normalised as `pictures` says."""
    is_channels_last: bool = False
    sampling_rate_hz: Count = 0
    """Of sounds, for a model whose input is their samples."""
    standardises_sounds: bool = False
    outputs: tuple[Count, ...] = (0,)
    """The places of the exits among the tensors that the network returns."""
    has_softmax: bool = False
    """Whether the exits return probabilities."""
    heads: tuple[str, ...] = ()
    """Names of the layers that compute one value for each class."""
    layout: str = ""
    """Digest of the names and shapes of the weights."""
    num_trained: Count = 0
    """Values with gradients."""
    num_parameters: Count = 0
    """These and the running statistics, which every round sends (runtime/training/common/flat.py)."""
    num_frozen: Count = 0
    """The other values, which a client gets once."""
    probe: tuple[float, ...] = ()
    """What the network answers with made-up weights, by which a node checks its code (runtime/training/common/probe.py). Empty: unknown."""
    new_classes: list[Count] = []
    """Numbers of the job's classes that the model lacks."""


class DataSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The examples of a job, and their partition among the clients."""

    source: NameOrPath = "digits"
    """Data set: `digits`, a path as `drlctl models build --data` takes it, or `sensors:PATH` for the phone-sensor archive.

    A node looks the name up among the data sets that its operator has named (runtime/training/access.py)."""
    partition: Literal["iid", "dirichlet", "subject", "own"] = "dirichlet"
    """Division among clients: at random, skewed by label (Dirichlet), or by the person who recorded the examples. `own`: nothing is
    divided, because each client has other data under the name `source`. `drlctl fit` sets that for running nodes."""
    held_back: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.2
    """With `fit.model`: share of the examples on which accuracy is measured, unless the data have a part for validation or tests."""
    alpha: Positive = 0.5
    """Concentration of the Dirichlet distribution. The smaller it is, the more the clients' labels differ."""
    num_clients: AtLeastOne = 8
    """Clients of the job. Each is a device."""
    seed: int = 0
    """Seed of the division."""
    classes: tuple[str, ...] = ()
    """Classes to use, numbered anew in this order. Default: all; with `fit.model`, those of the model."""
    subjects: tuple[int, ...] = ()
    """Phone-sensor archive only: numbers of the people whose examples are used. Default: all."""
    root_fraction: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    """Share of the training examples that the server keeps. The clients divide the others."""
    examples_per_client: Count = 0
    """Most examples of a client, drawn at random from its own. 0: no limit."""
    private: bool = False
    """Whether examples must stay with their owners. Then `centralised` jobs and copies for slow clients (`stragglers`) are refused."""

    def __post_init__(self) -> None:
        check_ranges(self)
        if len(set(self.classes)) != len(self.classes) or len(set(self.subjects)) != len(self.subjects):
            raise ValueError(f"expected each class and each subject once, got {self.classes} and {self.subjects}")
        if self.is_own and (self.root_fraction or self.examples_per_client or self.subjects):
            raise ValueError("each client uses all of its own data: leave out root_fraction, examples_per_client and subjects")

    @property
    def is_own(self) -> bool:
        """Whether each client has data of its own, and the server has none."""
        return self.partition == "own"


# ----------------------------------------------------------------
# Knowledge transfer from a base network: the job reuses its lower layers, and may distil its answers.
#
# The server loads the base or trains it before the first round. Clients get their part of it once, with their first Round.

MAX_DIGEST_CHARS = 64
"""Length of a SHA-256 in hexadecimal digits."""


class DistilSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Knowledge distillation. Each client holds the whole base, so that its examples need not leave it.

    Source: Hinton, Vinyals, Dean, arXiv:1503.02531, section 2.
    """

    share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.5
    """Weight of the imitation in the loss. The labels have the rest."""
    temperature: Positive = 2.0
    """Temperature by which the logits of both networks are divided."""

    def __post_init__(self) -> None:
        check_ranges(self)


class TransferSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base network and the layers that a job reuses (runtime/training/transfer/layers.py defines layers)."""

    frozen: Count = 2
    """Lowest layers that are taken from the base network and not trained."""
    tuned: Count = 0
    """Layers above those that start with the weights of the base network and are trained."""
    distil: DistilSpec | None = None
    """Knowledge distillation: clients also learn from the answers of the base network. Default: none."""
    checkpoint: NameOrPath = ""
    """Weights of the base network: folder of an earlier run or job, or a safetensors file. Default: the server trains it.

    A node looks the name up among the paths that its operator has named, then below its state folder (runtime/training/access.py)."""
    network: NetworkSpec | None = None
    """Base network. Default: the network of the job."""
    data: DataSpec | None = None
    """Data on which the server trains the base network. Default: its own part of the job's data (`data.root_fraction`)."""
    num_steps: AtLeastOne = 300
    """Minibatches on which the server trains the base network."""

    @property
    def clients_need_base(self) -> bool:
        """Whether clients need weights of the base in addition to those that they train."""
        return self.frozen > 0 or self.distil is not None

    def __post_init__(self) -> None:
        check_ranges(self)
        if not self.frozen and not self.tuned and self.distil is None:
            raise ValueError("this transfer reuses nothing: set frozen or tuned to a number of layers, or set distil")
        if self.checkpoint and self.data is not None:
            raise ValueError(f"a base is loaded or trained: give the checkpoint {self.checkpoint!r} or data, not both")
