"""The cost model: compute times, payload sizes and accuracies of all decisions, from which costs
are predicted.

It is computed from a profile (runtime/profiling/profile.py) and a scenario. Predictions
(envs/cost/predictor.py) need only the cost model. A decision with cuts (p, q) whose exit is after
`end` stages

    runs stages [0, p) on the device          if p > 0
    sends the tensors of cut p to the edge    if p < end       (the result comes back the same way)
    runs stages [p, q) on the edge            if p < q         (if p == q < end, the edge only forwards)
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
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.exit_paths import FACTS, find_decoding_tier, list_exit_paths, split_cascade
from drlctl.envs.cost.ranges import LinkRange, compute_link_range, compute_shortest_gap_s
from drlctl.envs.cost.training_job import JobTraits, build_training_job
from drlctl.envs.objective import Objective
from drlctl.envs.scenario import (
    NO_TECHNIQUES,
    USUAL_QUEUE_FACTORS,
    FleetFactors,
    LoadFactors,
    QueueFactors,
    Scenario,
    Techniques,
)
from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT, estimate_agreement
from drlctl.runtime.artifacts.manifest import look_up_similarity
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, InvalidProfile
from drlctl.runtime.inference.calibration import EscalationRates
from drlctl.runtime.messages import TIERS, Decision, Speed, Tier
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.profiling.profile import Cores, LinkProfile, Overheads, Profile

PER_EXIT_PATH = ("exit_path_decision", "exit_path_exit", "exit_path_share", *FACTS)
"""The fields of CostModel that have one entry for each exit path."""
PER_DECISION = ("similarity", "loss_levels")
"""Those with one entry for each decision, or none."""


def _are_amounts(values: Sequence[float]) -> bool:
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
        per_byte = tuple(
            factor * value for factor, value in zip(factors, self.decode_s_per_byte, strict=True)
        )
        fixed = self.decode_s and tuple(
            factor * value for factor, value in zip(factors, self.decode_s, strict=True)
        )
        return replace(self, decode_s_per_byte=per_byte, decode_s=fixed)


class CostModel(msgspec.Struct, frozen=True, kw_only=True, dict=True, omit_defaults=True):
    """Constants of D decisions with V exit paths, as plain data that can be stored as JSON.

    Raises InvalidProfile for tuples of wrong lengths, exits that do not exist, numbers that are
    negative or not finite, and shares that do not sum to 1.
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

    For your own model, policies count each disagreement with it as an error,
    except in a cascade, whose disagreement the owner has accepted.
    """
    leakage: tuple[float, ...]
    """[V] 1 if the raw input leaves the device, 0 if nothing does, else the distance correlation of
    the sent tensors with it.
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
    """[D] structural similarity between an image and its reconstruction from the sent data; empty:
    not measured.
    """
    joules: tuple[float, ...] = ()
    """[V] energy summed over the tiers in an energy table; empty: use the device's energy, from
    `compute_power` and `radio_power`.
    """
    queue_factors: QueueFactors = USUAL_QUEUE_FACTORS
    """Factors of the price of later requests' waiting for the device, the uplink and the edge
    (agents/heuristics/queue_price.py).
    """
    fleet_factors: FleetFactors | None = None
    """Factors of the queue price for devices that share servers; None: the usual ones."""
    load_factors: LoadFactors | None = None
    """Constants of the extended queue price; None: the plain one."""
    link_ranges: tuple[LinkRange, ...] = ()
    """The expected ranges of uplink and wan.

    A link outside its range has drifted (drlctl/policy/drift.py); empty: unknown.
    """
    shortest_gap_s: float = 0.0
    """Mean time between two requests in the heaviest bursts of training.

    A much shorter one is drift; 0: unknown.
    """
    heartbeats_keep_radio_awake: bool = False
    """Whether heartbeats come within the radio's tail time, so that no decision changes the energy
    of promotion and tail.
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
    """Whether goals add prices to the objective, so that the action set needs frugal decisions too.
    """
    loss_levels: tuple[LossLevel, ...] = ()
    """[D] when the owner allows each decision; empty: at any time."""

    def __post_init__(self) -> None:
        if (
            sorted(set(self.exit_path_decision)) != list(range(len(self.decisions)))
            or not self.decisions
        ):
            known = len(set(self.exit_path_decision))
            raise InvalidProfile(
                f"cost model: every decision needs an exit path, got {len(self.decisions)}"
                f" decisions and exit paths of {known}"
            )

        for name in PER_EXIT_PATH:
            values = getattr(self, name)
            if len(values) != len(self.exit_path_decision):
                raise InvalidProfile(
                    f"cost model: {name} has {len(values)} entries for"
                    f" {len(self.exit_path_decision)} exit paths, needs one each"
                )
            if not _are_amounts(values):
                raise InvalidProfile(f"cost model: every {name} must be finite and >= 0")

        if len(self.joules) not in (0, len(self.exit_path_decision)) or not _are_amounts(
            self.joules
        ):
            raise InvalidProfile(
                "cost model: joules must be finite and >= 0, one for each exit path or none"
            )

        self._check_exits()
        self._check_shares()
        for _, times_s in self.reference_s:
            if len(times_s) != self.exit_ends[-1] + len(self.exit_ends) or not _are_amounts(
                times_s
            ):
                raise InvalidProfile(
                    "cost model: reference_s must be finite and >= 0, one for each stage and each"
                    " exit"
                )

        for name in PER_DECISION:
            if (length := len(getattr(self, name))) not in (0, len(self.decisions)):
                raise InvalidProfile(
                    f"cost model: {name} has {length} entries for {len(self.decisions)} decisions,"
                    " needs one each or none"
                )

        if not 0 < self.deadline_s < math.inf:
            raise InvalidProfile(
                f"cost model: deadline_s must be finite and > 0, got {self.deadline_s}"
            )

        for name, value in (
            ("result_bytes", self.result_bytes),
            *msgspec.structs.asdict(self.overheads).items(),
        ):
            if not (math.isfinite(value) and value >= 0):
                raise InvalidProfile(f"cost model: {name} must be finite and >= 0, got {value}")

    def cores(self, tier: Tier) -> Cores:
        """The cores of a tier."""
        if self.tier_cores is None:
            return Cores()
        return self.tier_cores[TIERS.index(tier)]

    def fits_version(self, version: str) -> bool:
        """Whether the cost model is for this version of the model.

        An unknown version fits every other.
        """
        return version == self.model_version or not version or not self.model_version

    def _check_exits(self) -> None:
        num_exits = len(self.exit_ends)
        if (
            num_exits == 0
            or self.exit_ends[0] < 1
            or list(self.exit_ends) != sorted(set(self.exit_ends))
        ):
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

    @cached_property
    def num_decisions(self) -> int:
        """The number of decisions, called D in array shapes."""
        return len(self.decisions)

    def find(self, decision: Decision) -> int:
        """Index of a decision, whatever its tau and route.

        Raises InvalidDecision for a decision that the cost model does not have.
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
        """The allowed decision with the same variant, exit and codec if possible, and the nearest
        cuts.
        """

        def measure_distance(other: Decision) -> tuple[int, ...]:
            cuts = sum(
                abs(mine - theirs) for mine, theirs in zip(decision.cuts, other.cuts, strict=True)
            )
            others = (other.codec != decision.codec, other.early_exit != decision.early_exit)
            return (
                other.variant != decision.variant,
                abs(other.exit - decision.exit),
                *others,
                cuts,
            )

        nearest = min(self.decisions, key=measure_distance)
        return (
            f"{nearest.label()}: variant={nearest.variant!r}, cuts={nearest.cuts},"
            f" exit={nearest.exit}, codec={nearest.codec!r}"
        )

    @cached_property
    def always_starts_on_device(self) -> bool:
        """Whether every decision computes at least a stage on the device, as under a privacy limit."""
        return all(decision.cuts[0] for decision in self.decisions)

    @cached_property
    def num_exit_paths(self) -> int:
        """The number of exit paths, called V in array shapes.

        It equals D if no decision has early exit.
        """
        return len(self.exit_path_decision)

    @cached_property
    def mixture(self) -> np.ndarray:
        """float64 [D, V]: the share of each exit path in each decision.

        Its product with values of exit paths gives their means.
        """
        mixture = np.zeros((self.num_decisions, self.num_exit_paths))
        mixture[np.array(self.exit_path_decision), np.arange(self.num_exit_paths)] = (
            self.exit_path_share
        )
        return mixture

    def mean(self, fact: str) -> np.ndarray:
        """float64 [D]: mean of one of FACTS over the exit paths of each decision."""
        return self.mixture @ np.array(getattr(self, fact))

    @cached_property
    def exit_path_ends(self) -> np.ndarray:
        """int64 [V]: number of stages that run on each exit path."""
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
        """[V] each exit path's decision. For a cascade it is the step that answers."""
        steps = [self.decisions[owner] for owner in self.exit_path_decision]
        for path in self.escalations:
            steps[path - 1 : path + 1] = split_cascade(steps[path], self.exit_ends)
        return steps

    @cached_property
    def first_step_errors(self) -> dict[Decision, float]:
        """The first step of each cascade -> the expected error of its responses that do not
        escalate.
        """
        return {
            self.exit_path_steps[path - 1]: self.expected_error[path - 1]
            for path in self.escalations
        }

    @cached_property
    def exit_path_cuts(self) -> np.ndarray:
        """int64 [2, V]: the cuts p and q of each exit path's step."""
        return np.array([step.cuts for step in self.exit_path_steps]).T

    def _list_decodings(self) -> list[tuple[int, int]]:
        """(exit path, index of a tier that decodes its image file).

        An escalation decodes it twice, first on the device.
        """
        return [
            *((path, 0) for path in self.escalations),
            *enumerate(map(find_decoding_tier, self.exit_path_steps)),
        ]

    @cached_property
    def per_file_byte(self) -> dict[str, np.ndarray]:
        """Fact -> float64 [V]: its change for each byte by which an image file or a packed input is
        larger than the mean.
        """
        change = {
            name: np.zeros(self.num_exit_paths)
            for name in ("device_s", "edge_s", "cloud_s", "uplink_bytes", "wan_bytes")
        }
        if self.files is not None:
            for exit_path, tier in self._list_decodings():
                change[f"{TIERS[tier]}_s"][exit_path] += self.files.decode_s_per_byte[tier]
                # The file crosses the links before the tier that decodes it.
                change["uplink_bytes"][exit_path] = tier > 0
                change["wan_bytes"][exit_path] = tier > 1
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
        """device_s, edge_s and cloud_s -> float64 [V]: the part that is for decoding an image file
        of mean size.
        """
        parts = {f"{tier}_s": np.zeros(self.num_exit_paths) for tier in TIERS}
        if self.files is not None:
            for exit_path, tier in self._list_decodings():
                fixed_s = self.files.decode_s[tier] if self.files.decode_s is not None else 0.0
                parts[f"{TIERS[tier]}_s"][exit_path] += (
                    fixed_s + self.files.mean_bytes * self.files.decode_s_per_byte[tier]
                )
        return parts

    @cached_property
    def known_similarity(self) -> np.ndarray:
        """float64 [D]: `similarity`, and without measurements 0 for decisions that send nothing,
        else 1.
        """
        if self.similarity:
            return np.array(self.similarity)
        return np.array(
            [float(decision.cuts[0] < self.exit_ends[decision.exit]) for decision in self.decisions]
        )

    def slowed(self, factors: Mapping[Tier, float]) -> CostModel:
        """A copy with each tier's times multiplied by its factor.

        It serves devices and controllers, which have no profile to scale.
        """
        times = {
            f"{tier}_s": tuple(factors[tier] * value for value in getattr(self, f"{tier}_s"))
            for tier in TIERS
        }
        files = self.files and self.files.slowed([factors[tier] for tier in TIERS])
        return replace(self, files=files, **times)

    def restrict(self, decisions: Sequence[Decision]) -> CostModel:
        """The cost model of some of the decisions, in the given order.

        Raises InvalidDecision for a decision that it does not have.
        """
        keep = [self.find(decision) for decision in decisions]
        owners = np.array(self.exit_path_decision)
        # For each exit path that stays: the new index of its decision, and its own old index.
        exit_paths = [
            (new, exit_path)
            for new, old in enumerate(keep)
            for exit_path in np.flatnonzero(owners == old).tolist()
        ]
        per_exit_path = (*PER_EXIT_PATH[1:], "joules") if self.joules else PER_EXIT_PATH[1:]
        columns = {
            name: tuple([getattr(self, name)[exit_path] for _, exit_path in exit_paths])
            for name in per_exit_path
        }
        columns |= {
            name: tuple(values[index] for index in keep)
            for name in PER_DECISION
            if (values := getattr(self, name))
        }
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


