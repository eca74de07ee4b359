"""Messages with which a controller gives releases to its nodes.

A release has versions of models, and the policies with which devices decide.

    node                           controller
    DeviceReport, NodeReport ──►
                             ◄──   Rollout: the releases that the node should hold; also sent when
                                   they change
    ChunkQuery               ──►   for the file of a release (runtime/artifacts/release.py), and for
                                   the files that it names
                             ◄──   Chunk
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.messages.artifacts import FileBytes, Sha256
from drlctl.runtime.messages.common import LARGEST, AtLeastOne, Count, Fraction, Name, Tagged, Tier
from drlctl.runtime.messages.download import Download
from drlctl.runtime.messages.health import Condition, Error

KILLS = "release {} has ended the node twice, perhaps for lack of memory, and must be released anew"
"""The error of a node that no longer tries a release."""
INTERRUPTED = "has lost the controller during a download, and will resume it"
"""The error of a node that has lost the controller while it fetched a release."""
MAX_TURN_REQUESTS = 120
"""Most requests of a device in one turn of a canary.

So a candidate does not go on deciding if the controller fails.
"""

Digest = Annotated[str, msgspec.Meta(max_length=64)]
"""The digest of a policy; empty for none."""


class ReleaseRef(msgspec.Struct, frozen=True, kw_only=True):
    """The file of a release, and the drift beyond which a rule decides in place of its policy."""

    number: AtLeastOne
    sha256: Sha256
    num_bytes: FileBytes
    max_drift: Annotated[float, msgspec.Meta(gt=1.0, le=LARGEST)]


class CanaryTurn(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a canary in which one release gets the requests.

    A canary compares a new release, the candidate, with the present one.
    """

    number: Count
    is_candidates: bool
    """Whether this is the candidate's turn."""


class Rollout(Tagged, kw_only=True, omit_defaults=True):
    """Controller to node: the releases that it should hold."""

    present: ReleaseRef | None = None
    """None: the node keeps the release that it has."""
    candidate: ReleaseRef | None = None
    """A release that is being fetched or tested."""
    turn: CanaryTurn | None = None
    """None unless the device takes part in the candidate's canary."""
    limits: bytes = b""
    """The limits of the owner's last order, as JSON of RequestLimits (runtime/core/policy.py).

    Empty: the node keeps its limits.
    """
    reads_compressed: bool = False
    """Whether the controller reads `DeviceReport.compressed`."""


class ReleaseView(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The releases of a node, by their numbers."""

    present: Count = 0
    """The number of the release in use; 0 for none."""
    held: Annotated[tuple[Count, ...], msgspec.Meta(max_length=4)] = ()
    """The numbers of all releases that are ready for requests."""
    error: Error = ""
    """Why it cannot load a release of the rollout."""


class NodeReport(Tagged, kw_only=True):
    """An edge, a cloud, or a node that is starting, to its controller: what it runs.

    The response is a Rollout.
    """

    name: Name
    tier: Tier
    release: ReleaseView
    condition: Condition = Condition()
    utilisation: Fraction = 0.0
    """The recent mean number of requests on the node, over the number that it computes at once."""


class RolloutView(msgspec.Struct, frozen=True, kw_only=True):
    """A controller's releases, and who runs them."""

    present: Count = 0
    """The number of the release in use; 0 for none."""
    label: str = ""
    """A description of the present release's models and their policies."""
    candidate: Count = 0
    phase: Literal["none", "fetching", "trial"] = "none"
    """The phase of the candidate's rollout."""
    news: str = ""
    """How far the candidate is, or what became of the last one, as a sentence."""
    nodes: tuple[NodeReport, ...] = ()
    """The connected nodes. If there are too many to list, nodes that are behind have priority."""
    num_nodes: Count = 0
    num_more_behind: Count = 0
    """Nodes that are behind, and are not among `nodes`."""
    downloads: tuple[Download, ...] = ()
    """The downloads under way, the least complete first. Of many, only the first few are listed."""

    @property
    def behind(self) -> list[NodeReport]:
        """The nodes that do not use the present release.

        They include the devices that still take requests for an earlier one.
        """
        return [node for node in self.nodes if is_behind(node, self.present, self.candidate)]


def is_behind(node: NodeReport, present: int, candidate: int) -> bool:
    """Whether a node still serves another release than these."""
    return node.release.present != present or (
        node.tier == "device" and not {present, candidate}.issuperset(node.release.held)
    )


class PolicyView(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a device gets its decisions."""

    digests: dict[Name, Digest] = {}
    """Model -> its policy. Reports to the controller leave it out."""
    controller: Literal["none", "connected", "unreachable"] = "none"
    failure: Error = ""
    """Why a policy in use has lately given no valid decisions; empty if none has failed."""


ReleaseMessage = Rollout | NodeReport
