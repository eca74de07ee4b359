"""The configuration of a training job, and the checks that its settings fit together.

Start reading at `FitJob`, at the end. Its constructor calls `check_combination`, so a job with
contradictory settings cannot be made.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages.common import (
    MAX_NAME_CHARS,
    AtLeastOne,
    Count,
    Name,
    NotNegative,
    Positive,
)
from drlctl.runtime.messages.computation_aware import (
    SUMMED,
    AirSpec,
    StragglerSpec,
    check_air,
    check_stragglers,
)
from drlctl.runtime.messages.learning_task import DataSpec, ModelFacts, NetworkSpec


def check_combination(job: FitJob) -> None:
    """Raise ValueError for settings that contradict each other."""
    if job.root == "edge" and job.architecture in {"hierarchical", "split"}:
        raise ValueError(
            f"{job.architecture!r} needs edges between the clients and the server: set root to"
            " 'cloud'"
        )
    if job.has_strategy and (
        job.architecture != "federated" or job.stragglers or job.tau.rule == "adaptive"
    ):
        raise ValueError(
            "a custom strategy runs the rounds itself: use the `federated` architecture, without"
            " stragglers and adaptive tau"
        )

    _check_model(job)
    if job.data.is_own:
        _check_own_data(job)

    _check_local_steps(job)
    if job.architecture not in AVERAGED:
        _check_without_updates(job)

    _check_hierarchical(job)
    _check_momentum(job)
    if job.privacy is not None:
        _check_private(job, job.privacy)
    if job.secure_aggregation:
        _check_secure(job)
    if job.architecture == "centralised" and job.data.private:
        raise ValueError(
            "`centralised` copies the examples to the server, and these data are private: use"
            " `federated`"
        )
    if job.stragglers is not None:
        check_stragglers(job, job.stragglers)
    if job.air is not None:
        check_air(job)


AVERAGED = ("federated", "hierarchical")
"""Architectures in which a server aggregates the clients' updates."""
NO_OWN_DATA: dict[str, str] = {
    "centralised": "it copies the examples to the server",
    "split": "it sends activations of every example, from which the edge can rebuild it",
    "gossip": "its observer measures accuracy on a test set of its own",
    "local": "its observer measures accuracy on a test set of its own",
}
"""Architecture -> why it does not train on data that stay with their clients."""


def _check_model(job: FitJob) -> None:
    """Refuse settings that do not fit the model or its frozen layers.

    The weights of frozen layers reach the clients through the server.
    """
    if job.head_only and job.frozen_layers:
        raise ValueError("head_only freezes all other layers: give --head or --freeze, not both")
    if job.architecture == "split" and job.facts is not None and job.facts.has_softmax:
        raise ValueError(
            f"`split` needs a network that returns logits, and {job.model!r} returns probabilities:"
            " use `federated`"
        )
    if job.architecture == "split" and job.facts is not None and job.facts.training_outputs:
        raise ValueError(
            f"`split` needs a network that returns logits, and {job.model!r} returns other outputs"
            " in training mode: use `federated`"
        )
    if (job.freezes_layers or job.clients_need_base) and job.architecture not in AVERAGED:
        raise ValueError(
            f"{job.architecture!r} has no frozen layers because {NO_TRANSFER[job.architecture]}:"
            " train the whole network, or use `federated` or `hierarchical`"
        )


def _check_own_data(job: FitJob) -> None:
    if job.architecture in NO_OWN_DATA:
        raise ValueError(
            f"{job.architecture!r} cannot train on the clients' own data because"
            f" {NO_OWN_DATA[job.architecture]}: use `federated` or `hierarchical`, or try it on"
            " this host with --clients N --data FOLDER"
        )


def _check_local_steps(job: FitJob) -> None:
    if job.local.epochs and (job.architecture not in AVERAGED or job.tau.rule == "adaptive"):
        raise ValueError(
            "local.epochs needs the `federated` or `hierarchical` architecture, and no adaptive"
            f" tau; got {job.architecture!r} and {job.tau.rule!r}"
        )
    if job.has_flexible_epochs and job.architecture != "federated":
        raise ValueError(
            "a policy can change local.epochs only in the `federated` architecture, got"
            f" {job.architecture!r}; give tau.rule 'fixed'"
        )
    if job.local.optimiser != "sgd" and (job.tau.rule == "adaptive" or job.local.momentum):
        raise ValueError(
            "adaptive tau and local.momentum belong to the optimiser 'sgd', got"
            f" {job.local.optimiser!r}"
        )


