"""A node without a site, such as in a live comparison:  python -m drlctl.operate.node --config node.json

It adds the queue price to `drlctl.runtime.node.process`, as the fallback of a device.  It imports neither torch nor gymnasium.
"""

from __future__ import annotations

import sys
from pathlib import Path

from drlctl.console.exit_codes import report
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.logs import configure
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.process import read_config_option, run_node


def serve(config: NodeConfig) -> int:
    """Run one node until SIGTERM.  The fallback of a device is the queue price if it has a cost model, otherwise device-only."""
    if config.tier != "device" or not config.cost_model:
        return run_node(config)
    from drlctl.policy.fallback import load_fallback

    model = load_manifest(Path(config.model_dirs[0])).model
    return run_node(config, load_fallback(Path(config.cost_model), model))


def main() -> int:
    """`python -m drlctl.operate.node --config FILE`; returns the exit code."""
    configure()
    try:
        return serve(read_config_option())
    except (DrlctlError, OSError, KeyboardInterrupt) as exc:
        return report(exc)


if __name__ == "__main__":
    sys.exit(main())
