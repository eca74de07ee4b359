"""A manifest, a device's configuration and a job's traits, for tests of a device's policy."""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.envs.cost.training_job import JobTraits
from drlctl.runtime.node.config import NodeConfig
from tests.support.core.machines import tiny_manifest
from tests.support.policies.bundles import make_cost_model

MANIFEST = replace(
    tiny_manifest(), model="digits-cnn", num_stages=7, exit_ends=make_cost_model().exit_ends
)
DEVICE = NodeConfig(name="device", tier="device")
TRAITS = JobTraits(taus=(1, 5, 20), tau=5, step_s=0.1, up_bytes=300_000.0, initial_loss=2.0)
