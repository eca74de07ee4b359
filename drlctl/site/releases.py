"""The releases in a site's folder, the operator's last order, and the controller's progress.

An order tells the controller which release to bring into use. The release in use is called the
present one. The three kinds of JSON files each have a spare copy, which is read if the file is
damaged.

releases/NUMBER.json     a signed release
releases/order.json      the operator's last order; commands write it
releases/rollout.json    the release in use, the candidate and its canary; the controller writes it
files/SHA256             the files of the releases
models/SHA256            a copy of each released model's folder, by the hash of its manifest; nodes
                         cannot fetch its examples
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy, open_policy, pack_policy
from drlctl.runtime.artifacts.manifest import (
    MANIFEST_NAME,
    Manifest,
    StoredFile,
    load_manifest,
    parse_manifest,
    read_stored,
)
from drlctl.runtime.artifacts.release import (
    Release,
    ReleasedModel,
    ReleasedPolicy,
    StoredRelease,
    is_signed_by,
    read_release,
    write_release,
)
from drlctl.runtime.artifacts.store import ArtifactStore, list_stored_files
from drlctl.runtime.errors import (
    InvalidBundle,
    InvalidConfig,
    InvalidRelease,
    NotStored,
    UnknownModel,
    describe_unknown_name,
)
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.keys.keyring import Keyring, has_key
from drlctl.runtime.messages import RolloutView
from drlctl.runtime.storage.files import (
    copy_files,
    encode_json,
    get_spare_path,
    hold_lock,
    read_with_spare,
    write_json,
    write_with_spare,
)
from drlctl.runtime.storage.newer_data import UPGRADE
from drlctl.site.folder import RELEASES_NAME

RESTORE_FILE = "restore it from a backup, or from the folder files/ of a device"
NUM_KEPT = 5
"""Number of the newest releases whose files are kept.

As many releases that were in use are kept too.
"""
RESERVE_BYTES = 1 << 20
"""Room that a new model must leave on the disk, so that a rollback or a limit can be saved."""
_RELEASE_FILE = re.compile(r"[0-9]+\.(json|spare)")
_SHA256 = "[0-9a-f]" * 64

RolloutMode = Literal["trial", "direct", "back"]
"""How a release comes into use: after a canary, as soon as the nodes hold it, or as a rollback."""


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's order to bring a release into use.

    If it is in use already, the order withdraws the candidate.
    """

    id: int
    """Counts the orders."""
    number: int
    """The number of the release."""
    mode: RolloutMode
    base: int = 0
    """The number of the release that the operator meant to change; 0 for none."""


class RolloutState(msgspec.Struct, frozen=True, kw_only=True):
    """All that a controller needs to go on after a restart."""

    order_id: int = 0
    """The id of the last order that the controller has taken up."""
    earlier: tuple[int, ...] = ()
    """The releases to which rollbacks lead, the next one last."""
    mode: RolloutMode = "direct"
    """The rollout mode of the candidate."""
    canary: msgspec.Raw = msgspec.field(name="trial", default=msgspec.Raw(b"null"))
    """The candidate's CanaryState."""
    view: RolloutView = RolloutView()
    """The numbers of the present release and the candidate, what the nodes run, and the news.

    The number 0 stands for none.
    """
    has_failed: bool = False
    """Whether `view.news` reports a failure."""


