"""The cost model: the compute times, payload sizes and accuracies of all decisions.

building.py computes it from a profile (runtime/profiling/profile.py) and a scenario. Predictions
(envs/cost/predictor.py) need only the cost model. A decision with cuts (p, q) whose exit is after
`end` stages

    runs stages [0, p) on the device          if p > 0
    sends the tensors of cut p to the edge    if p < end       (the result comes back the same way)
    runs stages [p, q) on the edge            if p < q         (if p == q < end, it only forwards)
    sends the tensors of cut q to the cloud   if q < end       (the result comes back the same way)
    runs stages [q, end) in the cloud         if q < end

The exit's head runs with the last stage. An exit path is a decision together with the exit at which
a request really leaves. A decision with early exit has several of them, and a cascade has two
(envs/cost/exit_paths.py). The FACTS of an exit path are its compute times, bytes, error, leakage
and memory: the fields `device_s` to `memory_bytes` of CostModel.

A bundle, the files of a trained policy, stores its cost model as JSON, and its digest covers that.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.exit_paths import FACTS, find_decoding_tier, split_cascade
from drlctl.envs.cost.ranges import LinkRange
from drlctl.envs.cost.training_job import JobTraits
from drlctl.envs.objective import Objective
from drlctl.envs.scenario import (
    USUAL_QUEUE_FACTORS,
    FleetFactors,
    LoadFactors,
    QueueFactors,
)
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.errors import InvalidDecision, InvalidProfile
from drlctl.runtime.inference.calibration import EscalationRates
from drlctl.runtime.messages import TIERS, Decision, Speed, Tier
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.profiling.profile import Cores, LinkProfile, Overheads
from drlctl.runtime.transport.codecs import is_for_video, is_offered

PER_EXIT_PATH = ("exit_path_decision", "exit_path_exit", "exit_path_share", *FACTS)
"""The fields of CostModel that have one entry for each exit path."""
PER_DECISION = ("similarity", "loss_levels")
"""Those with one entry for each decision, or none."""


def _are_amounts(values: Sequence[float]) -> bool:
    """Return whether all values are finite and not negative."""
    return all(map(math.isfinite, values)) and min(values, default=0.0) >= 0


class FileInputs(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Inputs that are image files of different sizes.

    The cost model has the costs of a file of mean size.
    """

    mean_bytes: float
    decode_s_per_byte: tuple[float, float, float]
    """Seconds per byte to decode a file on device, edge and cloud."""
    decode_s: tuple[float, float, float] | None = None
    """Further seconds for a file of any size; None: unknown."""

    def __post_init__(self) -> None:
        if not _are_amounts((self.mean_bytes, *self.decode_s_per_byte, *(self.decode_s or ()))):
            raise InvalidProfile(
                f"cost model: sizes and decoding times of files must be finite and >= 0, got {self}"
            )

    def slowed(self, factors: Sequence[float]) -> FileInputs:
        """A copy with the decoding times of device, edge and cloud multiplied by these factors."""

        def scale(times_s: Sequence[float]) -> tuple[float, ...]:
            return tuple(factor * time_s for factor, time_s in zip(factors, times_s, strict=True))

        per_byte = scale(self.decode_s_per_byte)
        fixed = None if self.decode_s is None else scale(self.decode_s)
        return replace(self, decode_s_per_byte=per_byte, decode_s=fixed)


