"""One node as a process, with the policies of a device.

    python -m drlctl.operate.node --config node.json

`drlctl.runtime.node.main` has neither policies nor status pages; this module adds both. It
imports neither torch nor gymnasium.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from drlctl.monitoring.systemd import is_supervised, notify_systemd
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.console.exit_codes import report
from drlctl.runtime.core.policy import Fallback
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.logs import configure
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.main import read_config_option, run_node
from drlctl.runtime.node.process import Frontend
from drlctl.runtime.node.workers.release_loader import Configurator

if TYPE_CHECKING:
    from drlctl.monitoring.http_status import Health, PagesConfig


def serve(
    config: NodeConfig,
    pages: PagesConfig | None = None,
    make_frontend: Callable[[PagesConfig, Health], Frontend] | None = None,
    configurator: Configurator | None = None,
) -> int:
    """Run one node until SIGTERM.

    The fallback of a device is the queue price if it has a release or a cost model, otherwise
    device-only.

    `pages`: its status pages; None for none.
    `make_frontend`: serves the pages, and requests too. `configurator`: on a site, it makes the
    node's configuration from the site configuration in each release.
    """
    fallback = _make_fallback(config)
    policies = None
    if config.tier == "device":
        # A server starts sooner without this import.
        from drlctl.agents.device.device_policy import PolicyLoader

        policies = PolicyLoader(config)
    # Neither a page nor systemd asks for the node's health.
    if pages is None and not is_supervised():
        return run_node(config, fallback, policies=policies, configurator=configurator)
    # Only nodes with pages or a watchdog need it.
    from drlctl.monitoring.node_metrics import NodeHealth

    health = NodeHealth()
    with contextlib.ExitStack() as stack:
        frontend: Frontend | None = None
        if pages is not None:
            frontend = (
                pages.serve(health) if make_frontend is None else make_frontend(pages, health)
            )
            stack.callback(frontend.close)
        stack.enter_context(notify_systemd(health))
        return run_node(
            config,
            fallback,
            health=health,
            frontend=frontend,
            policies=policies,
            configurator=configurator,
        )


def _make_fallback(config: NodeConfig) -> Fallback | None:
    if config.tier != "device" or not config.cost_model:
        return None
    from drlctl.agents.device.fallback import load_fallback

    return load_fallback(Path(config.cost_model), load_manifest(Path(config.model_dirs[0])).model)


def main() -> int:
    """`python -m drlctl.operate.node --config FILE`; returns the exit code."""
    configure()
    try:
        return serve(read_config_option())
    except (DrlctlError, OSError, KeyboardInterrupt) as exc:
        return report(exc)


if __name__ == "__main__":
    sys.exit(main())