class ReleaseFolder:
    """The releases below `folder`. Several processes may use it at once."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / RELEASES_NAME
        self._files = folder / "files"
        self._models = folder / "models"
        self.store = ArtifactStore(self._files, sys.maxsize)

    # ------------------------------------------------------------ reading

    def numbers(self) -> list[int]:
        """The numbers of all releases, the newest last."""
        return sorted({int(path.stem) for path in self._list_release_files()})

    def _list_release_files(self) -> list[Path]:
        return [path for path in self.path.glob("*.*") if _RELEASE_FILE.fullmatch(path.name)]

    def read(self, number: int, signers: frozenset[str] | None = None) -> StoredRelease:
        """A release.

        `signers`: public keys, one of which must have signed it; None: that does not matter. Raises
        InvalidRelease and NewerFormat.
        """
        path = self.path / f"{number}.json"
        try:
            return self._read_file(path, number, signers)
        except InvalidRelease:
            with suppress(InvalidRelease):
                return self._read_file(get_spare_path(path), number, signers)
            raise

    def _read_file(self, path: Path, number: int, signers: frozenset[str] | None) -> StoredRelease:
        try:
            data = path.read_bytes()
            release = read_release(data, path)
        except (OSError, InvalidRelease) as exc:
            raise InvalidRelease(
                f"cannot read release {number} from {path}: {exc}; restore it from a backup"
            ) from exc

        if release.number != number or (signers is not None and not is_signed_by(data, signers)):
            raise InvalidRelease(
                f"{path} was changed, or no trusted key has signed it; make it again with `drlctl"
                " release`"
            )
        return StoredRelease(release, _describe_file("release", data))

    def read_intact(self, numbers: Sequence[int]) -> Iterator[StoredRelease]:
        """Read the releases with these numbers, and skip damaged ones."""
        for number in numbers:
            with suppress(InvalidRelease):  # whoever needs a damaged one gets the error
                yield self.read(number)

    def policy(self, release: Release, model: str) -> ModelPolicy:
        """The policy of one of a release's models.

        Raises InvalidRelease, and UnknownModel like `manifest`.
        """
        if model not in release.policies:
            raise InvalidRelease(
                describe_unknown_name("model of the site", model, list(release.policies))
            )

        released = release.policies[model]
        try:
            return open_policy(
                released.policy_spec, [self._read_content(file) for file in released.files]
            )
        except InvalidBundle as exc:
            for each in release.models:  # if these are too old as well, their advice comes first
                self.manifest(each)
            raise InvalidRelease(
                f"the policy for {model} in release {release.number} does not load ({exc});"
                " `drlctl release --policy pretrained` replaces it"
            ) from exc

    def manifest(self, model: ReleasedModel) -> Manifest:
        """The manifest of a released model. Raises InvalidRelease and UnknownModel."""
        content = self._read_content(model.manifest)
        try:
            return parse_manifest(content, f"the site's model {model.model!r}")
        except UnknownModel as exc:
            if str(exc).startswith(UPGRADE):
                raise
            raise UnknownModel(
                f"{exc}, and then name all such models in one `drlctl release --no-canary`"
            ) from exc

    def get_model_dir(self, model: ReleasedModel) -> Path:
        """The site's own copy of a released model's folder, with its examples."""
        return self._models / model.manifest.sha256

    def check_files(self, stored: StoredRelease) -> None:
        """Raise InvalidRelease unless nodes can fetch all files of the release."""
        self._read_content(stored.file)
        for model in stored.release.models:
            for file in list_stored_files(self.manifest(model)):
                self._read_content(file)

    def _read_content(self, file: StoredFile) -> bytes:
        data = self.store.read(file.sha256) if file.num_bytes else b""
        if data is None:
            raise InvalidRelease(
                f"{self._files / file.sha256} ({file.path}) is missing or damaged; {RESTORE_FILE}"
            )
        return data

    def read_last_order(self) -> Order:
        """The operator's last order, even if its release has failed.

        Its id and number are 0 if there was none. Raises InvalidRelease.
        """
        order = read_with_spare(
            self.path / "order.json", Order, "an order", InvalidRelease, "remove it and order.spare"
        )
        return order or Order(id=0, number=0, mode="direct")

    def state(self) -> RolloutState:
        """The state of the rollout, as the controller last saved it. Raises InvalidRelease."""
        fix = (
            "if you remove it and rollout.spare, the controller starts with the release that was"
            " ordered last"
        )
        return (
            read_with_spare(self.state_path, RolloutState, "a rollout", InvalidRelease, fix)
            or RolloutState()
        )

    @property
    def state_path(self) -> Path:
        """The file of the state."""
        return self.path / "rollout.json"

    def find_present(self) -> int:
        """The number of the release in use, or of the one with which the controller will start.

        The result is 0 for none.
        """
        return self.state().view.present or self.read_last_order().number

    def coming(self) -> tuple[int, RolloutMode]:
        """The number of the release that is ordered or is the candidate, and its mode.

        The result is 0 for none.
        """
        state = self.state()
        order = self.read_last_order()
        if order.id > state.order_id:
            return (order.number, order.mode)
        return (state.view.candidate, state.mode)

    # ------------------------------------------------------------ writing

    @contextmanager
    def hold_lock(self) -> Iterator[None]:
        """Let no other process add or remove releases during the block.

        If the block fails, the files and releases that it has added are removed. Raises NotStored
        in place of OSError, and NewerFormat before any change if a release has a later format.
        """
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            with hold_lock(self.path / ".lock"):
                self._remove_unused()  # a killed command may have left files behind
                with self._undo_on_error():
                    yield
                self._remove_old()
        except OSError as exc:
            raise NotStored(f"cannot write to {self.path.parent}: {exc.strerror or exc}") from exc

    @contextmanager
    def _undo_on_error(self) -> Iterator[None]:
        before = {*self._list_release_files(), *self._list_contents()}
        last_order = self.read_last_order()
        try:
            yield
        except BaseException:
            if self.read_last_order() == last_order:  # or else the controller needs the files
                for path in {*self._list_release_files(), *self._list_contents()} - before:
                    _remove(path)
            raise

    def _list_contents(self) -> list[Path]:
        """The files of all releases, and the copies of their models' folders."""
        return [*self._files.glob(_SHA256), *self._models.glob(_SHA256)]

    def add_model(self, model_dir: Path) -> ReleasedModel:
        """Copy the files of a built model, within `hold_lock`.

        Raises UnknownModel and NotStored.
        """
        manifest = load_manifest(model_dir)
        free_bytes = shutil.disk_usage(self.path).free
        for file in list_stored_files(manifest):
            if self.store.read(file.sha256) is None:
                self.store.keep(file.sha256, read_stored(model_dir, file))
        file = self._keep(MANIFEST_NAME, (model_dir / MANIFEST_NAME).read_bytes())
        released = ReleasedModel(model=manifest.model, version=manifest.version, manifest=file)
        copy = self.get_model_dir(released)
        if copy.resolve() != model_dir.resolve():
            copy_files(model_dir, copy)

        if shutil.disk_usage(self.path).free < RESERVE_BYTES <= free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return released

    def add_policy(self, policy: ModelPolicy) -> ReleasedPolicy:
        """Copy the files of a policy, within `hold_lock`. Raises NotStored."""
        digest, files = pack_policy(policy)
        return ReleasedPolicy(
            digest=digest,
            files=tuple(self._keep("policy", data) for data in files),
            policy_spec=policy.policy_spec,
        )

    def add(self, draft: Release, key: OwnKey) -> StoredRelease:
        """Write a release under the next number, within `hold_lock`.

        It is signed with `key`. Raises NotStored.
        """
        release = replace(draft, number=max(self.numbers(), default=0) + 1)
        data = write_release(release, key)
        stored = StoredRelease(release, self._keep("release", data))
        write_with_spare(self.path / f"{release.number}.json", data)
        return stored

    def order(self, number: int, mode: RolloutMode, base: int = 0) -> Order:
        """Tell the controller to bring a release into use, within `hold_lock`."""
        order_id = max(self.read_last_order().id, self.state().order_id) + 1
        order = Order(id=order_id, number=number, mode=mode, base=base)
        path = self.path / "order.json"
        write_json(path, order)
        try:
            write_json(get_spare_path(path), order)
        except OSError:  # the order stands, and a copy of the one before would mislead
            get_spare_path(path).unlink(missing_ok=True)
        return order

    def save(self, state: RolloutState) -> None:
        """Write the controller's state. Raises OSError."""
        write_with_spare(self.state_path, encode_json(state))

    def _keep(self, name: str, data: bytes) -> StoredFile:
        file = _describe_file(name, data)
        if data and self.store.read(file.sha256) is None:
            self.store.keep(file.sha256, data)
        return file

    def _remove_old(self) -> None:
        """Remove the releases to which no order or rollback leads, except for the newest ones."""
        state = self.state()
        kept = {
            *self.numbers()[-NUM_KEPT:],
            *state.earlier,
            state.view.present,
            state.view.candidate,
            self.read_last_order().number,
        }
        for path in self._list_release_files():
            if int(path.stem) not in kept:
                _remove(path)
        self._remove_unused()

    def _remove_unused(self) -> None:
        """Remove the files that no release names, unless it is unknown which those are."""
        numbers = self.numbers()
        intact = list(self.read_intact(numbers))
        if len(intact) < len(numbers):
            return

        needed: set[str] = set()
        try:
            for release, file in intact:
                models = [
                    one
                    for model in release.models
                    for one in (model.manifest, *list_stored_files(self.manifest(model)))
                ]
                needed.update(one.sha256 for one in (file, *release.policy_files, *models))
        except InvalidRelease, UnknownModel:
            return

        for path in self._list_contents():
            if path.name not in needed:
                _remove(path)


