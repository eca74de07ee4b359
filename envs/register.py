"""Registers the Gymnasium environments.

Their entry points are imported only when an environment is made.
"""

from __future__ import annotations

import gymnasium

from drlctl.envs.tasks import TASKS

SIM_ID = "drlctl/OffloadSim-v2"
LIVE_ID = "drlctl/OffloadLive-v2"
FACTORIES = "drlctl.workflows.environments"


def register_envs() -> None:
    """Register the ids for `gymnasium.make` and `gymnasium.make_vec`.

    Further calls change nothing.
    """
    if SIM_ID in gymnasium.registry:
        return
    gymnasium.register(
        SIM_ID, entry_point=f"{FACTORIES}:make_sim", vector_entry_point=f"{FACTORIES}:make_sim_vec"
    )
    gymnasium.register(LIVE_ID, entry_point=f"{FACTORIES}:make_live", nondeterministic=True)

    for task in TASKS.values():
        named = {"task_id": task.id}
        gymnasium.register(
            task.id,
            f"{FACTORIES}:make_task",
            vector_entry_point=f"{FACTORIES}:make_task_vec",
            kwargs=named,
        )
        gymnasium.register(
            task.live_id,
            f"{FACTORIES}:make_task",
            kwargs=named | {"live": True},
            nondeterministic=True,
        )
