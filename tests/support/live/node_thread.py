"""Runs a node in a thread of the test's process."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from drlctl.runtime.core.policy import PolicyStore
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.process import Frontend, NodeLoop


def one_model_config(model: Path, topology: Topology | None = None, **more: str) -> NodeConfig:
    """A device with one model, which it does not preload."""
    return NodeConfig(
        name="device",
        tier="device",
        model_dirs=(str(model),),
        preload=False,
        topology=topology or Topology(),
        **more,
    )  # type: ignore[arg-type]


@contextmanager
def serving(
    config: NodeConfig, policies: PolicyStore | None = None, frontend: Frontend | None = None
) -> Iterator[NodeLoop]:
    """A running node in its own thread."""
    with NodeLoop(config, policies=policies) as node:
        ready = threading.Event()
        thread = threading.Thread(target=node.run, args=(frontend, ready.set), name="node")
        thread.start()
        try:
            assert ready.wait(30.0)
            yield node
        finally:
            node.stop()
            thread.join()