def _remove(path: Path) -> None:
    """Remove a file or a folder. One that stays is tried again with the next release."""
    with suppress(OSError):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def read_site_key(site: Path) -> OwnKey:
    """The key that signs a site's releases. Raises InvalidConfig if the folder is no site."""
    if not has_key(site / "keys"):
        raise InvalidConfig(
            f"{site} is no site: run this on the controller's host, and name the folder with --site"
            " if it is another one"
        )
    return Keyring(site / "keys").own


def order_rollback(site: Path) -> tuple[Release, Order]:
    """Order a rollback to the previous release.

    If a release is being rolled out or has failed, the rollback leads to the release in use
    instead.

    Raises InvalidRelease and NotStored.
    """
    folder = ReleaseFolder(site)
    read_site_key(site)
    with folder.hold_lock():
        state = folder.state()
        coming, mode = folder.coming()
        if (coming or state.has_failed) and state.view.present:
            # A rollback that is under way is ordered again. Otherwise, ordering the present release
            # withdraws the candidate.
            number = coming if mode == "back" else state.view.present
        elif state.earlier:
            number = state.earlier[-1]
        else:
            raise InvalidRelease(
                f"no release is left that was in use before release {folder.find_present()}"
            )
        return folder.read(number).release, folder.order(
            number, "back", coming or state.view.present
        )


def _describe_file(name: str, data: bytes) -> StoredFile:
    return StoredFile(path=name, sha256=hashlib.sha256(data).hexdigest(), num_bytes=len(data))