def list_allowed_decisions(profile: Profile, scenario: Scenario) -> tuple[Decision, ...]:
    """The valid decisions whose losses the scenario allows, and that keep its privacy limit."""
    allowance = scenario.allowance
    candidates = (
        *list_valid_decisions(profile, scenario.techniques),
        *(list_cascades(profile) if allowance.agreement else ()),
    )
    valid = tuple(each for each in candidates if allowance.allows(profile, each))
    limit = scenario.workload.max_similarity
    if limit >= 1:
        return valid

    measured = {name: info.reconstruction_ssim for name, info in profile.variants.items()}
    return tuple(
        each
        for each in valid
        if look_up_similarity(measured[each.variant], each, profile.end(each)) <= limit
    )


def list_valid_decisions(
    profile: Profile, techniques: Techniques = NO_TECHNIQUES
) -> tuple[Decision, ...]:
    """All combinations of variant, exit and cuts 0 <= p <= q <= end, such as 67 per variant for
    exits after 3, 5 and 7 stages.

    `techniques` adds codecs for decisions that use a link, and early exit for decisions with an
    earlier exit. Codecs for images are for decisions that send the input, if the profile has them.
    Codecs for tensors do not apply to image files. A model that is only a table has the decisions
    whose stages were measured on their tiers.
    """
    return tuple(
        Decision(
            model=profile.model,
            variant=variant,
            cuts=(p, q),
            exit=exit,
            early_exit=early,
            codec=codec,
        )
        for variant in profile.variants
        for exit, end in enumerate(profile.exit_ends)
        for early in (
            (False, True)
            if techniques.early_exit and exit > 0 and not _has_fitted_exits(profile, variant)
            else (False,)
        )
        for p in range(end + 1)
        for q in range(p, end + 1)
        if all(
            profile.variants[variant].can_run((p, q), stop)
            for stop in (profile.exit_ends[: exit + 1] if early else (end,))
        )
        # Only a decision that sends something has a choice of codecs. Its last sent cut is q if it
        # uses the cloud, else p.
        for codec in (
            _list_codecs(profile, variant, techniques, p, q if q < end else p)
            if p < end
            else ("identity",)
        )
    )


