"""Training jobs without permission on real nodes: every node refuses them and keeps serving
requests.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.messages import DataSpec, Failure, FitJob, FitStart, NetworkSpec
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

pytestmark = [pytest.mark.live, pytest.mark.long, pytest.mark.xdist_group("training nodes")]


def test_every_node_refuses_what_its_operator_has_not_allowed(
    cluster: RunningNodes, state_dir: Path, tmp_path: Path
) -> None:
    """A new folder, a program, and paths outside the state folder.

    None of them is created, run or read.
    """
    made, link = tmp_path / "made", state_dir / "link"
    link.symlink_to(tmp_path)
    outside = (str(made), "../made", "link/made")
    networks = (
        NetworkSpec(factory="os:mkdir", arguments={"path": str(made)}),
        NetworkSpec(
            factory="drlctl.runtime.node.launch:Process",
            arguments={"argv": ["mkdir", str(made)], "name": "stranger"},
        ),
    )
    jobs = {
        "--allow-network": [FitJob(network=network) for network in networks],
        "no data set named": [FitJob(data=DataSpec(source=path)) for path in outside],
        "folder for jobs": [FitJob(folder=path) for path in outside],
    }
    with Context() as context:
        for name, address in cluster.addresses.items():
            with Session(context, address) as session:
                for number, (option, job) in enumerate(
                    (option, job) for option, given in jobs.items() for job in given
                ):
                    session.send(FitStart(request_id=number + 1, job=job, role="client", client=0))
                    reply = session.answer(number + 1, 10.0)
                    assert isinstance(reply, Failure), (name, job)
                    assert option in reply.message
                assert session.status().pid == cluster.pids[name]

    link.unlink()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("role", ["root", "relay", "server", "aggregator", "observer", "peer"])
def test_no_role_gets_round_it(cluster: RunningNodes, tmp_path: Path, role: str) -> None:
    """Also roles that build no network."""
    job = FitJob(
        network=NetworkSpec(factory="os:mkdir", arguments={"path": str(tmp_path / "made")})
    )
    with Context() as context, Session(context, cluster.edge_address) as session:
        session.send(FitStart(request_id=1, job=job, role=role))  # type: ignore[arg-type]
        assert isinstance(session.answer(1, 10.0), Failure)
    assert not list(tmp_path.iterdir())