def _check_without_updates(job: FitJob) -> None:
    """Refuse settings about client updates in architectures that aggregate none."""
    if job.compressor != "identity" or job.privacy is not None or job.tau.rule == "adaptive":
        raise ValueError(
            f"{job.architecture!r} aggregates no client updates: it needs compressor 'identity', no"
            f" privacy and a fixed or decided tau; got {job.compressor!r}, {job.privacy} and"
            f" {job.tau.rule!r}"
        )
    if job.local.step_s and job.architecture not in AVERAGED:
        raise ValueError(
            "local.step_s needs the `federated` or `hierarchical` architecture, got"
            f" {job.architecture!r}"
        )
    if job.architecture == "split" and (
        job.cut < 1 or job.local.proximal or job.local.max_gradient_norm
    ):
        raise ValueError(
            "`split` needs cut >= 1, proximal 0 and max_gradient_norm 0, because neither side has"
            f" the whole gradient; got {job.cut}, {job.local.proximal} and"
            f" {job.local.max_gradient_norm}"
        )


def _check_hierarchical(job: FitJob) -> None:
    """Privacy and adaptive tau need each client's update at the server."""
    if job.architecture == "hierarchical" and (
        job.privacy is not None or job.tau.rule == "adaptive"
    ):
        raise ValueError(
            "`hierarchical` has no privacy accounting and no adaptive tau, because the server sees"
            " no single client: use `federated`"
        )


def _check_momentum(job: FitJob) -> None:
    """Momentum is applied in one place only: by the compressor or in the local steps."""
    if job.compressor.split("+")[0] != MOMENTUM_COMPRESSOR:
        return
    if job.architecture == "hierarchical":
        raise ValueError(
            f"{job.compressor!r} has momentum, and under `hierarchical` devices and edges would"
            " both apply it: use `federated`, or a compressor with error feedback such as"
            " `topk1+ef`"
        )
    if job.local.momentum:
        raise ValueError(
            f"{job.compressor!r} has momentum, and local.momentum is {job.local.momentum}: set"
            " local.momentum to 0, or use a compressor with error feedback such as `topk1+ef`"
        )


def _check_private(job: FitJob, privacy: PrivacyConfig) -> None:
    """Refuse settings that would void the privacy guarantee.

    It holds for the noisy mean of clipped updates, and for nothing else that is computed from them.
    """
    if privacy.sampling_fraction != job.sample_fraction:
        raise ValueError(
            f"privacy.sampling_fraction is {privacy.sampling_fraction} and sample_fraction is"
            f" {job.sample_fraction}: give both the same value"
        )
    if job.aggregator != "fedavg":
        raise ValueError(
            "privacy holds for the noisy mean of clipped updates only, got aggregator"
            f" {job.aggregator!r}: use `fedavg`, or leave privacy out"
        )
    if job.tau.rule == "adaptive":
        raise ValueError(
            "adaptive tau reveals the clients' gradients, which are neither clipped nor noisy: "
            "use a fixed or decided tau, or leave privacy out"
        )


NO_TRANSFER: dict[str, str] = {
    "centralised": "its clients have no network",
    "local": "its clients receive only the weights that they train",
    "gossip": "it has no server that could give the base to a peer that joins later",
    "split": "its devices train the lower layers",
}
"""Architecture -> why it has no transfer learning, that is, no frozen layers."""


MOMENTUM_COMPRESSOR = "dgc"
"""The compressor that has its own momentum.

The name may be followed by `+` and the quantiser of its values.
"""


def _check_secure(job: FitJob) -> None:
    """Secure aggregation excludes everything that needs a single client's update."""
    if job.architecture != "federated":
        raise ValueError(
            f"secure aggregation needs the `federated` architecture, got {job.architecture!r}"
        )
    if job.aggregator not in SUMMED:
        raise ValueError(
            f"aggregator {job.aggregator!r} compares single updates, which secure aggregation"
            f" hides: use {', '.join(SUMMED)}"
        )
    if job.compressor != "identity" or job.privacy is not None or job.tau.rule == "adaptive":
        raise ValueError(
            "secure aggregation needs compressor 'identity', no privacy and a fixed or decided"
            f" tau, because the server sees no single update; got {job.compressor!r}, {job.privacy}"
            f" and {job.tau.rule!r}"
        )

    drawn = round(job.sample_fraction * job.data.num_clients)
    if not MIN_HIDDEN <= drawn <= MAX_HIDDEN:
        raise ValueError(
            f"secure aggregation needs {MIN_HIDDEN}..{MAX_HIDDEN} clients per round, got {drawn}"
        )
    if job.data.is_own and job.data.num_clients > MAX_HIDDEN:
        raise ValueError(
            f"secure aggregation compares versions on at most {MAX_HIDDEN} clients; choose some"
            " with --client"
        )


MIN_HIDDEN = 3
"""With two clients, each could compute the other's update from the sum."""
MAX_HIDDEN = 256
"""Most clients in a round of secure aggregation.

A client's shares, 0.2 kB for each other client, must fit into a header of 64 kB.
"""

