"""The table of demands: each exit path's true work and bytes, and what the nodes expect of it.

Their expectations depend only on the path's decision.
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.latency import find_uses
from drlctl.envs.cost.model import CostModel
from drlctl.envs.simulation.compiled.state import NONE, Demand, make_dtype
from drlctl.runtime.artifacts.losses import find_techniques
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.backups import rate_decision
from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.codecs import find_codec, is_for_images, is_for_video
from drlctl.runtime.transport.codecs.payload import IDENTITY
from drlctl.runtime.transport.codecs.video import VIDEO_CODECS
from drlctl.runtime.transport.frames import HEADER_BYTES

_TIMES = ("device_s", "edge_s", "cloud_s")
_SIZES = ("uplink_bytes", "wan_bytes")


def move_to_servers(decision: Decision, profile: Profile) -> tuple[Decision, Decision]:
    """A decision with all its offloaded stages on the edge, and with all of them in the cloud."""
    cut = decision.cuts[0]
    return replace(decision, cuts=(cut, profile.end(decision))), replace(decision, cuts=(cut, cut))


def build_demands(cost_model: CostModel, profile: Profile, manifest: Manifest) -> np.ndarray:
    """The Demand records of a cost model's exit paths."""
    owners = np.array(cost_model.exit_path_decision)
    demands: np.ndarray = _describe_decisions(cost_model, profile, manifest)[owners]
    uses = {name: flags[:, 0] > 0 for name, flags in find_uses(cost_model).items()}
    demands["exit_tier"] = uses["uplink"].astype(np.int64) + uses["wan"]
    demands["has_job"] = np.transpose([uses["device"], uses["edge"], uses["wan"]])
    for field, names in (("work_s", _TIMES), ("sent_bytes", _SIZES)):
        demands[field] = np.transpose([getattr(cost_model, name) for name in names])
        demands[f"{field}_per_byte"] = np.transpose(
            [cost_model.per_file_byte[name] for name in names]
        )

    keys = [
        (cost_model.decisions[owner], exit)
        for owner, exit in zip(owners, cost_model.exit_path_exit, strict=True)
    ]
    paths = {key: path for path, key in enumerate(keys)}
    moved = [
        [paths.get((other, exit), NONE) for other in move_to_servers(decision, profile)]
        for decision, exit in keys
    ]
    demands["edge_path"], demands["cloud_path"] = np.transpose(moved)
    return demands


def _describe_decisions(cost_model: CostModel, profile: Profile, manifest: Manifest) -> np.ndarray:
    """A Demand record for each decision, with the fields that do not depend on the exit."""
    demands = np.zeros(cost_model.num_decisions, make_dtype(Demand))
    demands["size_key"] = NONE
    size_keys: dict[tuple[str, int, str], int] = {}
    file_bytes = (
        profile.files.compute_mean_bytes(cost_model.split) if profile.files is not None else 0.0
    )
    for demand, decision in zip(demands, cost_model.decisions, strict=True):
        end = profile.end(decision)
        demand["top"] = sum(cut < end for cut in decision.cuts)
        demand["has_stages"] = np.diff([0, *decision.cuts, end]) > 0
        demand["reference_s"] = [manifest.expected_s(decision, tier) for tier in TIERS]
        demand["is_lossy"] = bool(find_techniques(manifest, decision))
        demand["agreement"] = rate_decision(manifest, decision)
        is_video = is_for_video(decision.codec)
        demand["video_codec"] = VIDEO_CODECS.index(decision.codec) if is_video else NONE
        demand["gets_file"][0] = file_bytes > 0
        for link, cut in enumerate(() if is_video else decision.cuts[: demand["top"]]):
            if file_bytes and cut == 0 and not is_for_images(decision.codec):
                demand["gets_file"][link + 1] = True
                demand["expected_bytes"][link] = file_bytes + HEADER_BYTES
                continue
            specs = manifest.variants[decision.variant].cuts[cut]
            demand["expected_bytes"][link] = (
                sum(map(find_codec(decision.codec).bytes_estimate, specs)) + HEADER_BYTES
            )
            if decision.codec != IDENTITY:
                demand["size_key"][link] = size_keys.setdefault(
                    (decision.variant, cut, decision.codec), len(size_keys)
                )
    return demands
