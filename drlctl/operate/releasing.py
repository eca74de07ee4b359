"""The operator's side of a release: releasing a trained version, and following its rollout.

A release is a numbered set of model versions and policies for the nodes of a site. A command writes
an order for it into the site's folder. The controller, another process, carries the order out and
saves its progress there. `follow` only polls that saved state. In it, `view.present` is the number
of the release in use, and `view.candidate` that of the release being rolled out.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from drlctl.agents.learned.bundle import BundleFiles
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.release import Release
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages import RolloutView
from drlctl.runtime.messages.releases import INTERRUPTED
from drlctl.runtime.models.registry import switch_version
from drlctl.runtime.training.federated.versions import TrainedVersion
from drlctl.site.folder import is_served
from drlctl.site.releases import Order, ReleaseFolder, RolloutMode, RolloutState
from drlctl.site.site_config import list_values

LOOK_S = 0.1
"""Time between two looks at the controller's state."""
TAKEN_S = 10.0
"""Time in which a controller that is restarting comes back."""
CATCH_UP_S = 15.0
"""Longest wait for the last nodes once a release is in use.

The controller forgets a node that has gone after 10 s.
"""
RESTART_S = 120.0
"""Longest wait for nodes that have disconnected since the release came into use.

A restarting node is silent while it loads models.
"""


class RolloutEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an order to roll out a release."""

    release: int
    result: Literal["everywhere", "in use", "withdrawn"]
    """`in use`: some nodes have yet to catch up."""
    reason: str
    rollout: RolloutView
    num_gone: int = 0
    """Nodes that were connected when the release came into use, and are not now."""


def release_trained(
    site: Path,
    version: TrainedVersion,
    mode: RolloutMode = "trial",
    tell: Callable[[str], None] = print,
) -> tuple[Release, Order]:
    """Order the rollout of a trained version.

    Raises InvalidRelease unless it is better than the version that the site serves and harms no
    class or client, and like `check_trained` and `publish`.
    """
    from drlctl.releases.versions.verdict import check_trained  # it imports scipy

    override = f"`drlctl release {quote(version.folder)} --force` releases it anyway"
    if not version.comparison.is_better:
        raise InvalidRelease(f"{version.describe()}; {override}")

    releases = ReleaseFolder(site)
    if number := releases.find_present():
        served = releases.read(number).release.versions.get(version.model)
    else:
        served = None
    if served not in (None, version.old_version, version.version):
        raise InvalidRelease(
            f"the job was compared with version {version.old_version} of {version.model!r}, but the"
            f" site serves {served}; {override}"
        )

    check_trained(site, Path(version.folder), override)
    return publish(site, [Path(version.folder)], mode=mode, force=True, tell=tell)


def adopt_versions_in_use(site: Path) -> None:
    """Point the names of trained models to the versions that the site serves.

    The next job then starts from those versions.
    """
    releases = ReleaseFolder(site)
    if number := releases.find_present():
        for model, version in releases.read(number).release.versions.items():
            switch_version(model, version)


def follow(site: Path, order: Order, tell: Callable[[str], None]) -> RolloutEnd:
    """Wait until an order is carried out or has failed, even across restarts of the controller.

    If a later release has all of its changes, that one counts. `tell` gets each update once.
    """
    with ProgressLine() as progress:
        return _follow(site, order, tell, progress)


def _follow(
    site: Path, order: Order, tell: Callable[[str], None], progress: ProgressLine
) -> RolloutEnd:
    folder = ReleaseFolder(site)
    began_at_s = time.monotonic()
    in_use_at_s: float | None = None
    most_nodes = 0
    told: list[str] = []
    while True:
        state = folder.state()
        now_s = time.monotonic()
        followed = _find_heir(folder, order, state)
        if state.order_id >= order.id and state.view.present == followed.number:
            in_use_at_s = in_use_at_s or now_s
            most_nodes = max(most_nodes, state.view.num_nodes)

        num_gone = max(0, most_nodes - state.view.num_nodes)
        is_patient = _may_keep_waiting(in_use_at_s, now_s, num_gone)
        end = find_rollout_end(followed, state, is_patient=is_patient, num_gone=num_gone)
        if end is not None:
            return end if state.order_id == order.id else _explain_overtaken(folder, order, end)

        news = _list_news(site, followed, state, waited_s=now_s - began_at_s)
        for line in news:
            if line not in told:
                tell(line)

        told = news
        progress(_describe_wait(followed, state))
        time.sleep(LOOK_S)


def _find_heir(folder: ReleaseFolder, order: Order, state: RolloutState) -> Order:
    """The order for a later release that has all of its changes, and is in use or on its way.

    Without such a release, it is the order itself.
    """
    view = state.view
    if state.order_id <= order.id or view.present == order.number:
        return order
    for number in (view.present, view.candidate):
        if number > order.number and _list_lost(folder, order, number) == []:
            return replace(order, number=number)
    return order


def _list_lost(folder: ReleaseFolder, order: Order, number: int) -> list[str] | None:
    """The parts that an order has changed, and that are different in this release.

    None if one of the releases is no longer there.
    """
    try:
        before, wanted, other = (
            _list_parts(folder.read(each).release) for each in (order.base, order.number, number)
        )
    except InvalidRelease:
        return None
    changed = [part for part in before | wanted if before.get(part) != wanted.get(part)]
    return [part for part in changed if other.get(part) != wanted.get(part)]


def _list_parts(release: Release) -> dict[str, object]:
    """The name of each part of a release that an operator chooses -> its value."""
    settings = list_values(release.site_config)
    parts: dict[str, object] = {
        key: value for key, value in settings.items() if key not in ("model", "other_models")
    }
    parts |= {f"model {model}": version for model, version in release.versions.items()}
    parts |= {f"move of {move.source}": move.target for move in release.moves}
    for model, policy in release.policies.items():
        # Other settings change a policy's digest, but not its weights.
        weights = policy.bundle_files[BundleFiles._fields.index("weights")]
        parts[f"policy for {model}"] = (policy.policy_spec, weights.sha256)
    return parts


def _explain_overtaken(folder: ReleaseFolder, order: Order, end: RolloutEnd) -> RolloutEnd:
    """The end of an order after which another was given, so that the news are of that one."""
    present = end.rollout.present
    if end.result == "withdrawn":
        reason = f"release {order.number} is withdrawn: a later order has replaced it"
        if lost := _list_lost(folder, order, present):
            reason += f", and release {present} does not have its {', '.join(lost)}"
    elif present == order.number:
        reason = f"release {order.number} is in use"
    else:
        reason = f"release {order.number} is in use as a part of the later release {present}"
    return replace(end, release=order.number, reason=reason)


def _may_keep_waiting(in_use_at_s: float | None, now_s: float, num_gone: int) -> bool:
    """Whether to go on waiting for nodes that are behind or gone.

    The time limit begins when the release comes into use, and is longer while nodes are gone.
    """
    waited_s = 0.0 if in_use_at_s is None else now_s - in_use_at_s
    limit_s = RESTART_S if num_gone else CATCH_UP_S
    return waited_s < limit_s


def find_rollout_end(
    order: Order, state: RolloutState, *, is_patient: bool, num_gone: int = 0
) -> RolloutEnd | None:
    """The result of an order; None while it has none yet.

    `is_patient`: wait for nodes that are behind or gone.
    """
    view = state.view
    if state.order_id < order.id or view.candidate == order.number:
        return None
    if view.present != order.number:
        if state.order_id == order.id:
            reason = view.news
        else:
            reason = f"release {order.number} is withdrawn: a later order has replaced it"
        return RolloutEnd(release=order.number, result="withdrawn", reason=reason, rollout=view)
    if not (view.behind or num_gone):
        return RolloutEnd(release=order.number, result="everywhere", reason=view.news, rollout=view)
    if is_patient:
        return None

    return RolloutEnd(
        release=order.number, result="in use", reason=view.news, rollout=view, num_gone=num_gone
    )


def _list_news(site: Path, order: Order, state: RolloutState, *, waited_s: float) -> list[str]:
    """The lines that describe how far an order has come, `waited_s` after the waiting began."""
    if state.order_id < order.id:  # the controller has not taken it up
        if waited_s > TAKEN_S and not is_served(site):
            return [
                "the controller is not running; the rollout begins once `drlctl init` starts it"
            ]
        return []

    view = state.view
    errors = [
        f"{node.name} {error}" if error == INTERRUPTED else f"{node.name} cannot load it: {error}"
        for node in view.nodes
        if (error := node.release.error)
    ]
    if view.candidate == order.number:
        return [view.news, *errors]
    return [f"rolling out release {order.number}", *errors]


def _describe_wait(order: Order, state: RolloutState) -> str:
    """The step that a rollout waits for. Of several downloads, it shows the least complete."""
    view = state.view
    if state.order_id < order.id:
        return f"waiting for the controller to verify release {order.number}"
    if view.downloads:
        return f"{view.downloads[0].name} is downloading: {view.downloads[0].describe()}"
    if view.phase == "trial":
        return "waiting for the canary's requests"
    return f"waiting for the nodes to fetch and load release {order.number}"
