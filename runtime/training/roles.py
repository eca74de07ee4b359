"""Starts a node's role in a job: a server's loop, or the calls that an edge or client accepts."""

from __future__ import annotations

from drlctl.runtime.messages import Role
from drlctl.runtime.training.central.rounds import CentralServer, offer_examples
from drlctl.runtime.training.common.calls import JobNode
from drlctl.runtime.training.common.loop import JobLoop
from drlctl.runtime.training.common.relay import start_relay
from drlctl.runtime.training.federated.client import FederatedClient
from drlctl.runtime.training.federated.edge_aggregator import run_edge
from drlctl.runtime.training.federated.server import FederatedServer
from drlctl.runtime.training.federated.strategy import StrategyServer
from drlctl.runtime.training.gossip.observer import GossipObserver
from drlctl.runtime.training.gossip.peer import GossipPeer
from drlctl.runtime.training.secure.rounds import SecureRound, accept_masking
from drlctl.runtime.training.split.rounds import start_split_device, start_split_edge


def start_role(node: JobNode, role: Role) -> JobLoop | FederatedClient | None:
    """Start a node's role.

    Returns the role if it has something to show: a server's records, or a client's view of the job.
    """
    if role in {"client", "peer"}:
        node.spawn(node.send_heartbeats(node.prepared.num_examples))

    match role:
        case "root" | "observer":
            loop = GossipObserver(node) if role == "observer" else _make_server(node)
            node.spawn(loop.run())
            return loop
        case "relay":
            start_relay(node)
        case "aggregator":
            node.spawn(run_edge(node))
        case "server":
            start_split_edge(node)
        case "peer":
            GossipPeer(node)
        case "client":
            return _start_client(node)
    return None


def _start_client(node: JobNode) -> FederatedClient | None:
    """Let a client accept the calls of its job's architecture."""
    job = node.job
    if job.architecture == "centralised":
        offer_examples(node)
        return None
    if job.architecture == "split":
        start_split_device(node)
        return None

    if job.secure_aggregation:
        accept_masking(node)
    return FederatedClient(node)


def _make_server(node: JobNode) -> JobLoop:
    if node.job.architecture == "centralised":
        return CentralServer(node)
    if node.job.secure_aggregation:
        return FederatedServer(node, SecureRound)
    if node.job.has_strategy:
        return StrategyServer(node)
    return FederatedServer(node)
