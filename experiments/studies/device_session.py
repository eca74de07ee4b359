"""Start the nodes and connect to the device, for a study that sends its own requests."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

READY_S = 20.0
"""Time in which every tier must report to the device."""
POLL_S = 0.02


@contextlib.contextmanager
def open_device_session(topology: Topology, model_dirs: Iterable[Path]) -> Iterator[Session]:
    """Start the nodes, and connect to the device once it has status reports of all tiers.

    Raises SystemFailure.
    """
    with (
        launch_nodes(topology, *model_dirs) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as session,
    ):
        until_s = time.perf_counter() + READY_S
        while len(session.status().telemetry) < len(TIERS):
            nodes.check()
            if time.perf_counter() > until_s:
                raise SystemFailure(
                    f"the device had no status reports of edge and cloud within {READY_S:g} s"
                )
            session.receive(POLL_S)
        yield session
