"""The name and the fingerprint of an ONNX file or a hub model.

A command uses them to find the model that was prepared from that source.
"""

from __future__ import annotations

import os
from pathlib import Path
from secrets import token_hex

from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.added.published import find_config_folder
from drlctl.runtime.models.spec.fingerprints import hash_data
from drlctl.runtime.models.spec.options import ModelOptions, make_default_name
from drlctl.runtime.models.spec.zoo import ZOO, make_valid_name


def is_source(target: str) -> bool:
    """Whether the target is a file or a hub model, rather than the name of a model or factory."""
    return target.startswith(hub.SCHEME) or ("." in target and os.path.isfile(target))


def name_source(target: str) -> str:
    """The default name of its model: the file's stem, or the repository's name.

    A name of the zoo gets a suffix: resnet.onnx.
    """
    name = hub.parse_target(target)["name"] if target.startswith(hub.SCHEME) else Path(target).stem
    return make_valid_name(f"{name}.onnx" if name in ZOO else name)


def name_target(target: str, options: ModelOptions) -> str:
    """The default name of a network that is added from a source, the zoo, or a factory."""
    if target.startswith(hub.SCHEME) or os.path.isfile(target):
        return name_source(target)
    if target in ZOO:
        return make_valid_name(
            make_default_name(target, options.data or options.samples or "added")
        )
    module, _, name = target.rpartition(":")
    return make_valid_name(f"{module}.{name}" if name in ZOO else name)


def locate_source(target: str) -> str:
    """The location that all versions of a network have in common.

    It is the network's absolute path, its place on the hub, or its factory.
    """
    if target.startswith(hub.SCHEME):
        parts = hub.parse_target(target)
        return f"{hub.SCHEME}{parts['repository']}/{parts['path'] or ''}"
    return os.path.abspath(target) if os.path.isfile(target) else target


def fingerprint_source(target: str) -> str:
    """The hashes of an ONNX file, its external weights and its configuration. Raises OSError.

    A file whose weights are not beside it has no hash, so it always counts as changed. A hub model
    counts by its name, so that it starts without a connection. `drlctl models add` fetches a newer
    revision.
    """
    if target.startswith(hub.SCHEME):
        return target
    path = Path(target)
    configurations = filter(
        Path.is_file, map(find_config_folder(path).joinpath, hub.CONFIGURATIONS)
    )
    return " ".join([hash_source(path) or token_hex(), *map(hash_data, configurations)])
