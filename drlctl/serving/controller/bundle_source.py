"""The daemon's policies on disk, and the keys that may sign them: the operator's bundle, and a learner's candidates."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from drlctl.agents.learned.bundle import MANIFEST_NAME, load_bundle
from drlctl.agents.learned.signature import UntrustedSigner
from drlctl.agents.policy import Policy
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.keyring import Keyring
from drlctl.serving.controller.newest import check_newest, remember
from drlctl.serving.controller.recorder import CANDIDATE_NAME
from drlctl.serving.decisions import LoadedPolicy, prepare, prepare_policy
from drlctl.serving.fallback import load_cost_model

CLOCK_ERROR = timedelta(minutes=10)
"""How far a learner's clock may be ahead.  A candidate from the far future would make all later ones seem older."""


@dataclass
class BundleSource:
    """Loads and verifies policies, which is slow.  The fields are those of DaemonConfig and Daemon."""

    bundle: Path
    learning: Path | None = None
    keys: Path | None = None
    older: bool = False
    make_policy: Callable[[CostModel], Policy] | None = None
    _seen: object = None

    def signers(self) -> frozenset[str] | None:
        """Public keys that may sign the operator's bundles; None if the daemon has no keys."""
        return Keyring(self.keys).signers() if self.keys is not None else None

    def operators(self) -> LoadedPolicy:
        """The operator's policy.  Raises InvalidBundle or InvalidProfile."""
        if self.make_policy is not None:
            cost_model = load_cost_model(self.bundle, self.signers())
            return prepare_policy(self.make_policy(cost_model), cost_model)
        bundle = load_bundle(self.bundle, self.signers())
        if self.keys is not None and not self.older:
            check_newest(self.keys, bundle)
        return prepare(bundle)

    def new_candidate(self, operators: LoadedPolicy) -> LoadedPolicy | None:
        """The learner's policy for the scenario of the operator's; None if there is no new one.  Raises InvalidBundle, once for each."""
        assert self.learning is not None
        assert operators.bundle is not None
        path = self.learning / CANDIDATE_NAME
        scenario = operators.bundle.manifest.provenance.scenario
        try:
            status = (path / MANIFEST_NAME).stat()
            state: object = (status.st_ino, status.st_mtime_ns)
        except FileNotFoundError:
            return None
        except OSError as exc:
            state = exc.errno
        if state == self._seen:
            return None
        self._seen = state
        if self.keys is None:
            return prepare(load_bundle(path))
        ring = Keyring(self.keys)
        try:
            bundle = load_bundle(path, ring.signers() | ring.learners(scenario))
        except UntrustedSigner as exc:
            fix = f"drlctl keys allow learner KEY --role learner --scenario {scenario}"
            raise InvalidBundle(f"{path} is not signed by a learner of this scenario: allow the learner's key with `{fix}`") from exc
        if (made_at := bundle.manifest.provenance.created_at) > (datetime.now(UTC) + CLOCK_ERROR).isoformat(timespec="seconds"):
            raise InvalidBundle(f"{path} is from the future, {made_at[:40]}: set the clocks of learner and controller")
        check_newest(self.keys, bundle, of_learner=True)
        return prepare(bundle)

    def remember(self, loaded: LoadedPolicy, *, of_learner: bool = False) -> None:
        """Refuse older bundles than this one from now on, if the daemon has keys."""
        if self.keys is not None and loaded.bundle is not None:
            remember(self.keys, loaded.bundle, of_learner=of_learner)