class CostModel(msgspec.Struct, frozen=True, kw_only=True, dict=True, omit_defaults=True):
    """The compute times, payload sizes and accuracies of D decisions, as plain data.

    An environment has one as `cost_model`, and a custom policy gets one when it is constructed.
    `Predictor` predicts latencies and costs from it. It can be stored as JSON.

    Most fields have an entry for each of V exit paths. An exit path is a decision together with the
    exit at which a request really leaves. A decision has one, unless it has early exit or is a
    cascade.

    Raises:
        InvalidProfile: A tuple has the wrong length, an exit does not exist, a number is negative
            or not finite, or a decision's shares do not sum to 1.

    Example:
        >>> import drlctl, gymnasium
        >>> env = gymnasium.make("drlctl/Placement-v0").unwrapped
        >>> cost_model = env.cost_model
        >>> cost_model.num_decisions
        8
        >>> float(cost_model.mean("uplink_bytes")[0])  # the first decision stays on the device
        0.0
        >>> cost_model.restrict(cost_model.decisions[:3]).num_decisions
        3
        >>> env.close()
    """

    model: str
    exit_ends: tuple[int, ...]
    """Number of stages before each exit, rising; the last is the full model."""
    decisions: tuple[Decision, ...]
    exit_path_decision: tuple[int, ...]
    """[V] index of the exit path's decision, rising."""
    exit_path_exit: tuple[int, ...]
    """[V] exit at which the request leaves."""
    exit_path_share: tuple[float, ...]
    """[V] share of the decision's requests that take this exit path, measured on `split`."""
    device_s: tuple[float, ...]
    """[V] compute seconds on the device: stages, heads, encoding."""
    edge_s: tuple[float, ...]
    cloud_s: tuple[float, ...]
    uplink_bytes: tuple[float, ...]
    """[V] bytes from the device on the wire, header included; 0 if nothing leaves it."""
    wan_bytes: tuple[float, ...]
    expected_error: tuple[float, ...]
    """[V] 1 - accuracy, measured on `split`.

    For your own model, policies count each disagreement with it as an error, except in a cascade,
    whose disagreement the owner has accepted.
    """
    leakage: tuple[float, ...]
    """[V] how much the sent data reveal of the input.

    It is 1 if the raw input leaves the device, and 0 if nothing does. Otherwise it is the distance
    correlation of the sent tensors with the input.
    """
    memory_bytes: tuple[float, ...]
    """[V] sum of the peak resident sets of the tiers that compute."""
    split: str
    """Split of the data set on which accuracies were measured."""
    result_bytes: float
    overheads: Overheads
    uplink: LinkProfile
    """Measured without load."""
    wan: LinkProfile
    uplink_down_bytes_per_s: float = 0.0
    """Only older bundles have this field and `wan_down_bytes_per_s`. Their digests include both."""
    wan_down_bytes_per_s: float = 0.0
    objective: Objective
    compute_power: ComputePower
    radio_power: RadioPower
    peer_timeout_s: float = 0.0
    """Only older bundles have this field. Their digests include it."""
    deadline_s: float
    """Deadline of the scenario's workload. Each observation has its own."""
    # The remaining fields are not in the JSON if they have their defaults, so that bundles keep
    # their digests.
    job: JobTraits | None = None
    """The training job that runs alongside inference."""
    files: FileInputs | None = None
    """None: inputs are tensors."""
    similarity: tuple[float, ...] = ()
    """[D] structural similarity between an image and its reconstruction from the sent data.

    It is empty if that was not measured.
    """
    joules: tuple[float, ...] = ()
    """[V] energy summed over the tiers in an energy table.

    If it is empty, the device's energy counts, from `compute_power` and `radio_power`.
    """
    queue_factors: QueueFactors = USUAL_QUEUE_FACTORS
    """Factors of the price of later requests' waiting for the device, the uplink and the edge.

    See agents/heuristics/queue_price.py.
    """
    fleet_factors: FleetFactors | None = None
    """Factors of the queue price for devices that share servers; None: the usual ones."""
    load_factors: LoadFactors | None = None
    """Constants of the extended queue price; None: the plain one."""
    link_ranges: tuple[LinkRange, ...] = ()
    """The expected ranges of uplink and wan.

    A link outside its range has drifted (agents/device/drift.py); empty: unknown.
    """
    shortest_gap_s: float = 0.0
    """Mean time between two requests in the heaviest bursts of training.

    A much shorter one is drift; 0: unknown.
    """
    heartbeats_keep_radio_awake: bool = False
    """Whether heartbeats come within the radio's tail time.

    If so, no decision changes the energy of promotion and tail.
    """
    model_version: str = ""
    """Version of the profiled model; empty: unknown."""
    tier_cores: tuple[Cores, Cores, Cores] | None = None
    """The cores of device, edge and cloud; None: each has one."""
    speeds: tuple[Speed, Speed, Speed] | None = None
    """The speeds of the profiled device, edge and cloud.

    Devices use them to fit the times to reported speeds (envs/cost/speeds.py).
    """
    reference_s: tuple[tuple[str, tuple[float, ...]], ...] = ()
    """Variant -> reference seconds of each stage and then of each head.

    Needed to fit the times to the speeds of single stages.
    """
    has_prices: bool = False
    """Whether goals add prices to the objective, so that the action set needs frugal decisions."""
    loss_levels: tuple[LossLevel, ...] = ()
    """[D] when the owner allows each decision; empty: at any time."""

    def __post_init__(self) -> None:
        self._check_exit_paths()
        self._check_exits()
        self._check_shares()
        self._check_optional_tuples()
        self._check_scalars()

    def _check_exit_paths(self) -> None:
        """Check that each decision has an exit path, and each exit path has all its facts."""
        owners = set(self.exit_path_decision)
        if not self.decisions or owners != set(range(len(self.decisions))):
            raise InvalidProfile(
                f"cost model: every decision needs an exit path, got {len(self.decisions)}"
                f" decisions and exit paths of {len(owners)}"
            )

        num_paths = len(self.exit_path_decision)
        for name in PER_EXIT_PATH:
            values = getattr(self, name)
            if len(values) != num_paths:
                raise InvalidProfile(
                    f"cost model: {name} has {len(values)} entries for {num_paths} exit paths,"
                    " needs one each"
                )
            if not _are_amounts(values):
                raise InvalidProfile(f"cost model: every {name} must be finite and >= 0")

        if len(self.joules) not in (0, num_paths) or not _are_amounts(self.joules):
            raise InvalidProfile(
                "cost model: joules must be finite and >= 0, one for each exit path or none"
            )

    def _check_exits(self) -> None:
        num_exits = len(self.exit_ends)
        is_rising = list(self.exit_ends) == sorted(set(self.exit_ends))
        if num_exits == 0 or self.exit_ends[0] < 1 or not is_rising:
            raise InvalidProfile(
                f"cost model: exit_ends must rise from at least 1, got {self.exit_ends}"
            )

        firsts = [decision.first[1] for decision in self.decisions if decision.first is not None]
        last = max(*self.exit_path_exit, *firsts, *[decision.exit for decision in self.decisions])
        if last >= num_exits:
            raise InvalidProfile(
                f"cost model: exit {last} does not exist; exits are 0..{num_exits - 1}"
            )

    def _check_shares(self) -> None:
        if list(self.exit_path_decision) != sorted(self.exit_path_decision):
            raise InvalidProfile("cost model: exit_path_decision must rise")

        shares = np.bincount(np.array(self.exit_path_decision), np.array(self.exit_path_share))
        worst = int(np.abs(shares - 1.0).argmax())
        if abs(shares[worst] - 1.0) > 1e-6:
            raise InvalidProfile(
                f"cost model: the exit path shares of decision {worst} must sum to 1, got"
                f" {shares[worst]:g}"
            )

        if any(
            each.first is not None and self.exit_path_decision.count(index) != 2
            for index, each in enumerate(self.decisions)
        ):
            raise InvalidProfile("cost model: every cascade needs two exit paths")

        if max(self.expected_error) > 1:
            raise InvalidProfile(
                "cost model: every expected_error must be in 0..1, got"
                f" {max(self.expected_error):g}"
            )

    def _check_optional_tuples(self) -> None:
        num_stages_and_heads = self.exit_ends[-1] + len(self.exit_ends)
        for _, times_s in self.reference_s:
            if len(times_s) != num_stages_and_heads or not _are_amounts(times_s):
                raise InvalidProfile(
                    "cost model: reference_s must be finite and >= 0, one for each stage and each"
                    " exit"
                )

        for name in PER_DECISION:
            length = len(getattr(self, name))
            if length not in (0, len(self.decisions)):
                raise InvalidProfile(
                    f"cost model: {name} has {length} entries for {len(self.decisions)} decisions,"
                    " needs one each or none"
                )

    def _check_scalars(self) -> None:
        if not 0 < self.deadline_s < math.inf:
            raise InvalidProfile(
                f"cost model: deadline_s must be finite and > 0, got {self.deadline_s}"
            )

        amounts = {"result_bytes": self.result_bytes, **msgspec.structs.asdict(self.overheads)}
        for name, value in amounts.items():
            if not (math.isfinite(value) and value >= 0):
                raise InvalidProfile(f"cost model: {name} must be finite and >= 0, got {value}")

    def cores(self, tier: Tier) -> Cores:
        """Return the cores of a tier.

        Args:
            tier: "device", "edge" or "cloud".

        Returns:
            Their number and their speed-up. A tier has one core unless `tier_cores` says otherwise.
        """
        if self.tier_cores is None:
            return Cores()
        return self.tier_cores[TIERS.index(tier)]

    def fits_version(self, version: str) -> bool:
        """Check whether the cost model is for this version of the model.

        Args:
            version: The model's version, or an empty string if it is unknown.

        Returns:
            Whether the versions are equal, or either of them is unknown.
        """
        return version == self.model_version or not version or not self.model_version

    @cached_property
    def num_decisions(self) -> int:
        """The number of decisions, called D in array shapes."""
        return len(self.decisions)

    def find(self, decision: Decision) -> int:
        """Find the index of a decision.

        Args:
            decision: The decision. Its tau, route and pin are ignored.

        Returns:
            Its index in `decisions`.

        Raises:
            InvalidDecision: The cost model does not have the decision.
        """
        try:
            return self._index[decision.to_candidate()]
        except KeyError:
            raise InvalidDecision(
                f"decision {decision.label()} of {decision.model!r} is not among the cost model's"
                f" {self.num_decisions} decisions; the nearest one is"
                f" {self._describe_nearest(decision)}"
            ) from None

    def __contains__(self, decision: Decision) -> bool:
        return decision in self._index

    def _describe_nearest(self, decision: Decision) -> str:
        """Describe the cost model's decision that is most like this one.

        It has the same variant, exit and codec if possible, and the nearest partition points.
        """

        def measure_distance(other: Decision) -> tuple[int, ...]:
            cuts = zip(decision.cuts, other.cuts, strict=True)
            return (
                other.variant != decision.variant,
                abs(other.exit - decision.exit),
                other.codec != decision.codec,
                other.early_exit != decision.early_exit,
                sum(abs(mine - theirs) for mine, theirs in cuts),
            )

        nearest = min(self.decisions, key=measure_distance)
        return (
            f"{nearest.label()}: variant={nearest.variant!r}, cuts={nearest.cuts},"
            f" exit={nearest.exit}, codec={nearest.codec!r}"
        )

    @cached_property
    def always_starts_on_device(self) -> bool:
        """Whether every decision computes a stage on the device, as under a privacy limit."""
        return all(decision.cuts[0] for decision in self.decisions)

    @cached_property
    def needs_offer(self) -> np.ndarray:
        """Whether each decision has a codec that the observation must offer, bool [D]."""
        return np.array([is_offered(decision.codec) for decision in self.decisions])

    @cached_property
    def num_exit_paths(self) -> int:
        """The number of exit paths, called V in array shapes.

        It equals D if no decision has early exit.
        """
        return len(self.exit_path_decision)

    @cached_property
    def mixture(self) -> np.ndarray:
        """The share of each exit path in each decision, float64 [D, V].

        Its size grows with the square of D, so it is for an action set. `average` is for any D.
        """
        mixture = np.zeros((self.num_decisions, self.num_exit_paths))
        owners = np.array(self.exit_path_decision)
        mixture[owners, np.arange(self.num_exit_paths)] = self.exit_path_share
        return mixture

    def mean(self, fact: str) -> np.ndarray:
        """Average a field over the exit paths of each decision.

        Args:
            fact: The name of one of the fields from `device_s` to `memory_bytes`.

        Returns:
            The means, weighted by the exit paths' shares, float64 [D].
        """
        return self.average(np.array(getattr(self, fact), np.float64))

    def average(self, values: np.ndarray) -> np.ndarray:
        """Average values of exit paths, [V] or [..., V, N], over each decision."""
        if self.has_small_mixture:
            return self.mixture @ values
        firsts = np.unique(self.exit_path_decision, return_index=True)[1]
        shares = np.array(self.exit_path_share)
        if values.ndim == 1:
            return np.add.reduceat(values * shares, firsts)
        return np.add.reduceat(values * shares[:, None], firsts, axis=-2)

    @property
    def has_small_mixture(self) -> bool:
        """Whether `mixture` takes at most 8 MB. A product with it is then the fastest average."""
        return self.num_decisions * self.num_exit_paths <= 1 << 20

    @cached_property
    def exit_path_ends(self) -> np.ndarray:
        """The number of stages that run on each exit path, int64 [V]."""
        return np.array(self.exit_ends)[np.array(self.exit_path_exit)]

    @cached_property
    def escalations(self) -> list[int]:
        """The exit paths on which a cascade escalates.

        The one before each is its first step alone.
        """
        owners = self.exit_path_decision
        return [
            path
            for path in range(1, len(owners))
            if owners[path] == owners[path - 1] and self.decisions[owners[path]].first
        ]

    @cached_property
    def exit_path_steps(self) -> list[Decision]:
        """The decision of each exit path, [V]. For a cascade it is the step that answers."""
        steps = [self.decisions[owner] for owner in self.exit_path_decision]
        for path in self.escalations:
            steps[path - 1 : path + 1] = split_cascade(steps[path], self.exit_ends)
        return steps

    @cached_property
    def first_step_errors(self) -> dict[Decision, float]:
        """The expected error of each cascade's first step, among responses that do not escalate."""
        return {
            self.exit_path_steps[path - 1]: self.expected_error[path - 1]
            for path in self.escalations
        }

    @cached_property
    def exit_path_cuts(self) -> np.ndarray:
        """The partition points p and q of each exit path's step, int64 [2, V]."""
        return np.array([step.cuts for step in self.exit_path_steps]).T

    def _list_decodings(self) -> list[tuple[int, int]]:
        """List the pairs of an exit path and the index of a tier that decodes its image file.

        An escalation decodes it twice, first on the device.
        """
        return [
            *((path, 0) for path in self.escalations),
            *enumerate(map(find_decoding_tier, self.exit_path_steps)),
        ]

    @cached_property
    def per_file_byte(self) -> dict[str, np.ndarray]:
        """The change of the times and payload sizes with the size of the input.

        It maps a field's name to float64 [V]: the change for each byte by which an image file or a
        packed input is larger than the mean.
        """
        change = {
            name: np.zeros(self.num_exit_paths)
            for name in ("device_s", "edge_s", "cloud_s", "uplink_bytes", "wan_bytes")
        }
        if self.files is not None:
            for exit_path, tier in self._list_decodings():
                change[f"{TIERS[tier]}_s"][exit_path] += self.files.decode_s_per_byte[tier]
                # The file crosses the links before the tier that decodes it.
                is_sent = not is_for_video(self.exit_path_steps[exit_path].codec)
                change["uplink_bytes"][exit_path] = is_sent and tier > 0
                change["wan_bytes"][exit_path] = is_sent and tier > 1
        else:
            is_plain = [step.codec == "identity" for step in self.exit_path_steps]
            for name, cuts in zip(("uplink_bytes", "wan_bytes"), self.exit_path_cuts, strict=True):
                change[name][:] = (cuts == 0) & is_plain
        return change

    @cached_property
    def mean_input_bytes(self) -> float:
        """The size of the input that the facts assume: a mean image file, or raw tensors."""
        if self.files is not None:
            return self.files.mean_bytes
        return float(max(self.per_file_byte["uplink_bytes"] * self.uplink_bytes))

    @cached_property
    def decoding_s(self) -> dict[str, np.ndarray]:
        """The parts of `device_s`, `edge_s` and `cloud_s` that decode an image file of mean size.

        It maps each of these names to float64 [V].
        """
        parts = {f"{tier}_s": np.zeros(self.num_exit_paths) for tier in TIERS}
        if self.files is not None:
            for exit_path, tier in self._list_decodings():
                fixed_s = self.files.decode_s[tier] if self.files.decode_s is not None else 0.0
                variable_s = self.files.mean_bytes * self.files.decode_s_per_byte[tier]
                parts[f"{TIERS[tier]}_s"][exit_path] += fixed_s + variable_s
        return parts

    @cached_property
    def known_similarity(self) -> np.ndarray:
        """The similarity that privacy limits are compared with, float64 [D].

        It is `similarity`. Without measurements, it is 0 for the decisions that send nothing, and 1
        for all others.
        """
        if self.similarity:
            return np.array(self.similarity)
        sends = [decision.cuts[0] < self.exit_ends[decision.exit] for decision in self.decisions]
        return np.array(sends, np.float64)

    def slowed(self, factors: Mapping[Tier, float]) -> CostModel:
        """Make a copy for slower or faster machines.

        Devices and controllers use it, because they have no profile to scale.

        Args:
            factors: The factor by which each of the three tiers' times is multiplied.

        Returns:
            The cost model with the multiplied compute and decoding times.
        """
        times = {
            f"{tier}_s": tuple(factors[tier] * value for value in getattr(self, f"{tier}_s"))
            for tier in TIERS
        }
        files = self.files
        if files is not None:
            files = files.slowed([factors[tier] for tier in TIERS])
        return replace(self, files=files, **times)

    def restrict(self, decisions: Sequence[Decision]) -> CostModel:
        """Make the cost model of some of the decisions.

        Args:
            decisions: The decisions to keep.

        Returns:
            A cost model that has only these decisions, in the given order.

        Raises:
            InvalidDecision: This cost model does not have one of them.
        """
        keep = [self.find(decision) for decision in decisions]
        owners = np.array(self.exit_path_decision)

        # For each exit path that stays: the new index of its decision, and its own old index.
        exit_paths = [
            (new, exit_path)
            for new, old in enumerate(keep)
            for exit_path in np.flatnonzero(owners == old).tolist()
        ]

        # An optional field stays empty if it is.
        columns = {}
        for name in (*PER_EXIT_PATH[1:], "joules"):
            if values := getattr(self, name):
                columns[name] = tuple([values[exit_path] for _, exit_path in exit_paths])
        for name in PER_DECISION:
            if values := getattr(self, name):
                columns[name] = tuple(values[index] for index in keep)

        return replace(
            self,
            decisions=tuple(decisions),
            exit_path_decision=tuple(new for new, _ in exit_paths),
            **columns,
        )

    @cached_property
    def _index(self) -> dict[Decision, int]:
        return {decision: index for index, decision in enumerate(self.decisions)}


def remove_tuning(cost_model: CostModel) -> CostModel:
    """The cost model with the default queue factors and fleet factors."""
    return replace(
        cost_model, queue_factors=USUAL_QUEUE_FACTORS, fleet_factors=None, load_factors=None
    )


def apply_escalation_rates(cost_model: CostModel, rates: EscalationRates) -> CostModel:
    """The cost model with the rates that a device has measured on its own traffic."""
    if not rates:
        return cost_model
    shares = list(cost_model.exit_path_share)
    for step, rate in rates:
        for path in cost_model.escalations:
            if cost_model.decisions[cost_model.exit_path_decision[path]].first == step:
                shares[path - 1 : path + 1] = 1 - rate, rate
    return replace(cost_model, exit_path_share=tuple(shares))
