"""The jobs that `drlctl study fit` compares: one for each architecture and training technique.

All else is equal between them.

A variant here is a training job, not a form of a model. Each is the base job as plain federated
learning, with a few fields changed. The dicts in this module hold such changes: field of `FitJob`
-> its value.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from drlctl.envs.job_config import make_fixed_tau
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.messages import (
    MIN_HIDDEN,
    AirSpec,
    FitJob,
    LocalSpec,
    PrivacyConfig,
    StragglerSpec,
)
from drlctl.runtime.training.aggregation import AGGREGATORS

WITHOUT_UPDATES: dict[str, Any] = {
    "compressor": "identity",
    "privacy": None,
    "head_only": False,
    "frozen_layers": 0,
    "secure_aggregation": False,
}
"""The settings of architectures without an aggregator.

They have no updates to compress or protect, and no base model to distribute.
"""
PRETRAINED = "digits-pretrained"
"""The model of the variants with transfer learning, if the job names none.

It is the default network after two epochs on digits.
"""
SECURE: dict[str, Any] = {
    "secure_aggregation": True,
    "compressor": "identity",
    "privacy": None,
    "aggregator": "fedavg",
    "sample_fraction": 1.0,
}
"""Switches secure aggregation on, with plain FedAvg of uncompressed updates from all clients."""
OPEN: dict[str, Any] = {"secure_aggregation": False}
"""Switches secure aggregation off, for techniques that need to see single updates."""

RATIOS_DB = (-30.0, -20.0, -10.0, 10.0)
"""Signal-to-noise ratios of the jobs with over-the-air aggregation."""

EDGES_BETWEEN = ("hierarchical", "split")
"""Architectures that need a cloud server."""


def choose_variants(base: FitJob, names: Sequence[str]) -> list[FitJob]:
    """Plain federated learning and the variants with these names; all without a name.

    Raises InvalidInput for an unknown one.
    """
    known = {job.name: job for job in make_all_variants(base)}
    for name in names:
        if name not in known:
            raise InvalidInput(describe_unknown_name("technique for this job", name, known))
    return [job for name, job in known.items() if not names or name in ("federated", *names)]


def make_all_variants(base: FitJob) -> tuple[FitJob, ...]:
    """The base job as `federated`, then its variants.

    All have about as many local steps, so a job with tau 1 has more rounds.
    """
    fixed = replace(
        base,
        tau=make_fixed_tau(base, base.tau.tau),
        architecture="federated",
        edge_rounds=1,
        stragglers=None,
        air=None,
    )

    # Besides its own technique, a variant switches off the settings of the base job that do not go
    # with it.
    variants: dict[str, dict[str, Any]] = {
        "federated": {},
        "federated, tau 1": {"tau": make_fixed_tau(base, 1), "rounds": base.rounds * base.tau.tau},
        "federated, adaptive tau": {
            "tau": replace(base.tau, rule="adaptive", tau=1),
            "privacy": None,
            **OPEN,
        },
        "hierarchical": {
            "architecture": "hierarchical",
            "privacy": None,
            **OPEN,
            "edge_rounds": 2,
            "rounds": max(1, base.rounds // 2),
            "compressor": "identity" if base.compressor.startswith("dgc") else base.compressor,
        },
        **(
            {}
            if base.data.private
            else {"centralised": {"architecture": "centralised", **WITHOUT_UPDATES}}
        ),
        "split": {
            "architecture": "split",
            "cut": base.cut or 1,
            "local": _simplify_local(base.local),
            **WITHOUT_UPDATES,
        },
        "local": {"architecture": "local", **WITHOUT_UPDATES},
        "gossip": {"architecture": "gossip", **WITHOUT_UPDATES},
        "gossip on a ring": {"architecture": "gossip", "peers": "ring", **WITHOUT_UPDATES},
        **{
            f"compressor {name}": {"compressor": name, **OPEN}
            for name in ("qsgd8", "qsgd4", "topk1+ef", "topk3+sign+ef", "sign+ef")
        },
        "compressor dgc": {"compressor": "dgc", **OPEN, "local": replace(base.local, momentum=0.0)},
        **{
            f"aggregator {name}": {"aggregator": name, "privacy": None, **OPEN}
            for name in AGGREGATORS
            if name != "fedavg"
        },
        "FedProx": {"local": replace(base.local, proximal=0.1)},
        "half of the clients": {"sample_fraction": 0.5, "privacy": None, **OPEN},
        "transfer 2 layers frozen": {
            "model": base.model or PRETRAINED,
            "head_only": False,
            "frozen_layers": 2,
        },
        "transfer head only": {
            "model": base.model or PRETRAINED,
            "head_only": True,
            "frozen_layers": 0,
        },
        **({"secure aggregation": SECURE} if base.data.num_clients >= MIN_HIDDEN else {}),
        "private": {
            "privacy": PrivacyConfig(
                max_norm=1.0, noise_multiplier=0.3, sampling_fraction=base.sample_fraction
            ),
            "aggregator": "fedavg",
            **OPEN,
        },
        **_list_straggler_and_air_variants(base),
    }
    return tuple(
        replace(fixed, name=name.replace(" ", "-").replace(",", ""), **changes)
        for name, changes in variants.items()
        if base.root == "cloud" or name not in EDGES_BETWEEN
    )


def _list_straggler_and_air_variants(base: FitJob) -> dict[str, dict[str, Any]]:
    """Rounds that do not wait for the slowest client, and over-the-air aggregation.

    Private data have no copies.
    """
    plain = {**SECURE, "secure_aggregation": False, "local": replace(base.local, momentum=0.0)}
    rules = {"slowest left out": "leave_out", "backup copies": "backup", "gradient coding": "coded"}
    may_copy = not base.data.private
    return {
        **{
            name: {**plain, "stragglers": StragglerSpec(rule=rule)}  # type: ignore[arg-type]
            for name, rule in rules.items()
            if base.data.num_clients > 1 and (may_copy or rule == "leave_out")
        },
        **{
            f"over the air {ratio:+g} dB".replace("-", "minus ").replace("+", "plus "): {
                **plain,
                "air": AirSpec(snr_db=ratio),
            }
            for ratio in RATIOS_DB
        },
    }


def _simplify_local(local: LocalSpec) -> LocalSpec:
    """Turn off the proximal term and gradient clipping, which need the whole network's gradient."""
    return replace(local, proximal=0.0, max_gradient_norm=0.0)
