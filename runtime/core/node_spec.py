"""The properties of a node, and the models that it serves."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import (
    DEFAULT_ALLOWANCE,
    Allowance,
    find_techniques,
    name_choice,
)
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, UnknownModel
from drlctl.runtime.inference.batching import DEFAULT_BATCHING, BatchingConfig
from drlctl.runtime.inference.tenancy import ONE_TENANT, TenancyConfig
from drlctl.runtime.messages import MAX_NAME_CHARS, TIERS, Decision, Tier
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.transport.codecs import is_for_video
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload, pack


class NodeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Properties of a node that only a release of other settings changes."""

    name: str
    tier: Tier
    pid: int
    host: str = ""
    processor: str = ""
    slowdown: float
    """The emulated slowdown: 1 on real hosts, and more on emulated tiers.

    The measured slowdown (`Capacity.slowdown`) comes on top of it.
    """
    time_factor: float = 1.0
    """The factor in `slowdown` by which this node differs from the default machine of its tier."""
    has_emulated_link: bool = False
    """Whether the node has an emulated link. Used only for its status."""
    has_fixed_times: bool = False
    """Whether computations take the expected time, because the tier is emulated or simulated."""
    cores: int = 1
    """The most workers, each of which computes one job at a time."""
    backend_workers: int = 1
    """The same for a model that a backend computes."""
    max_waiting: int
    max_input_bytes: float = math.inf
    tenancy: TenancyConfig = ONE_TENANT
    batching: BatchingConfig = DEFAULT_BATCHING
    fixed_fractions: dict[str, dict[str, float]] = {}
    """`HostedModel.key` -> variant -> share of a run's time that a batch takes only once.

    The shares come from a simulator's profile.
    """
    upstream_slowdowns: tuple[float, ...] = ()
    """The emulated slowdowns of the usual machines of the upstream tiers, nearest first."""
    has_video: bool = False
    """Whether its workers have the video codecs."""
    has_compact: bool = False
    """Whether they have the codec `compact`, which needs real tensors."""
    instance: str = ""
    """Random digits that distinguish this process from all others; if empty, `name` is used."""


def describe_other_version(holder: str, model: str, got: str, expected: str) -> str:
    """The message about a node with another version of a model.

    `holder`: that node, such as "the edge".
    """
    return (
        f"{holder} has version {got} of {model}, expected {expected}; `drlctl status` shows why a"
        " node lacks the release"
    )


DEVICE, EDGE, CLOUD = range(3)
"""Indices into TIERS."""

# This value is a judgement, and does not come from a measurement.
MAX_PLANS = 1024
"""The most plans that a model keeps.

Decisions come from clients, who could otherwise fill the memory. At the limit all plans are
forgotten, so with fewer than a policy has actions they would be computed again and again.
"""


class Plan(msgspec.Struct, frozen=True):
    """A valid decision, with what it asks of each tier."""

    decision: Decision
    losses: str
    """The name of its lossy choice; empty if it is exact."""
    top: int
    """The tier that computes the exit."""
    has_stages: tuple[bool, bool, bool]
    reference_s: tuple[float, ...]
    """Each tier's reference time for a typical input."""


