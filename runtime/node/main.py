"""The start and the end of a node's process.

    python -m drlctl.runtime.node --config node.json

Prints one JSON line when it is ready. Serves until SIGTERM or SIGINT, with `exit_with_parent` also
until its parent ends.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from drlctl.runtime.config.factories import import_from_here
from drlctl.runtime.core.policy import Fallback, PolicyStore
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.logs import configure
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.host.safe_text import make_printable_block
from drlctl.runtime.host.signals import stop_on_signals
from drlctl.runtime.node.config import NodeConfig, load_node_config
from drlctl.runtime.node.process import Frontend, HealthObserver, NodeLoop
from drlctl.runtime.node.workers.fork_server import FORK_SERVER
from drlctl.runtime.node.workers.release_loader import Configurator

SWITCH_INTERVAL_S = 5e-4
"""Longest time for which a Python thread keeps the interpreter while others wait.

It is shorter than a stage takes.
"""


def run_node(
    config: NodeConfig,
    fallback: Fallback | None = None,
    *,
    health: HealthObserver | None = None,
    frontend: Frontend | None = None,
    policies: PolicyStore | None = None,
    configurator: Configurator | None = None,
) -> int:
    """Run one node until it is stopped.

    Returns the exit code of the process. The arguments are those of NodeLoop and its `run`.
    """
    require_posix()
    FORK_SERVER.start()
    if config.training.networks or config.training.strategies:
        import_from_here(last=True)

    with (
        NodeLoop(
            config,
            fallback,
            health=health,
            policies=policies,
            configurator=configurator,
        ) as node,
        stop_on_signals(node.stop),
    ):
        ready = {
            "ready": True,
            "name": config.name,
            "tier": config.tier,
            "address": node.address,
            "http": frontend.address if frontend is not None else None,
            "pid": os.getpid(),
            "providers": node.engines.providers,
        }
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        gc.collect()

        # Objects that exist now live until the end, and the garbage collector can skip them.
        gc.freeze()
        node.run(frontend, partial(_print_line, ready))

    # After a training job, collecting the objects of torch would delay the exit by a second.
    gc.freeze()
    return 0


def _print_line(value: object) -> None:
    with suppress(OSError):  # it may go to a full disk
        sys.stdout.write(msgspec.json.encode(value).decode() + "\n")
        sys.stdout.flush()


def read_config_option() -> NodeConfig:
    """The configuration in the file that the command line names. Raises InvalidConfig."""
    parser = argparse.ArgumentParser(description="Run one node.")
    parser.add_argument("--config", type=Path, required=True, help="JSON file of a NodeConfig")
    return load_node_config(parser.parse_args().config)


def main() -> int:
    """Run one node. Its fallback is device-only."""
    configure()
    try:
        return run_node(read_config_option())
    except DrlctlError as exc:
        sys.stderr.write(f"error: {make_printable_block(str(exc))}\n")
        return exc.exit_code
