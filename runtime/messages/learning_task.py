"""The network and the data set of a training job."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from drlctl.runtime.config.parsing import Config, NameOrPath
from drlctl.runtime.messages.common import AtLeastOne, Count, Positive, TensorSpec, Version

TensorRole = Literal["averaged", "constant", "own"]
"""How a saved tensor without a gradient reaches the nodes.

`averaged`: in each round, with the weights. `constant`: once, with the frozen values. `own`: not at
all, because each node's factory makes it.
"""


class NetworkSpec(Config, kw_only=True):
    """The network that a job trains."""

    factory: str = "drlctl.runtime.models.networks.compact:compact_cnn"
    """Callable `package.module:factory` that returns a torch `nn.Module`.

    A node builds only networks that its operator allows.
    """
    arguments: dict[str, Any] = {}
    """Keyword arguments of the factory."""


class ModelFacts(Config, kw_only=True, omit_defaults=True):
    """What nodes need to know to train a model that only the trainer's host has.

    runtime/training/model.py fills it in. A node refuses a job with a field that it does not know,
    and a field with its default is not sent. So an older node takes part in exactly those jobs
    that it would train as a newer one does.
    """

    version: Version
    input: TensorSpec
    """Shape and dtype of one example, with a batch of one. Images are uint8 [1, C, H, W]."""
    input_name: str = ""
    """The keyword by which the network takes it. Empty: by position."""
    images: dict[str, Any] | None = msgspec.field(name="pictures", default=None)
    """The fields of a ImageSpec, for a model of images."""
    scales_pixels: bool = False
    """Whether the network takes images as floats, normalised as `images` says."""
    is_channels_last: bool = False
    sampling_rate_hz: Count = 0
    """The sampling rate, for a model whose input is audio samples."""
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
    """Number of values that have gradients."""
    num_parameters: Count = 0
    """The number of trained values and running statistics, which every round sends.

    See runtime/training/common/flat.py.
    """
    num_frozen: Count = 0
    """Number of frozen values, which a client gets only once."""
    probe: tuple[float, ...] = ()
    """The network's output with made-up weights, by which a node checks its code.

    It is empty if unknown. See runtime/training/common/probe.py.
    """
    new_classes: list[Count] = []
    """Numbers of the job's classes that the model lacks."""
    training_outputs: tuple[tuple[Count, bool], ...] = ()
    """The outputs in training mode that the loss is computed from.

    Each has its place, and whether it has probabilities. Empty: `outputs` and `has_softmax` apply.
    """
    lowest_layers: tuple[str, ...] = ()
    """The layers that `frozen_layers` freezes. Empty: those that the network declares first."""
    tensor_roles: tuple[tuple[Count, TensorRole], ...] = ()
    """The tensors that are exceptions to the layout of runtime/training/common/flat.py.

    Each is given by its place in `list_entries` there.
    """


class DataSpec(Config, kw_only=True):
    """The examples of a job, and their partition among the clients."""

    source: NameOrPath = "digits"
    """Data set: `digits`, a folder with a subfolder for each class, or a .npz file.

    On a site, the devices' name for their data.

    A node looks the name up among the data sets that its operator has named
    (runtime/training/access.py).
    """
    partition: Literal["iid", "dirichlet", "own"] = "dirichlet"
    """How the data are partitioned among the clients: IID, or skewed by label (Dirichlet).

    With `own`, nothing is divided, because each client has different data under the name `source`.
    `drlctl fit` sets that on a site.
    """
    held_back: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.2
    """The share of the examples that is held out to measure accuracy.

    It does not apply if the data have a validation or test split.
    """
    alpha: Positive = 0.5
    """Concentration of the Dirichlet distribution.

    The smaller it is, the more the clients' labels differ.
    """
    num_clients: AtLeastOne = 8
    """Clients of the job. Each is a device."""
    seed: int = 0
    """Seed of the partition."""
    classes: tuple[str, ...] = ()
    """Classes of the job, numbered in this order. Default: those of the model."""
    examples_per_client: Count = 0
    """Maximum examples per client, drawn at random from its own. 0: no limit."""
    private: bool = False
    """Whether examples must stay with their owners.

    Then `centralised` jobs and copies for slow clients (`stragglers`) are rejected.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(set(self.classes)) != len(self.classes):
            raise ValueError(f"expected each class once, got {self.classes}")
        if self.is_own and self.examples_per_client:
            raise ValueError("each client uses all of its own data: leave out examples_per_client")

    @property
    def is_own(self) -> bool:
        """Whether each client has data of its own, and the server has none."""
        return self.partition == "own"
