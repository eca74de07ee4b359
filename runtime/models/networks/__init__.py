"""Factories of networks."""

from __future__ import annotations

NETWORKS = frozenset(
    {
        "drlctl.runtime.models.networks.digits:digits_cnn",
        "drlctl.runtime.models.networks.compact:compact_cnn",
        "drlctl.runtime.models.networks.compact:compact_mlp",
        "drlctl.runtime.models.networks.efficientnet:efficientnet_lite",
        "drlctl.runtime.models.networks.efficientnet:mobilenet_v2",
        "drlctl.runtime.models.networks.generator:generator",
        "drlctl.runtime.models.networks.lstm:lstm",
        "drlctl.runtime.models.networks.resnet:resnet",
    }
)
"""Factories that nodes accept from any training job.

The job also supplies the factory's arguments, so factories that open files must not be here.
"""