def _has_fitted_exits(profile: Profile, variant: str) -> bool:
    """Such exits have no thresholds. They answer in cascades."""
    info = profile.variants[variant]
    return bool(info.checks) and not info.exit_taken


def list_cascades(profile: Profile) -> tuple[Decision, ...]:
    """Each calibrated first step, followed by the full model: in the cloud, or with any partition
    point between device and edge.
    """
    end = profile.num_stages
    whole = Decision(
        model=profile.model,
        variant=profile.full_variant,
        cuts=(0, 0),
        exit=len(profile.exit_ends) - 1,
    )
    return tuple(
        replace(whole, cuts=cuts, first=(variant, exit))
        for variant, info in profile.variants.items()
        for exit, checks in enumerate(info.checks.get("validation", ()))
        if checks
        for cuts in ((0, 0), *((cut, end) for cut in range(end + 1)))
    )


def _list_codecs(
    profile: Profile, variant: str, techniques: Techniques, first_cut: int, last_cut: int
) -> tuple[str, ...]:
    """The codecs that change what is sent at these cuts, after identity."""
    if last_cut > 0 or profile.files is None:
        for_tensors = techniques.codecs
    else:
        for_tensors = ("identity",)
    measured = profile.variants[variant].codecs
    return for_tensors + tuple(
        codec for codec in techniques.image_codecs if first_cut == 0 and codec in measured
    )


