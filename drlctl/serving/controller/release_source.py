"""The controller's releases on disk: those of a site, or in a temporary folder those that it makes of a served bundle."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import msgspec

from drlctl.agents.learned.bundle import load_bundle
from drlctl.runtime.artifacts.release import Release, StoredRelease
from drlctl.runtime.errors import DrlctlError, InvalidBundle, InvalidConfig, InvalidRelease
from drlctl.runtime.files import locked
from drlctl.runtime.keys.keyring import Keyring
from drlctl.serving.controller.candidate import LoadedRelease
from drlctl.serving.controller.trial import TrialState
from drlctl.serving.model_policy import ModelPolicy
from drlctl.serving.site.releases import ReleaseFolder, RolloutState, Way

log = logging.getLogger(__name__)


class Proposal(NamedTuple):
    """A release that should come into use."""

    loaded: LoadedRelease
    way: Way
    trial: TrialState | None = None
    """From before a restart."""


class ReleaseSource:
    """Loads, verifies and makes releases, which is slow.  The arguments are those of DaemonConfig and Daemon.

    Raises InvalidBundle, InvalidProfile or InvalidRelease if there is nothing to start with, and InvalidConfig for a site in use.
    """

    def __init__(self, bundle: Path | None, site: Path | None = None, keys: Path | None = None) -> None:
        self._bundle = bundle
        self._keys = keys
        with ExitStack() as self._stack:
            if site is not None:
                self.folder = self._take_site(site)
                self.state, self.first = self._start_site()
            else:
                self.folder = ReleaseFolder(Path(self._stack.enter_context(TemporaryDirectory(prefix="drlctl-releases-"))))
                self.state, self.first = RolloutState(), self.reloaded().loaded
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

    def _start_site(self) -> tuple[RolloutState, LoadedRelease]:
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

    def load(self, number: int) -> LoadedRelease:
        """A release of the folder, with its policies.  Raises InvalidRelease, InvalidBundle or InvalidProfile."""
        stored = self.folder.read(number, self.signers())
        return LoadedRelease(stored, {model: self.folder.policy(stored.release, model) for model in stored.release.policies})

    def ordered(self, number: int, way: Way) -> Proposal:
        """The release of an order.  Raises like `load`."""
        loaded = self.load(number)
        self.folder.check_files(StoredRelease(loaded.release, loaded.file))
        return Proposal(loaded, way)

    def reloaded(self) -> Proposal:
        """The served bundle, as it is now.  Raises InvalidBundle or InvalidProfile."""
        if self._bundle is None:
            raise InvalidBundle("a site has no bundle to load again: `drlctl release` changes its policy")
        policy = ModelPolicy(load_bundle(self._bundle, self.signers()))
        key = Keyring(self._keys).own if self._keys is not None else None
        with self.folder.writing():
            stored = self.folder.add(Release(number=1, models=(), policies={policy.cost_model.model: self.folder.add_policy(policy)}), key)
        return Proposal(self.load(stored.release.number), "direct")