Architecture = Literal["local", "federated", "hierarchical", "centralised", "gossip", "split"]
"""`local`: every client trains alone, and sends no weights.

`federated` is `hierarchical` with one edge round per cloud round.
"""


class LocalSpec(Config, kw_only=True):
    """Local training of a client."""

    optimiser: Literal["sgd", "adamw"] = "sgd"
    """A client's optimiser.

    AdamW is reset in each round, because its moments belong to weights that the average has
    replaced.
    """
    learning_rate: Positive = 0.1
    """Learning rate of the optimiser."""
    weight_decay: NotNegative = 0.0
    """Weight decay of the optimiser."""
    epochs: Count = 0
    """Local epochs per round, instead of tau steps. 0: tau steps.

    With a decided tau, a policy may shorten or lengthen them, and the job takes the same time.
    """
    momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    """Momentum of a client's SGD, kept from round to round.

    It costs accuracy where the labels of the clients differ.

    It must be 0 with the compressor `dgc`, which has a momentum of its own.
    """
    batch_size: AtLeastOne = 32
    """Minibatch size."""
    proximal: NotNegative = 0.0
    """Weight mu of the proximal term of FedProx. 0 is FedAvg."""
    max_gradient_norm: NotNegative = 0.0
    """Gradient clipping norm, proximal term included. 0: no clipping."""
    seed: Count = 0
    """Seed of the order of examples and of dropout. Each client adds its own number."""
    step_s: NotNegative = 0.0
    """Emulate slower clients: time of a step. 0: the tier's slowdown applies.

    Live episodes take it from the profile.
    """

    def count_steps(self, tau: int, num_examples: int, length: float = 1.0) -> int:
        """A client's local steps in a round: `length` times the `epochs` if set, else `tau`."""
        if not self.epochs:
            return tau
        return max(1, round(length * self.epochs * max(1, num_examples // self.batch_size)))


class PrivacyConfig(Config, kw_only=True):
    """Client-level differential privacy (runtime/training/aggregation/differential_privacy.py)."""

    max_norm: Positive
    """L2 norm to which each client's update is clipped (C)."""
    noise_multiplier: NotNegative
    """The standard deviation of the noise on the sum of updates, in units of `max_norm` (z).

    With 0, updates are clipped without any guarantee.
    """
    sampling_fraction: Annotated[float, msgspec.Meta(gt=0, le=1)]
    """Probability that a client takes part in a round (q). It must equal `fit.sample_fraction`."""
    delta: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 1e-5
    """Delta of the (epsilon, delta) guarantee. It should be well below 1 / number of clients."""


class TauSpec(Config, kw_only=True):
    """Local steps per round (tau)."""

    rule: Literal["fixed", "adaptive", "decided"] = "fixed"
    """`fixed`: always `tau`.

    `adaptive`: by the algorithm of Wang et al., JSAC 2019. `decided`: by a site's policy, round by
    round.
    """
    tau: AtLeastOne = 10
    """Local steps per round. `decided` starts with it, and `adaptive` with 1."""
    max_tau: AtLeastOne = 100
    """Largest tau."""
    budget_s: Positive = 600.0
    """`adaptive` only: time budget of the job."""
    phi: Positive = 0.025
    """The control parameter phi of the paper, for `adaptive` only.

    It weighs the number of steps against divergence.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.tau > self.max_tau:
            raise ValueError(
                f"tau must be at most max_tau, got tau = {self.tau} and max_tau = {self.max_tau}"
            )


class FitJob(Config, kw_only=True):
    """The configuration of one training job, the same on all nodes that take part."""

    name: Name = "fit"
    """Name of the job, without slashes or a leading dot."""
    network: NetworkSpec = NetworkSpec()
    """Code of the model's network. drlctl fills it in."""
    model: str = ""
    """PyTorch model to train, as `drlctl models list` names it.

    The job takes its network, weights and preprocessing.

    Default: the first model of a site; elsewhere `digits-compact`, of which no new version is
    built.
    """
    head_only: bool = False
    """Transfer learning: train only the classification head."""
    frozen_layers: Count = 0
    """Transfer learning: number of the model's lowest layers to freeze.

    Clients get them once, and never send them.
    """
    facts: ModelFacts | None = None
    """What nodes need to know about `model`. drlctl fills it in."""
    data: DataSpec = DataSpec()
    """Data set and its partition among clients."""
    architecture: Architecture = "federated"
    """Training architecture.

    `federated`: the server averages the clients' updates. `hierarchical`: edges average first.
    `centralised`: clients send their examples to the server, which trains. `split`: the device
    trains the first stages, and the edge the others. `gossip`: clients send weights to each other.
    `local`: every client trains alone.
    """
    root: Literal["cloud", "edge"] = "cloud"
    """Tier of the server. With `edge`, the cloud takes no part."""
    rounds: AtLeastOne = 20
    """Maximum number of global rounds."""
    target_accuracy: float | None = None
    """Accuracy on the test split at which the job ends.

    Each round then waits for the evaluation of the one before. Default: none.
    """
    local: LocalSpec = LocalSpec()
    """Local training on each client."""
    aggregator: str = "fedavg"
    """Aggregation rule. `drlctl fit --strategy` puts the name of a custom strategy here."""
    compressor: str = "identity"
    """Compression of the updates that clients send."""
    tau: TauSpec = TauSpec()
    """Aggregation frequency: tau local steps per round."""
    edge_rounds: AtLeastOne = 1
    """`hierarchical` only: averages at the edge per average at the cloud."""
    sample_fraction: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """Share of the clients that are sampled for a round."""
    quorum_fraction: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.5
    """Share of the sampled clients that must respond before the deadline.

    With fewer the round fails.
    """
    round_deadline_s: Positive = 60.0
    """Time limit of a round."""
    join_deadline_s: Positive = 180.0
    """Time limit for clients to join.

    Training then starts with those that have joined, if they are a quorum.
    """
    max_failed_rounds: AtLeastOne = 3
    """Consecutive failed rounds after which the job fails."""
    privacy: PrivacyConfig | None = None
    """Differential privacy: clip updates and add noise to their sum. Default: none."""
    secure_aggregation: bool = False
    """`federated` only: the server receives masked updates, and can compute only their sum."""
    stragglers: StragglerSpec | None = None
    """`federated` only: straggler mitigation.

    Default: a round waits for all clients, or for its deadline.
    """
    air: AirSpec | None = None
    """`federated` only: over-the-air aggregation, MODELLED. Default: ordinary uploads."""
    evaluate_every: AtLeastOne = 1
    """Rounds between two evaluations. The last round is always evaluated."""
    peers: Literal["random", "ring"] = "random"
    """`gossip` only: the peer that a client sends its weights to."""
    cut: Count = 0
    """`split` only: number of stages that the device trains. The edge trains the others."""
    labels_stay: bool = False
    """`split` only: whether labels stay on the device, and the edge sends the logits back.

    If false, labels are sent up.
    """
    step_deadline_s: Positive = 10.0
    """The time after which `split` and `centralised` send an unanswered message again.

    After the same time, `secure_aggregation` drops a silent client. It should be longer than the
    largest message takes on the link.
    """
    step_retries: Count = 3
    """`split` only: retries of a message before the edge gives up the device's round."""
    seed: Count = 0
    """The seed of the initial weights that the model has not learned, and of client sampling."""
    folder: str = ""
    """Folder for the state of the job, below each node's state folder.

    `drlctl fit` sets it. Default: a restart loses it.
    """
    max_claim: Count = 3
    """The largest weight of a client in the average, relative to the median of the others.

    The limit exists because a client may lie about its examples. 0 is no limit.
    """

    def __post_init__(self) -> None:
        if (
            not 0 < len(self.name) <= MAX_NAME_CHARS
            or "/" in self.name
            or self.name.startswith(".")
        ):
            raise ValueError(
                f"a job's name has 1..{MAX_NAME_CHARS} characters, no slash and no leading dot, got"
                f" {self.name!r}"
            )

        super().__post_init__()
        if self.edge_rounds > 1 and self.architecture != "hierarchical":
            raise ValueError(
                "edge_rounds > 1 belong to the hierarchical architecture, not to"
                f" {self.architecture!r}"
            )
        check_combination(self)

    @property
    def has_strategy(self) -> bool:
        """Whether `aggregator` names a user's class."""
        return ":" in self.aggregator

    @property
    def moves_all_values(self) -> bool:
        """Whether the server may change a value that no client has changed, as noise does."""
        return self.privacy is not None or self.air is not None or self.has_strategy

    @property
    def clients_need_base(self) -> bool:
        """Whether clients get weights from the server in addition to those that they train."""
        return self.facts is not None and self.facts.num_frozen > 0

    @property
    def has_flexible_epochs(self) -> bool:
        """Whether a policy may change the epochs (runtime/training/tau/flexible_epochs.py)."""
        return bool(self.local.epochs) and self.tau.rule == "decided"

    @property
    def freezes_layers(self) -> bool:
        """Whether the job asks for transfer learning."""
        return self.head_only or self.frozen_layers > 0

    @property
    def model_name(self) -> str:
        """The model that the job trains, also if it names none."""
        return self.model or "digits-compact"

    @property
    def model_facts(self) -> ModelFacts:
        """The facts of a job that is ready for its nodes.

        Raises InvalidConfig if they have not been filled in.
        """
        if self.facts is None:
            raise InvalidConfig(
                f"the job has no facts about its model {self.model_name!r}; start it with `drlctl"
                " fit`"
            )
        return self.facts