def build_cost_model(
    profile: Profile,
    scenario: Scenario,
    decisions: Sequence[Decision] | None = None,
    split: str = "validation",
) -> CostModel:
    """The cost model of `decisions` (default: `list_allowed_decisions`), from the profile's
    measurements.

    Raises InvalidProfile if the profile is of another model or lacks a measurement that the
    scenario needs, and InvalidDecision for a decision that the profiled model cannot execute.
    """
    if profile.model != scenario.model:
        raise InvalidProfile(
            f"the profile is for model {profile.model!r}, but the scenario uses {scenario.model!r};"
            " profile that model"
        )

    _check_profile(profile, split)
    if scenario.goals.energy_joules and any(info.has_energy for info in profile.variants.values()):
        raise InvalidConfig(
            "goals.energy_joules limits modelled energy, but the profile has measured joules;"
            " remove the goal or that column"
        )

    chosen = list_allowed_decisions(profile, scenario) if decisions is None else tuple(decisions)
    for decision in chosen:
        _check_decision(profile, decision)

    # Each row has the values of PER_EXIT_PATH in that order, and each column becomes a field of the
    # cost model.
    target = scenario.lossy.agreement or DEFAULT_AGREEMENT
    exit_paths = [
        (index, *path)
        for index, decision in enumerate(chosen)
        for path in list_exit_paths(profile, decision, split, target)
    ]
    columns = zip(*exit_paths, strict=True) if exit_paths else [()] * len(PER_EXIT_PATH)
    per_exit_path: dict[str, Any] = dict(zip(PER_EXIT_PATH, columns, strict=True))
    if profile.evidence and split == "validation":
        # Measured accuracies of a few hundred examples would rank the choices by chance, and some
        # above the full model.
        accuracy = profile.variants[profile.full_variant].accuracy[split][-1]
        of_decisions = [
            1.0 if each.first is not None else estimate_agreement(profile, each) for each in chosen
        ]
        agreements = [of_decisions[owner] for owner in per_exit_path["exit_path_decision"]]
        errors = zip(per_exit_path["expected_error"], agreements, strict=True)
        per_exit_path["expected_error"] = tuple(
            error if agreement is None else 1 - accuracy * agreement for error, agreement in errors
        )

    topology = scenario.topology
    job = build_training_job(scenario, profile)
    return CostModel(
        model=profile.model,
        model_version=profile.model_version,
        tier_cores=_find_tier_cores(profile, scenario),
        speeds=profile.speeds,
        reference_s=tuple(_find_reference_times(profile).items()),
        exit_ends=profile.exit_ends,
        loss_levels=tuple(scenario.allowance.classify(profile, each) for each in chosen)
        if scenario.allowance.has_degradation
        else (),
        decisions=chosen,
        **per_exit_path,
        split=split,
        result_bytes=float(profile.result_bytes),
        overheads=profile.overheads,
        uplink=profile.uplink,
        wan=profile.wan,
        objective=scenario.objective,
        compute_power=topology.compute_power,
        radio_power=topology.radio_power,
        deadline_s=scenario.workload.deadline_s,
        job=job.traits if job is not None else None,
        files=_build_file_inputs(profile, split),
        similarity=_list_similarities(profile, chosen),
        queue_factors=scenario.queue_factors or USUAL_QUEUE_FACTORS,
        fleet_factors=scenario.fleet_factors,
        load_factors=scenario.load_factors,
        link_ranges=(
            compute_link_range(scenario, profile.uplink, "uplink"),
            compute_link_range(scenario, profile.wan, "wan"),
        ),
        shortest_gap_s=compute_shortest_gap_s(scenario),
        heartbeats_keep_radio_awake=topology.telemetry_period_s
        <= topology.radio_power.radio_states.tail_s,
        joules=_list_joules(
            profile, chosen, per_exit_path["exit_path_decision"], per_exit_path["exit_path_exit"]
        ),
        has_prices=scenario.goals.has_prices,
    )


