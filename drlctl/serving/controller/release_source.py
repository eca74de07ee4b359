"""The controller's releases on disk: those that the operator orders, and those that it makes of a served bundle or a learner's.

A site has its own folder.  A controller that serves one bundle keeps releases without models: beside its key, else in the learner's
folder, else in a temporary one.  It does not sign them, so devices trust each bundle by its own signature.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.parse import quote

import msgspec

from drlctl.agents.learned.bundle import MANIFEST_NAME, Bundle, load_bundle
from drlctl.agents.learned.signature import UntrustedSigner, check_signature
from drlctl.agents.policy import Policy
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.artifacts.release import StoredRelease
from drlctl.runtime.errors import DrlctlError, InvalidBundle, InvalidConfig, InvalidRelease
from drlctl.runtime.files import locked, write_atomically
from drlctl.runtime.keys.keyring import Keyring
from drlctl.serving.controller.recorder import CANDIDATE_NAME
from drlctl.serving.controller.trial import TrialState
from drlctl.serving.decisions import LoadedPolicy, prepare, prepare_policy
from drlctl.serving.fallback import load_cost_model
from drlctl.serving.site.releases import ReleaseFolder, RolloutState, Way

log = logging.getLogger(__name__)

CLOCK_ERROR = timedelta(minutes=10)
"""How far a learner's clock may be ahead.  A candidate from the far future would make all later ones seem older."""


class Proposal(NamedTuple):
    """A release that should come into use."""

    loaded: LoadedPolicy
    way: Way
    trial: TrialState | None = None
    """From before a restart."""


