"""Registration of the Gymnasium environments, by entry points that are imported when an environment is made."""

from __future__ import annotations

import gymnasium

SIM_ID = "drlctl/OffloadSim-v1"
LIVE_ID = "drlctl/OffloadLive-v1"
FACTORIES = "drlctl.workflows.environments"


def register_envs() -> None:
    """Register the ids for `gymnasium.make` and `gymnasium.make_vec`.  Further calls change nothing."""
    if SIM_ID not in gymnasium.registry:
        gymnasium.register(SIM_ID, entry_point=f"{FACTORIES}:make_sim", vector_entry_point=f"{FACTORIES}:make_sim_vec")
    if LIVE_ID not in gymnasium.registry:
        gymnasium.register(LIVE_ID, entry_point=f"{FACTORIES}:make_live", nondeterministic=True)
