"""The learned policy on a device: it decides requests in the device's own process, and is kept on disk for the next start.

A device with keys uses only bundles that a trainer has signed, or a learner of the bundle's scenario.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from drlctl.agents.learned.bundle import Bundle, BundleFiles, open_bundle, read_bundle
from drlctl.agents.learned.signature import check_signature
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import DrlctlError, InvalidBundle
from drlctl.runtime.files import read_json, replace_directory
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.messages import Decided, Observation, PolicyRef
from drlctl.runtime.profiling.reference import manifest_profile
from drlctl.runtime.protocol.policy import DevicePolicy, OwnDecision
from drlctl.serving.decisions import GuardedPolicy, prepare
from drlctl.serving.drift import MAX_DRIFT
from drlctl.serving.fallback import DeviceFallback
from drlctl.serving.generalist import generalist_for

log = logging.getLogger(__name__)

SOURCE_NAME = "source.json"
RECEIVED = Path("BUNDLE")
"""What errors call a bundle that came from the controller."""


class BundleOnDevice:
    """A bundle's policy with the checks of decisions.py.  During drift, its fallback decides."""

    def __init__(self, bundle: Bundle, max_drift: float = MAX_DRIFT) -> None:
        """Raises InvalidProfile if the bundle has no decision for the device alone."""
        loaded = prepare(bundle)
        ref = loaded.ref(max_drift)
        assert ref is not None, "a device gets its bundles from files"
        self.ref = ref
        self.bundle = bundle
        self.model = loaded.cost_model.model
        self.fallback = DeviceFallback(loaded.cost_model, max_drift)
        self._guarded = GuardedPolicy(loaded)

    def decide(self, observation: Observation) -> OwnDecision:
        """Decide one request."""
        started_s = time.perf_counter()
        message, reason = self._guarded.answer(observation, self.fallback)
        return OwnDecision(message.decision if isinstance(message, Decided) else None, reason, time.perf_counter() - started_s)


class _Source(msgspec.Struct, frozen=True, kw_only=True):
    """The content of SOURCE_NAME, beside the files of the kept bundle."""

    controller: str
    ref: PolicyRef


@dataclass(frozen=True)
class DeviceBundles:
    """The sources of a device's policies: its controller, a folder with the controller's last policy, and a bundle of its own."""

    controller: str = ""
    folder: Path | None = None
    bundle: Path | None = None
    keys: Path | None = None
    """Folder of the keyring; None if signatures do not matter."""
    scenario: Scenario | None = None
    """If given, a device without a bundle of its own makes the generalist for its first model, with this objective."""

    def load(self, ref: PolicyRef, files: Sequence[bytes], models: Sequence[Manifest]) -> BundleOnDevice:
        """The policy in the files that the controller has sent.  Raises InvalidBundle or InvalidProfile."""
        if len(files) != len(BundleFiles._fields):
            raise InvalidBundle(f"expected the {len(BundleFiles._fields)} files of a bundle, got {len(files)}")
        bundle = self._verified(BundleFiles(*files), RECEIVED, models)
        if bundle.manifest.digest != ref.digest:
            raise InvalidBundle(f"expected the bundle {ref.digest[:12]}, got {bundle.manifest.digest[:12]}")
        return BundleOnDevice(bundle, ref.max_drift)

    def save(self, policy: DevicePolicy | None) -> None:
        """Keep the policy for the next start; None: forget the kept one.  Raises OSError."""
        if self.folder is None:
            return
        if isinstance(policy, BundleOnDevice) and policy.bundle.files is not None:
            source = msgspec.json.encode(_Source(controller=self._controller_name, ref=policy.ref))
            replace_directory(self.folder, {**policy.bundle.files.by_name(), SOURCE_NAME: source})
        elif (self.folder / SOURCE_NAME).exists():
            shutil.rmtree(self.folder)

    def first(self, models: Sequence[Manifest]) -> BundleOnDevice | None:
        """The last policy of this controller, or else the device's own bundle.  Raises InvalidBundle or InvalidProfile for the latter."""
        own = BundleOnDevice(self._verified(read_bundle(self.bundle), self.bundle, models)) if self.bundle is not None else None
        return self._kept(models) or own or self._generalist(models)

    def _generalist(self, models: Sequence[Manifest]) -> BundleOnDevice | None:
        """From the manifest alone, because a slow device would need minutes to test codecs on the model's examples."""
        return BundleOnDevice(generalist_for(manifest_profile(models[0]), self.scenario)) if self.scenario is not None and models else None

    def _kept(self, models: Sequence[Manifest]) -> BundleOnDevice | None:
        if self.folder is None or not (self.folder / SOURCE_NAME).exists():
            return None
        try:
            source = read_json(self.folder / SOURCE_NAME, _Source, "the source of a policy", error=InvalidBundle)
            return self.load(source.ref, read_bundle(self.folder), models) if source.controller == self._controller_name else None
        except DrlctlError as exc:
            log.warning("the policy in %s is not used: %s", self.folder, exc)
            return None

    @property
    def _controller_name(self) -> str:
        """The controller's key, which stays when its address changes; else its address."""
        place, key = split_address(self.controller)
        return key or place

    def _verified(self, files: BundleFiles, path: Path, models: Sequence[Manifest]) -> Bundle:
        ring = Keyring(self.keys) if self.keys is not None else None
        bundle = open_bundle(files, path, ring.signers() | ring.learners() if ring is not None else None)
        if ring is not None:  # a learner is trusted for one scenario, which only the opened bundle tells
            check_signature(files.manifest, files.signature, path, ring.signers() | ring.learners(bundle.manifest.provenance.scenario))
        name = bundle.manifest.cost_model.model
        manifest = next((manifest for manifest in models if manifest.model == name), None)
        if manifest is None:
            raise InvalidBundle(f"the bundle is for model {name!r}, but the device has {', '.join(one.model for one in models)}")
        bundle.check_built(manifest)
        return bundle
