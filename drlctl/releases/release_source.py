"""Loads a site's releases for the controller: the one to start with, and those that are ordered.

An order is the operator's instruction to bring a release into use, as `drlctl release` and
`drlctl rollback` leave it in the folder. Releases are numbered, and the number 0 stands for none.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from drlctl.releases.candidate import LoadedRelease
from drlctl.runtime.artifacts.release import StoredRelease
from drlctl.runtime.errors import DrlctlError, InvalidRelease
from drlctl.runtime.host.advice import quote
from drlctl.runtime.keys.keyring import Keyring
from drlctl.site.folder import occupy
from drlctl.site.releases import ReleaseFolder, RolloutState
from drlctl.site.site_config import read_limits

log = logging.getLogger(__name__)


class ReleaseSource:
    """Loads and verifies releases, which is slow.

    Raises InvalidBundle, InvalidProfile or InvalidRelease if there is nothing to start with, and
    InvalidConfig for a site in use.
    """

    def __init__(self, site: Path) -> None:
        self._keys = site / "keys"
        self.folder = ReleaseFolder(site)
        if not self.folder.numbers():
            raise InvalidRelease(
                f"{site} has no release: make one with `drlctl release MODEL --site {quote(site)}`"
            )

        with ExitStack() as stack:
            stack.enter_context(occupy(self.folder.path, f"another controller serves {site}"))
            self.state, self.first = self._start_site()
            """The state of the rollout at the start, and the release to start with."""
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Let another controller have the folder."""
        self._stack.close()

    # ------------------------------------------------------------ the start

    def _start_site(self) -> tuple[RolloutState, LoadedRelease]:
        """The state and the release to start with.

        If the release in use is damaged, a newly ordered one replaces it.
        """
        state = self.folder.state()
        order = self.folder.read_last_order()
        try:
            if state.view.present:
                return state, self.load(state.view.present)
        except DrlctlError as exc:
            if order.id <= state.order_id:  # no order is new
                raise
            log.warning("release %d is not used: %s", state.view.present, exc)

        # No release is in use yet, or it is damaged. Start with the one that was ordered last, or
        # else with the newest.
        number = order.number or self.folder.numbers()[-1]
        return RolloutState(order_id=order.id, earlier=state.earlier), self.load(number)

    # ------------------------------------------------------------ the operator

    def load(self, number: int) -> LoadedRelease:
        """A release of the folder, with its policies.

        Raises InvalidRelease, InvalidBundle or InvalidProfile.
        """
        stored = self.folder.read(number, Keyring(self._keys).read_signers())
        release = stored.release
        policies = {model: self.folder.policy(release, model) for model in release.policies}
        allowance = read_limits(release.site_config).allowance
        for each in release.models:
            with suppress(DrlctlError):  # no node loads such a model, so it has no requests
                manifest = self.folder.manifest(each)
                policies[each.model] = policies[each.model].add_offered_actions(manifest, allowance)
        return LoadedRelease(stored, policies)

    def read_limits(self) -> bytes:
        """The limits of the last order, for Rollouts.

        They need only the release's signed document. Empty if that is unreadable.
        """
        try:
            number = self.folder.read_last_order().number or self.first.release.number
            stored = self.folder.read(number, Keyring(self._keys).read_signers())
            return msgspec.json.encode(read_limits(stored.release.site_config))
        except DrlctlError as exc:
            log.warning("the nodes keep their limits: %s", exc)
            return b""

    def load_ordered(self, number: int) -> LoadedRelease:
        """Like `load`, and check that nodes can fetch all files of the release."""
        loaded = self.load(number)
        self.folder.check_files(StoredRelease(loaded.release, loaded.file))
        return loaded