class ReleaseSource:
    """Loads, verifies and makes releases, which is slow.  The arguments are those of DaemonConfig and Daemon.

    Raises InvalidBundle, InvalidProfile or InvalidRelease if there is nothing to start with, and InvalidConfig for a site in use.
    """

    def __init__(
        self,
        bundle: Path | None,
        site: Path | None = None,
        learning: Path | None = None,
        keys: Path | None = None,
        *,
        older: bool = False,
        make_policy: Callable[[CostModel], Policy] | None = None,
    ) -> None:
        self._bundle = bundle
        self._learning = learning
        self._keys = keys
        self._seen: object = None
        with ExitStack() as self._stack:
            if site is not None:
                self.folder = self._take_site(site)
                self.state, self.first = self._start_site()
            elif bundle is not None and make_policy is not None:
                self.folder = self._take(None)
                cost_model = load_cost_model(bundle, self.signers())
                self.state, self.first = RolloutState(), prepare_policy(make_policy(cost_model), cost_model)
            else:
                assert bundle is not None, "the configuration has a site or a bundle"
                self.state, self.first = self._start_bundle(load_bundle(bundle, self.signers()), older)
            self._stack = self._stack.pop_all()

    def close(self) -> None:
        """Let another controller have the folder."""
        self._stack.close()

    def signers(self) -> frozenset[str] | None:
        """Public keys that may sign the operator's bundles and releases; None if the daemon has no keys."""
        return Keyring(self._keys).signers() if self._keys is not None else None

    # ------------------------------------------------------------ the start

    def _take_site(self, site: Path) -> ReleaseFolder:
        folder = ReleaseFolder(site)
        if not folder.numbers():
            raise InvalidRelease(f"{site} has no release: make one with `drlctl release MODEL --site {site}`")
        try:
            self._stack.enter_context(locked(folder.path / ".controller", wait=False))
        except BlockingIOError:
            raise InvalidConfig(f"another controller serves {site}") from None
        return folder

    def _take(self, path: Path | None) -> ReleaseFolder:
        if path is not None:
            try:
                write_atomically(path / ".writable", b"")
                self._stack.enter_context(locked(path / ".controller", wait=False))
            except OSError as exc:
                log.warning("a restart forgets the trials and accepts older bundles, because %s cannot be used: %s", path, exc.strerror)
            else:
                return ReleaseFolder(path)
        return ReleaseFolder(Path(self._stack.enter_context(TemporaryDirectory(prefix="drlctl-releases-"))))

    def _start_site(self) -> tuple[RolloutState, LoadedPolicy]:
        """A release that was ordered meanwhile replaces one in use that is damaged."""
        state = self.folder.state()
        order = self.folder.last_order()
        is_ordered = order is not None and order.id > state.order_id
        try:
            if state.view.present:
                return state, self.load(state.view.present)
        except DrlctlError as exc:
            if not is_ordered:
                raise
            log.warning("release %d is not used: %s", state.view.present, exc)
        number = order.number if order is not None else self.folder.numbers()[-1]
        return RolloutState(order_id=order.id if order is not None else 0, earlier=state.earlier), self.load(number)

    def _start_bundle(self, bundle: Bundle, older: bool) -> tuple[RolloutState, LoadedPolicy]:
        """With the same bundle as before, the controller goes on where it was."""
        parent = self._keys or self._learning
        self.folder = self._take(parent / "served" / f"of-{quote(bundle.manifest.cost_model.model, safe='')}" if parent else None)
        newest = self.folder.newest("operator")
        if self._keys is not None and not older:
            _check_newer(bundle, newest, "`drlctl serve --older` accepts it")
        self._operators = self._publish_bundle(bundle)
        try:
            state = self.folder.state()
            if self._learning is not None and newest == self._operators.stored and state.view.present:
                return state, self.load(state.view.present)
        except DrlctlError as exc:
            log.warning("the controller starts with the operator's bundle: %s", exc)
        return RolloutState(), self._operators

    def resumed(self) -> Proposal | None:
        """The candidate from before the restart.  Raises like `load`."""
        if not self.state.view.candidate:
            return None
        try:
            trial = msgspec.json.decode(self.state.trial, type=TrialState | None)
        except msgspec.MsgspecError:  # another version of drlctl has written it, and the trial begins again
            trial = None
        return Proposal(self.load(self.state.view.candidate), self.state.way, trial)

    # ------------------------------------------------------------ the operator

    def load(self, number: int) -> LoadedPolicy:
        """A release of the folder, with its policy.  Raises InvalidRelease, InvalidBundle or InvalidProfile."""
        stored = self.folder.read(number, self.signers() if self._bundle is None else None)
        bundle = self.folder.bundle(stored.release)
        if self._bundle is not None and self._keys is not None and bundle.files is not None:
            ring = Keyring(self._keys)
            signers = ring.signers() | ring.learners(bundle.manifest.provenance.scenario)
            check_signature(bundle.files.manifest, bundle.files.signature, self.folder.path, signers)
        return prepare(msgspec.structs.replace(bundle, is_trusted=self._keys is not None), stored)

    def ordered(self, number: int, way: Way) -> Proposal:
        """The release of an order.  Raises like `load`."""
        loaded = self.load(number)
        assert loaded.stored is not None, "it is from the folder"
        self.folder.check_files(loaded.stored)
        return Proposal(loaded, way)

    def reloaded(self) -> Proposal:
        """The served bundle, as it is now.  Raises InvalidBundle or InvalidProfile."""
        if self._bundle is None:
            raise InvalidBundle("a site has no bundle to load again: `drlctl release` changes its policy")
        if self.first.bundle is None:
            raise InvalidBundle("a policy of your own is loaded only once: restart the controller to change it")
        bundle = load_bundle(self._bundle, self.signers())
        before = self._operators
        assert before.bundle is not None, "it is from a bundle"
        before.check_successor(prepare(bundle))
        self._operators = self._publish_bundle(bundle)
        for line in bundle.other_origin(before.bundle.manifest.provenance.scenario, before.cost_model):
            log.warning("%s", line)
        return Proposal(self._operators, "direct")

    def _publish_bundle(self, bundle: Bundle) -> LoadedPolicy:
        loaded = prepare(bundle)
        with self.folder.writing():
            stored = self.folder.newest("operator")
            if stored is None or not self.folder.has_bundle(stored, bundle):
                stored = self.folder.add("operator", (), bundle, None)
        return loaded._replace(stored=stored)

    # ------------------------------------------------------------ the learner

    def learned(self, present: LoadedPolicy) -> Proposal | None:
        """A release of the learner's bundle and the present models; None if there is no new one.  Raises InvalidBundle, once for each."""
        assert self._learning is not None
        assert present.bundle is not None
        assert present.stored is not None
        path = self._learning / CANDIDATE_NAME
        if not self._has_changed(path / MANIFEST_NAME):
            return None
        bundle = self._learners_bundle(path, present.bundle.manifest.provenance.scenario)
        newest = self.folder.newest("learner")
        if newest is not None and newest.release.bundle.digest == bundle.manifest.digest:
            return None
        if self._keys is not None:
            _check_newer(bundle, newest, "`drlctl adapt` makes a new one")
        loaded = prepare(bundle)
        present.check_candidate(loaded)
        key = Keyring(self._keys).own if self._bundle is None and self._keys is not None else None
        release = present.stored.release
        with self.folder.writing():
            return Proposal(loaded._replace(stored=self.folder.add("learner", release.models, bundle, key, release.moves)), "trial")

    def _has_changed(self, path: Path) -> bool:
        try:
            status = path.stat()
            state: object = (status.st_ino, status.st_mtime_ns)
        except FileNotFoundError:
            return False
        except OSError as exc:
            state = exc.errno
        has_changed = state != self._seen
        self._seen = state
        return has_changed

    def _learners_bundle(self, path: Path, scenario: str) -> Bundle:
        if self._keys is None:
            return load_bundle(path)
        ring = Keyring(self._keys)
        try:
            bundle = load_bundle(path, ring.signers() | ring.learners(scenario))
        except UntrustedSigner as exc:
            fix = f"drlctl keys allow learner KEY --role learner --scenario {scenario}"
            raise InvalidBundle(f"{path} is not signed by a learner of this scenario: allow the learner's key with `{fix}`") from exc
        if (made_at := bundle.manifest.provenance.created_at) > (datetime.now(UTC) + CLOCK_ERROR).isoformat(timespec="seconds"):
            raise InvalidBundle(f"{path} is from the future, {made_at[:40]}: set the clocks of learner and controller")
        return bundle


def _check_newer(bundle: Bundle, newest: StoredRelease | None, fix: str) -> None:
    """Raise InvalidBundle for a bundle that is older than its author's last one, so that nobody can bring an old one back."""
    made_at = bundle.manifest.provenance.created_at
    if newest is not None and made_at < newest.release.bundle.created_at:
        raise InvalidBundle(
            f"the bundle is from {made_at or 'an unknown time'}, and one from {newest.release.bundle.created_at} was in use: {fix}"
        )
