"""Collects the `NodeDependencies` with which a live node's state machine starts.

These are its models, release, fallback and trusted keys.

A node has its models either from its first release, or from the folders in its configuration.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from drlctl.runtime.core import events
from drlctl.runtime.core.node_spec import HostedModel, HostedModels
from drlctl.runtime.core.permissions import trusts_edge
from drlctl.runtime.core.policy import Fallback
from drlctl.runtime.host.extras import is_installed
from drlctl.runtime.host.limits import (
    count_usable_cores,
    describe_processor,
    read_free_memory_bytes,
)
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.keys.keyring import Keyring, get_keys_dir
from drlctl.runtime.messages.health import MAX_ERROR_CHARS
from drlctl.runtime.node.build import NodeDependencies
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.releases import HeldRelease
from drlctl.runtime.node.workers.provision import Provision
from drlctl.runtime.training.common.invitations import read_invitation


def make_edge_trust(config: NodeConfig) -> Callable[[str], bool]:
    """Make a function that tells whether the node may use an edge that another node has named.

    The function takes the edge's address.
    """
    return partial(trusts_edge, _open_keyring(config))


def _open_keyring(config: NodeConfig) -> Keyring | None:
    """The node's keyring; None if it uses no keys.

    A device can have keys for its edges even if it listens without keys.
    """
    # An address may include the public key of its node, which `split_address` returns second.
    has_keys = config.keys or (
        config.tier == "device"
        and (config.finds_edges or any(split_address(one)[1] for one in config.upstreams))
    )
    if has_keys:
        return Keyring(Path(config.keys or get_keys_dir()))
    return None


def build_dependencies(
    config: NodeConfig,
    provision: Provision,
    fallback: Fallback | None,
    first: events.ReleaseLoaded | None,
) -> NodeDependencies:
    """Assemble the dependencies of a live node. Raises InvalidConfig.

    `first`: the release with which the node starts, if it has a controller. `provision`: the models
    in the node's memory. They count only if no release brings any.
    """
    released = first.models if first is not None else ()
    models = HostedModels(
        [HostedModel(one.key, one.manifest, one.manifest.version) for one in released]
        or [one.manifest for one in provision.models]
    )
    release = None
    if first is not None:
        release = HeldRelease(
            first.ref,
            models.in_use,
            first.policies,
            first.moved_to,
            first.limits,
            first.error[:MAX_ERROR_CHARS],
            first.settings,
        )

    return NodeDependencies(
        models=models,
        release=release,
        fallback=fallback,
        trusts=make_edge_trust(config),
        read_invitation=partial(read_invitation, _open_keyring(config)),
        processor=describe_processor(),
        has_video=is_installed("video"),
        has_compact=True,
        host_cores=count_usable_cores(),
        free_bytes=read_free_memory_bytes(),
    )
