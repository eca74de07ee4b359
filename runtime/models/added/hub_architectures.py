"""The networks of timm and transformers without weights, for the nodes of a training job.

The nodes get the weights from the job.

A job chooses the arguments, so these factories open no file, and refuse every setting that can name
code or a download.
"""

from __future__ import annotations

import importlib
import json
import re
from pathlib import Path
from typing import Any

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.models.added.published import read_config

_FETCHES = re.compile(
    r'"(auto_map|quantization_config|\w*_implementation\w*|\w*backbone\w*'
    r'|\w*timm\w*|model_args|\w*path)":'
    r' (?!null|false|"")'
)
"""Matches the configuration keys that can make transformers load files or code.

A key does not match if its value is null, false or empty.
"""


def read_architecture(folder: Path) -> tuple[str, dict[str, Any]]:
    """The factory and the arguments that make the network of a model from the hub.

    `folder` holds the model's configuration.
    """
    config = read_config(folder)
    if "pretrained_cfg" in config:
        arguments: dict[str, Any] = {
            name: config[name]
            for name in ("architecture", "num_classes", "global_pool")
            if name in config
        }
        return f"{__name__}:timm", arguments

    # A thousand names would not fit into a message.
    labels = {"num_labels": len(config["id2label"])} if "id2label" in config else {}
    kept = {
        name: value
        for name, value in config.items()
        if name not in {"id2label", "label2id", "_name_or_path"}
    }
    return f"{__name__}:transformers", {"config": kept | labels}


def timm(architecture: str, num_classes: int | None = None, global_pool: str | None = None) -> Any:
    """A network of timm, by its name there. Raises InvalidModel and MissingExtra."""
    with needs_extra("timm", "this model"):
        package = importlib.import_module("timm")
    if not architecture.isidentifier() or not package.is_model(architecture):
        raise InvalidModel(
            f"{architecture!r} is no network of timm {package.__version__}; upgrade timm"
        )
    return package.create_model(
        architecture, pretrained=False, num_classes=num_classes, global_pool=global_pool
    )


def transformers(config: dict[str, Any]) -> Any:
    """A network of transformers, from the content of its config.json.

    Raises InvalidModel and MissingExtra.
    """
    if found := _FETCHES.search(json.dumps(config)):
        raise InvalidModel(
            f"the configuration has {found[1]!r}, which can load files or code; add this network"
            " with a factory of your own"
        )

    with needs_extra("hub", "this model"):
        package = importlib.import_module("transformers")
    name = str(config["architectures"][0])
    kind: Any = getattr(package, name, None)
    if not (isinstance(kind, type) and issubclass(kind, package.PreTrainedModel)):
        raise InvalidModel(
            f"{name!r} is no network of transformers {package.__version__}; upgrade transformers"
        )

    network: Any = kind
    return network(network.config_class(**config, attn_implementation="eager")).float()