def list_slowdowns(speed: Speed, variant: str, exit_ends: Sequence[int]) -> np.ndarray:
    """float64 [stages + exits]: the slowdown of each stage, and then of each head."""
    stages = speed.list_stage_slowdowns(variant, exit_ends[-1])
    return np.array(stages + [stages[end - 1] for end in exit_ends])


def _find_reference_times(profile: Profile) -> dict[str, tuple[float, ...]]:
    if profile.speeds is None:
        return {}
    reference_s = {}
    for name, info in profile.variants.items():
        times_s = info.stage_s["device"] + info.head_s["device"]
        reference_s[name] = tuple(
            (times_s / list_slowdowns(profile.speeds[0], name, profile.exit_ends)).tolist()
        )
    return reference_s


def _find_tier_cores(profile: Profile, scenario: Scenario) -> tuple[Cores, Cores, Cores] | None:
    device, edge, cloud = (profile.find_cores(scenario.topology, tier) for tier in TIERS)
    if device == edge == cloud == Cores():
        return None
    return (device, edge, cloud)


def _list_joules(
    profile: Profile, decisions: Sequence[Decision], owners: Sequence[int], exits: Sequence[int]
) -> tuple[float, ...]:
    """[V] energy from the profile's table; empty if it has none."""
    if not any(info.has_energy for info in profile.variants.values()):
        return ()
    chosen = [(decisions[owner], exit) for owner, exit in zip(owners, exits, strict=True)]
    return tuple(
        profile.variants[decision.variant].joules(decision.cuts, profile.exit_ends[exit])
        for decision, exit in chosen
    )


