"""Records a user's files in a specification.

It gets the path and hash of the data, and copies of weights, ONNX files and examples.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.models.datasets import check_exists
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.folders import IMPORTED
from drlctl.runtime.models.spec.fingerprints import hash_data
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.runtime.storage.files import get_models_dir, write_atomically


def apply_options(spec: ModelSpec, options: ModelOptions, default_name: str) -> ModelSpec:
    """Apply the options that `add` and `build` share to a network's specification.

    These are the name, the variants, the data and the weights. Raises InvalidDataset, InvalidModel
    and InvalidConfig.
    """
    source = options.data or options.samples or None
    data_sha256 = None
    if source is not None and source not in BUILT_IN:
        check_exists(Path(source))
        data_sha256 = hash_data(Path(source))
        source = str(Path(source).resolve())
    weights = None
    if options.weights:
        # Only factories have weights, and they need torch too.
        from drlctl.runtime.models.networks.state_dicts import as_safetensors

        weights = import_file(as_safetensors(Path(options.weights)), ".safetensors")
    return replace(
        spec,
        name=options.name or default_name,
        variants=options.variants or spec.variants,
        dataset=source,
        labels="network" if options.samples else "data",
        data_sha256=data_sha256,
        weights=weights,
    )


def import_file(content: bytes, suffix: str, cache: Path | None = None) -> str:
    """Keep a file beside the user's models, or those in `cache`, and return its path.

    Its name is the SHA-256 of its content.
    """
    path = get_models_dir(cache) / IMPORTED / f"{hashlib.sha256(content).hexdigest()}{suffix}"
    if not path.is_file():
        write_atomically(path, content)
    return str(path)
