"""The policy of one model, as a release carries it.

It is only data: the code or the pickle of a named policy never travels.

A release brings models and their policies to the nodes of a site. A bundle is a trained network
with the cost model of its candidate decisions, the action set. A named policy is a heuristic, class
or agent that decides in place of that network, and a release has only its name. `pack_policy` turns
a policy into files for a release, and `open_policy` reads them back.

An upgrade rewrites no release. If this version cannot run a released network, each process puts the
pretrained one in its place when it opens the policy. So older machines can keep the same release.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.pretrained import build_pretrained_bundle
from drlctl.agents.heuristics.tuned import TUNED_NAMES
from drlctl.agents.learned.bundle import (
    Bundle,
    BundleFiles,
    open_bundle,
    pack_bundle,
)
from drlctl.agents.learned.migrations import OutdatedBundle, find_outdated
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.offers import add_offered_actions, list_offered_codecs
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.host.advice import quote

PRETRAINED = "pretrained"
TRAINED = "trained agent"
REFUSAL = "the own policy"
"""The start of the error of a device that may not or cannot run a named policy.

Waiting does not help then.
"""


class ModelPolicy(NamedTuple):
    """A bundle, and optionally a heuristic, class or agent that decides in place of its network."""

    bundle: Bundle
    """Its cost model is the action set, with which the fallback decides too."""
    policy_spec: str = ""
    """The name of the heuristic, class or agent (`identify_code`, runtime/config/factories.py).

    It is empty if the bundle's network chooses.
    """
    all_decisions: CostModel | None = None
    """With a named policy, the cost model of all allowed decisions.

    Such a policy may choose outside of the action set.
    """
    is_substitute: bool = False
    """Whether the pretrained network stands in for one that an older drlctl has trained."""

    @property
    def warning(self) -> str:
        """A sentence for the owner if this is not the policy that was released; else empty."""
        if not self.is_substitute:
            return ""
        model = self.cost_model.model
        return (
            f"the policy for {model} was trained by an older drlctl, so the pretrained policy"
            f" decides in its place; run `drlctl train {quote(model)} --site --release`, or accept"
            f" that with `drlctl release {quote(model)} --policy pretrained --no-canary`"
        )

    @property
    def cost_model(self) -> CostModel:
        """The cost model of all decisions that the policy can take."""
        return self.all_decisions or self.bundle.manifest.cost_model

    @property
    def name(self) -> str:
        """Its name on the dashboard."""
        return self.policy_spec or (
            TRAINED if self.bundle.manifest.provenance.timesteps else PRETRAINED
        )

    @property
    def trained_at(self) -> str:
        """When the agent that decides was trained; empty for any other policy.

        Unlike the digest, it stays the same when a release changes only the cost model.
        """
        return self.bundle.manifest.provenance.created_at if self.name == TRAINED else ""

    @property
    def digest(self) -> str:
        """A hash that identifies a packed policy.

        Without a named policy, it is the digest of the bundle.
        """
        digest = self.bundle.manifest.digest
        if not self.policy_spec:
            return digest
        return hashlib.sha256(f"{digest} {self.policy_spec}".encode()).hexdigest()

    @property
    def shown_digest(self) -> str:
        """The digest in metrics and in a status.

        A substitute keeps the digest of the trained policy for its release, but is not that policy.
        """
        return PRETRAINED if self.is_substitute else self.digest

    def add_offered_actions(
        self, manifest: Manifest, allowance: Allowance | None = None
    ) -> ModelPolicy:
        """The policy with the offered codecs, as a device runs it. It keeps its digest.

        Releases lack them, so that older devices can load those. A class or an agent gets none,
        because it may count on its action set. `allowance` is as for `add_offered_actions`.
        """
        takes_any_action = self.policy_spec.partition(" ")[0] in ("", *HEURISTICS, *TUNED_NAMES)
        codecs = list_offered_codecs(manifest)
        if not takes_any_action or not codecs:
            return self

        extend = partial(add_offered_actions, model=manifest, codecs=codecs, allowance=allowance)
        action_set = extend(self.bundle.manifest.cost_model)
        every = self.all_decisions and extend(self.all_decisions)
        return self._replace(bundle=self.bundle.replace_cost_model(action_set), all_decisions=every)

    def change_costs(self, **fields: object) -> ModelPolicy:
        """The same policy with other values in these fields of its cost models.

        It keeps its digest until it is packed again.
        """
        bundle = self.bundle.replace_cost_model(replace(self.bundle.manifest.cost_model, **fields))
        all_decisions = self.all_decisions and replace(self.all_decisions, **fields)
        return self._replace(bundle=bundle, all_decisions=all_decisions)


def pack_policy(policy: ModelPolicy) -> tuple[str, list[bytes]]:
    """The digest of a policy, and the contents of its files."""
    if policy.bundle.files is None:
        policy = policy._replace(bundle=pack_bundle(policy.bundle))
    files = list(policy.bundle.files or ())
    if policy.policy_spec:
        files.append(msgspec.json.encode(policy.cost_model))
    return policy.digest, files


def open_policy(policy_spec: str, files: Sequence[bytes]) -> ModelPolicy:
    """Verify the files that `pack_policy` has made. Raises InvalidBundle and InvalidProfile."""
    num_of_bundle = len(BundleFiles._fields)
    num_expected = num_of_bundle + bool(policy_spec)
    if len(files) != num_expected:
        raise InvalidBundle(f"expected the {num_expected} files of a policy, got {len(files)}")

    bundle_files = BundleFiles(*files[:num_of_bundle])
    if outdated := find_outdated(bundle_files):
        bundle = _substitute_pretrained(outdated, bundle_files)
    else:
        bundle = open_bundle(bundle_files, Path("BUNDLE"))

    if not policy_spec:
        was_trained = outdated is not None and outdated.provenance.timesteps > 0
        return ModelPolicy(bundle, is_substitute=was_trained)
    try:
        return ModelPolicy(bundle, policy_spec, msgspec.json.decode(files[-1], type=CostModel))
    except (msgspec.MsgspecError, RecursionError) as exc:
        raise InvalidBundle(f"the decisions for {policy_spec} are no cost model: {exc}") from exc


def _substitute_pretrained(outdated: OutdatedBundle, files: BundleFiles) -> Bundle:
    """The pretrained network with the actions, weights of the cost and limits of an older bundle.

    It keeps that bundle's digest and files, so that all versions mean the same policy by them.
    """
    # The pretrained network needs no job's traits, and no link or load counts as drift for it.
    action_set = replace(outdated.cost_model, job=None, link_ranges=(), shortest_gap_s=0.0)
    bundle = build_pretrained_bundle(action_set, replace(outdated.provenance, timesteps=0))
    return replace(bundle, manifest=replace(bundle.manifest, digest=outdated.digest), files=files)