def _list_similarities(profile: Profile, decisions: Sequence[Decision]) -> tuple[float, ...]:
    if not any(info.reconstruction_ssim for info in profile.variants.values()):
        return ()
    return tuple(
        look_up_similarity(
            profile.variants[decision.variant].reconstruction_ssim, decision, profile.end(decision)
        )
        for decision in decisions
    )


def _build_file_inputs(profile: Profile, split: str) -> FileInputs | None:
    if profile.files is None:
        return None
    fixed_s, per_byte_s = zip(*(profile.files.decode_s[tier] for tier in TIERS), strict=True)
    return FileInputs(
        mean_bytes=profile.files.compute_mean_bytes(split),
        decode_s_per_byte=per_byte_s,
        decode_s=fixed_s,
    )


def _check_decision(profile: Profile, decision: Decision) -> None:
    variant = profile.variants.get(decision.variant)
    if decision.model != profile.model or variant is None:
        raise InvalidDecision(
            f"variant {decision.variant!r} of {decision.model!r} was not profiled; the profile has"
            f" {sorted(profile.variants)} of {profile.model!r}"
        )
    if decision.exit >= len(profile.exit_ends):
        raise InvalidDecision(
            f"exit {decision.exit} does not exist; exits are 0..{len(profile.exit_ends) - 1}"
        )

    end = profile.exit_ends[decision.exit]
    if decision.cuts[1] > end:
        raise InvalidDecision(
            f"partition points {decision.cuts} are after exit {decision.exit}, which needs {end}"
            " stages"
        )
    if decision.first is not None and replace(decision, cuts=(0, 0)) not in list_cascades(profile):
        raise InvalidDecision(f"the profile cannot calibrate the cascade {decision.label()}")
    if decision.codec not in ("identity", *variant.codecs):
        raise InvalidDecision(
            f"codec {decision.codec!r} was not profiled; the profile has"
            f" {', '.join(('identity', *variant.codecs))}"
        )


def _check_profile(profile: Profile, split: str) -> None:
    stages = profile.num_stages
    exits = len(profile.exit_ends)
    for name, variant in profile.variants.items():
        if split not in variant.accuracy:
            raise InvalidProfile(
                f"variant {name!r} has no accuracy on split {split!r}, only on"
                f" {sorted(variant.accuracy)}"
            )

        # Pairs of a length and the expected length. A table may have no stage times for a tier.
        sizes = [
            (len(variant.cut_bytes), stages + 1),
            (len(variant.leakage), stages + 1),
            (len(variant.accuracy[split]), exits),
        ]
        for tier in TIERS:
            measured = len(variant.stage_s.get(tier, ()))
            sizes += [
                (measured, 0 if profile.table and not measured else stages),
                (len(variant.head_s.get(tier, ())), exits),
            ]

        if any(got != expected for got, expected in sizes):
            raise InvalidProfile(
                f"variant {name!r} does not have {stages} stages, {stages + 1} cuts and {exits}"
                " exits on every tier"
            )
