"""Training jobs on the nodes shared by live tests."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from drlctl.runtime.messages import FitJob
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import FitSession
from tests.support.training.facts import add_facts, draw_first_weights


@contextlib.contextmanager
def open_session(cluster: RunningNodes, job: FitJob) -> Iterator[FitSession]:
    """A session with cloud, edge and as many devices as the job has clients.

    Afterwards, all nodes leave the job, and dead nodes are restarted.
    """
    devices = [name for name in cluster.upstreams if name not in cluster.upstreams.values()]
    left_out = devices[job.data.num_clients :]
    upstreams = {
        name: upstream for name, upstream in cluster.upstreams.items() if name not in left_out
    }
    job = add_facts(job)
    with FitSession(
        job, assign_roles(job, upstreams, cluster.addresses), start=draw_first_weights(job)
    ) as session:
        try:
            yield session
        finally:
            for name in [name for name, process in cluster.processes.items() if not process.alive]:
                cluster.restart(name)
            session.stop()
