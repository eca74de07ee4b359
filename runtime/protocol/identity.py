"""The constant properties of a node, and the models that it serves."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidConfig, UnknownModel
from drlctl.runtime.inference.batching import NO_BATCHING, BatchingConfig
from drlctl.runtime.inference.tenancy import ONE_TENANT, TenancyConfig
from drlctl.runtime.messages import MAX_NAME_CHARS, Decision, Tier


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """Properties of a node that do not change while it runs."""

    name: str
    tier: Tier
    pid: int
    host: str = ""
    processor: str = ""
    slowdown: float
    """1 on real hosts; more on emulated tiers."""
    has_emulated_link: bool = False
    """For its status only."""
    has_fixed_times: bool = False
    """Whether computations take the expected time, because the tier is emulated or simulated."""
    cores: int = 1
    """Number of workers, each of which computes one job at a time."""
    max_waiting: int
    max_input_bytes: float = math.inf
    tenancy: TenancyConfig = ONE_TENANT
    max_similarity: float = 1.0
    """Device only: the privacy limit of all requests. A tenant or a request may have a stricter one."""
    batching: BatchingConfig = NO_BATCHING
    fixed_fractions: dict[str, dict[str, float]] = {}
    """Model -> variant -> share of a run's time that a batch takes only once; needed for batches."""
    slowdowns_above: tuple[float, ...] = ()
    """Slowdowns of the tiers above, nearest first."""
    instance: str = ""
    """Random digits that tell this process from all others; empty: its name does."""


def other_version_text(holder: str, model: str, got: str, expected: str) -> str:
    """The message about a node with another version of a model. `holder`: that node, such as "the edge"."""
    return (
        f"{holder} has version {got} of {model}, expected {expected}; copy one folder of the model to all hosts,"
        " give it to --model-dir or `drlctl models add`, and restart the nodes"
    )


class HostedModels:
    """The manifests of a node's models by name. Raises InvalidConfig for none, or for two with the same name."""

    def __init__(self, manifests: Sequence[Manifest], versions: dict[str, str] | None = None) -> None:
        """`versions`: for manifests that only stand for the models, as in a simulator; None: their own."""
        self._manifests = {manifest.model: manifest for manifest in manifests}
        if not manifests or len(self._manifests) != len(manifests):
            got = ", ".join(manifest.model for manifest in manifests) or "none"
            raise InvalidConfig(f"a node needs at least one model, and different names for all; got {got}")
        self.versions = versions or {manifest.model: manifest.version for manifest in manifests}
        """Model -> its version."""

    def __iter__(self) -> Iterator[Manifest]:
        return iter(self._manifests.values())

    def add(self, manifest: Manifest) -> None:
        """Serve a further model."""
        self._manifests[manifest.model] = manifest
        self.versions[manifest.model] = manifest.version

    @property
    def names(self) -> tuple[str, ...]:
        """Names in the order of the configuration."""
        return tuple(self._manifests)

    def find(self, name: str) -> Manifest:
        """The manifest of a model. Raises UnknownModel with the names of all models."""
        manifest = self._manifests.get(name)
        if manifest is None:
            raise UnknownModel(f"model {name[:MAX_NAME_CHARS]!r} does not exist; this node has {', '.join(self._manifests)}")
        return manifest

    def of(self, decision: Decision) -> Manifest:
        """The manifest for a decision that was checked."""
        return self._manifests[decision.model]

    def check(self, decision: Decision) -> Manifest:
        """The manifest for a decision from outside. Raises UnknownModel or InvalidDecision if the decision cannot be carried out."""
        manifest = self.find(decision.model)
        manifest.check(decision)
        return manifest
