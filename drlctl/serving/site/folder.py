"""The folder of a site, which is the whole state of its controller.

keys/           the controller's keyring
members.json    machines and tokens
releases/       signed releases, and the state of the rollout
files/          model files and bundles, by their hashes
measured/       speeds, links and load, as the nodes have reported them
node/           the node beside the controller, as the folder of any other machine

Commands on the controller's host write into it, and a running controller notices that.
"""

from __future__ import annotations

import os
from pathlib import Path

from drlctl.runtime.files import models_dir

NODE_NAME = "node"


def site_dir() -> Path:
    """The default folder: $DRLCTL_SITE, else `site` beside the folder of the user's models."""
    return Path(os.environ.get("DRLCTL_SITE") or models_dir().with_name("site"))


def machine_dir() -> Path:
    """The folder of a machine that has joined a site: $DRLCTL_MACHINE, else `machine` beside the folder of the user's models."""
    return Path(os.environ.get("DRLCTL_MACHINE") or models_dir().with_name("machine"))


def measured_dir(site: Path) -> Path:
    """The folder of a site's recorded requests (drlctl/serving/controller/recorder.py)."""
    return site / "measured"
