"""The benchmark's tasks: frozen problems on which learning algorithms can be compared.

A task fixes a scenario, its actions and its observation. The agent sees only measurements, without
the predicted costs and the mask of the general environments. docs/train/own-algorithm.md describes
them.

Nothing that a task depends on may change. If tests/drlctl/workflows/test_tasks.py finds that it
has, raise the task's version, because published scores no longer hold for it.
"""

from __future__ import annotations

from typing import NamedTuple

from drlctl.runtime.errors import InvalidInput, describe_unknown_name

TEST_SEEDS = range(1_900_000_000, 1_900_000_200)
"""The test episodes.

Their inputs come from the test split, and those of training episodes from the validation split.
"""

REQUEST_MEASUREMENTS = (
    "device_backlog", "edge_backlog", "cloud_backlog", "uplink_queue", "wan_queue", "uplink_delay",
    "wan_delay", "edge_age", "cloud_age", "deadline", "uplink_overdue", "mean_edge_backlog",
    "uplink_log_rate", "wan_log_rate", "uplink_age", "edge_reachable", "cloud_reachable",
    "device_num_own", "edge_num_own", "edge_num_waiting", "num_in_flight", "arrivals",
    "uplink_trend", "uplink_spread", "log_gap", "arrival_trend", "neighbours_load",
    "mean_neighbours_load",
)  # fmt: skip
JOB_MEASUREMENTS = (
    "uplink_log_rate", "job_rounds", "job_log_tau", "job_steps", "job_since", "job_round",
    "job_log_loss", "job_drop", "job_drift", "job_outstanding", "job_due",
)  # fmt: skip
"""Names of features (envs/features/), in the order of an observation."""


class Task(NamedTuple):
    """One task of the benchmark."""

    name: str
    version: int
    scenario: str
    decisions: tuple[str, ...]
    """The label of each action's decision. A task with `taus` has only one."""
    reference_cost: float
    """The tuned heuristic's mean cost per request in the test episodes."""
    measurements: tuple[str, ...] = REQUEST_MEASUREMENTS
    taus: tuple[int, ...] = ()
    """The actions of a task with a training job."""

    @property
    def num_actions(self) -> int:
        """The size of the action space."""
        return len(self.taus or self.decisions)

    @property
    def id(self) -> str:
        """The id of the simulated environment."""
        return f"drlctl/{self.name}-v{self.version}"

    @property
    def live_id(self) -> str:
        """The id of its version on live nodes."""
        return f"drlctl/{self.name}Live-v{self.version}"


_TASKS = (
    Task(
        name="Placement",
        version=0,
        scenario="congested",
        decisions=(
            "int8 x0 d3-e3",
            "int8 x1 d5-e5",
            "int8 x2 d7-e7",
            "int8 x2 d3-e7",
            "int8 x1 d0-e5",
            "int8 x2 d0-e7",
            "int8 x2 d0-e0",
            "int8 x2 d0-e0 jpeg20",
        ),
        reference_cost=0.2748,
    ),
    Task(
        name="EarlyExit",
        version=0,
        scenario="early-exit",
        decisions=(
            "fp32 x0 d3-e3",
            "fp32 x1 d6-e6",
            "fp32 x2 d8-e8",
            "int8 x0 d3-e3",
            "int8 x1 d6-e6",
            "int8 x2 d8-e8",
        ),
        reference_cost=1.796,
    ),
    Task(
        name="PrivateSplit",
        version=0,
        scenario="private-split",
        decisions=(
            "int8 x0 d3-e3",
            "int8 x1 d6-e6",
            "int8 x2 d8-e8",
            "int8 x2 d7-e8",
            "int8 x2 d6-e8",
            "int8 x2 d6-e6",
            "narrow+int8 x2 d3-e8",
            "narrow+int8 x2 d3-e3",
        ),
        reference_cost=1.263,
    ),
    Task(
        name="ThinUplink",
        version=0,
        scenario="thin-uplink",
        decisions=(
            "fp32 x2 d8-e8",
            "int8 x0 d3-e3",
            "int8 x2 d8-e8",
            "int8 x2 d0-e8",
            "int8 x2 d0-e0",
            "robust+int8 x2 d0-e8 jpeg10",
            "robust+int8 x2 d0-e0 jpeg10",
            "narrow+int8 x2 d3-e8",
            "narrow+int8 x2 d3-e3",
        ),
        reference_cost=1.863,
    ),
    Task(
        name="Aggregation",
        version=0,
        scenario="aggregation",
        decisions=("fp32 x0 d3-e3",),
        reference_cost=4.243,
        measurements=JOB_MEASUREMENTS,
        taus=(2, 5, 10, 20, 50),
    ),
    Task(
        name="BlockedUplink",
        version=0,
        scenario="blocked-uplink",
        decisions=("fp32 x2 d7-e7", "fp32 x2 d0-e7"),
        reference_cost=0.9483,
        measurements=(
            "device_backlog",
            "uplink_queue",
            "edge_age",
            "uplink_overdue",
            "edge_reachable",
        ),
    ),
)
TASKS = {task.id: task for task in _TASKS}


def get_task(task_id: str) -> Task:
    """The task with this id. Raises InvalidInput with the known ids."""
    if task_id not in TASKS:
        raise InvalidInput(describe_unknown_name("task", task_id, list(TASKS)))
    return TASKS[task_id]