@dataclass(eq=False)
class HostedModel:
    """One version of a model on a node. A request keeps it from its arrival to its response."""

    key: str
    """Its name in jobs, and that of its engine.

    That is the model's name, or `name@version` if it came with a release.
    """
    manifest: Manifest
    version: str
    used_at_s: float = -math.inf
    """When a request or a release last needed it."""
    allowance: Allowance = DEFAULT_ALLOWANCE
    """On a device: the losses that its owner and its audits allowed at the last request."""

    _plans: dict[Decision, Plan] = field(default_factory=dict)
    _levels: dict[tuple[Allowance, Decision], LossLevel] = field(default_factory=dict)

    def classify(self, decision: Decision) -> LossLevel:
        """The level of a valid decision under the present allowance."""
        key = self.allowance, decision
        if key not in self._levels:
            if len(self._levels) >= MAX_PLANS:
                self._levels.clear()
            self._levels[key] = self.allowance.classify(self.manifest, decision)
        return self._levels[key]

    def plan(self, decision: Decision) -> Plan:
        """The plan of a decision. Raises InvalidInput if the model cannot carry it out."""
        plan = self._plans.get(decision)
        if plan is None:
            self.manifest.check(decision)
            if len(self._plans) >= MAX_PLANS:
                self._plans.clear()
            p, q = decision.cuts
            end = self.manifest.end(decision)
            if is_for_video(decision.codec) and decision.cuts not in ((0, 0), (0, end)):
                raise InvalidDecision(
                    f"{decision.codec} sends the input to one server, so the partition points must"
                    f" be d0-e{end} or d0-e0; got {decision.label()}"
                )
            plan = self._plans[decision] = Plan(
                decision=replace(decision, route=""),
                losses=name_choice(find_techniques(self.manifest, decision)),
                top=(p < end) + (q < end),
                has_stages=(p > 0, q > p, end > q),
                reference_s=tuple(self.manifest.expected_s(decision, tier) for tier in TIERS),
            )
        return plan

    def estimate_rest_on_device_s(self, plan: Plan) -> float:
        """The reference time of a device for the stages that a plan offloads."""
        end = self.manifest.end(plan.decision)
        codec = IDENTITY if is_for_video(plan.decision.codec) else plan.decision.codec
        whole = self.plan(replace(plan.decision, cuts=(end, end), codec=codec))
        return whole.reference_s[DEVICE] - plan.reference_s[DEVICE]

    @cached_property
    def manifest_payload(self) -> Payload:
        """The manifest as JSON in one uint8 tensor, as clients get it."""
        return pack([np.frombuffer(msgspec.json.encode(self.manifest), np.uint8)])


class HostedModels:
    """The models of a node.

    Each has one version in use, and may have others. Raises InvalidConfig for none, or for two of
    one name.
    """

    def __init__(
        self, manifests: Sequence[Manifest | HostedModel], versions: dict[str, str] | None = None
    ) -> None:
        """Hold these models, and put them in use.

        `versions` is for manifests that only stand for the models, as in a simulator. By default,
        each manifest's own version counts.
        """
        models = [
            one
            if isinstance(one, HostedModel)
            else HostedModel(one.model, one, versions[one.model] if versions else one.version)
            for one in manifests
        ]
        names = [hosted.manifest.model for hosted in models]
        if not names or len(set(names)) != len(names):
            raise InvalidConfig(
                "a node needs at least one model, and different names for all; got"
                f" {', '.join(names) or 'none'}"
            )

        self.held = {(hosted.manifest.model, hosted.version): hosted for hosted in models}
        """All versions that the node holds, by model name and version."""
        self.in_use: dict[str, HostedModel] = {}
        self.versions: dict[str, str] = {}
        """Model -> its version in use. It is changed in place."""
        self.other_versions: tuple[str, ...] = ()
        self.use(models)

    def __iter__(self) -> Iterator[Manifest]:
        return (hosted.manifest for hosted in self.in_use.values())

    def hold(self, hosted: HostedModel) -> None:
        """Hold a further version."""
        self.held[hosted.manifest.model, hosted.version] = hosted
        self._list_others()

    def drop(self, hosted: HostedModel) -> None:
        """Forget a version that is not in use."""
        del self.held[hosted.manifest.model, hosted.version]
        self._list_others()

    def use(self, models: Collection[HostedModel]) -> None:
        """Serve these versions to requests that name no version."""
        self.in_use = {hosted.manifest.model: hosted for hosted in models}
        self.versions.update((name, hosted.version) for name, hosted in self.in_use.items())
        for name in self.versions.keys() - self.in_use.keys():
            del self.versions[name]
        self._list_others()

    def _list_others(self) -> None:
        self.other_versions = tuple(
            version for name, version in self.held if self.versions.get(name) != version
        )

    @property
    def names(self) -> tuple[str, ...]:
        """Names in the order of the configuration, or of the release."""
        return tuple(self.in_use)

    def find(self, name: str) -> HostedModel:
        """The version in use of a model. Raises UnknownModel with the names of all models."""
        hosted = self.in_use.get(name)
        if hosted is None:
            raise UnknownModel(
                f"model {name[:MAX_NAME_CHARS]!r} does not exist; this node has"
                f" {', '.join(self.in_use)}"
            )
        return hosted
