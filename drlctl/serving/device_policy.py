"""The learned policy on a device: it decides requests in the device's own process.

A device with keys uses only bundles that a trainer has signed, alone or in a release, or a learner of the bundle's scenario.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from drlctl.agents.learned.bundle import Bundle, BundleFiles, open_bundle, read_bundle
from drlctl.agents.learned.signature import check_signature
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.messages import Decided, Observation
from drlctl.runtime.profiling.reference import manifest_profile
from drlctl.runtime.protocol.policy import OwnDecision
from drlctl.serving.decisions import GuardedPolicy, prepare
from drlctl.serving.drift import MAX_DRIFT
from drlctl.serving.fallback import DeviceFallback
from drlctl.serving.generalist import generalist_for

log = logging.getLogger(__name__)

RECEIVED = Path("BUNDLE")
"""What errors call a bundle that came from the controller."""


class BundleOnDevice:
    """A bundle's policy with the checks of decisions.py.  During drift, its fallback decides."""

    def __init__(self, bundle: Bundle, max_drift: float = MAX_DRIFT) -> None:
        """Raises InvalidProfile if the bundle has no decision for the device alone."""
        loaded = prepare(bundle)
        self.digest = loaded.digest
        self.model = loaded.cost_model.model
        self.fallback = DeviceFallback(loaded.cost_model, max_drift)
        self._guarded = GuardedPolicy(loaded)

    def decide(self, observation: Observation) -> OwnDecision:
        """Decide one request."""
        started_s = time.perf_counter()
        message, reason = self._guarded.answer(observation, self.fallback)
        return OwnDecision(message.decision if isinstance(message, Decided) else None, reason, time.perf_counter() - started_s)


@dataclass(frozen=True)
class DeviceBundles:
    """The sources of a device's policies: the releases of its controller, and a bundle of its own."""

    bundle: Path | None = None
    keys: Path | None = None
    """Folder of the keyring; None if signatures do not matter."""
    scenario: Scenario | None = None
    """If given, a device without a bundle of its own makes the generalist for its first model, with this objective."""
    allowance: Allowance = DEFAULT_ALLOWANCE

    def load(self, files: Sequence[bytes], models: Sequence[Manifest], max_drift: float, *, is_trusted: bool) -> BundleOnDevice:
        """As `PolicyStore.load`.  Raises InvalidBundle or InvalidProfile."""
        if len(files) != len(BundleFiles._fields):
            raise InvalidBundle(f"expected the {len(BundleFiles._fields)} files of a bundle, got {len(files)}")
        return BundleOnDevice(self._verified(BundleFiles(*files), RECEIVED, models, is_trusted=is_trusted), max_drift)

    def own(self, models: Sequence[Manifest]) -> BundleOnDevice | None:
        """The device's own bundle, else the generalist if it has a scenario.  Raises InvalidBundle or InvalidProfile.

        The generalist is made from the manifest alone, because a slow device would need minutes to test codecs on the model's examples.
        """
        if self.bundle is not None:
            return BundleOnDevice(self._verified(read_bundle(self.bundle), self.bundle, models))
        return BundleOnDevice(generalist_for(manifest_profile(models[0]), self.scenario)) if self.scenario is not None and models else None

    def _verified(self, files: BundleFiles, path: Path, models: Sequence[Manifest], *, is_trusted: bool = False) -> Bundle:
        ring = Keyring(self.keys) if self.keys is not None and not is_trusted else None
        bundle = open_bundle(files, path, ring.signers() | ring.learners() if ring is not None else None)
        if ring is not None:  # a learner is trusted for one scenario, which only the opened bundle tells
            check_signature(files.manifest, files.signature, path, ring.signers() | ring.learners(bundle.manifest.provenance.scenario))
        name = bundle.manifest.cost_model.model
        manifest = next((manifest for manifest in models if manifest.model == name), None)
        if manifest is None:
            raise InvalidBundle(f"the bundle is for model {name!r}, but the device has {', '.join(one.model for one in models)}")
        bundle.check_built(manifest)
        return self._keep_allowed(bundle, manifest)

    def _keep_allowed(self, bundle: Bundle, manifest: Manifest) -> Bundle:
        """The network scores each candidate, so a policy that was trained with more losses can choose among the remaining ones."""
        cost_model = bundle.manifest.cost_model
        allowed = [decision for decision in cost_model.decisions if self.allowance.allows(manifest, decision)]
        if len(allowed) == cost_model.num_decisions:
            return bundle
        log.warning("only %d of the policy's %d decisions keep to the allowed losses", len(allowed), cost_model.num_decisions)
        return bundle.fitted(cost_model.restrict(allowed))
