"""Situations of the live benchmark `busy_site` as simulated sites, for developing the dispatcher.

Live runs must confirm what they show. The situations with a measured link, a killed server, noisy
neighbours or other models have no such site, and a second server becomes a cloud.
"""

from __future__ import annotations

from benchmarks.serving.busy_site.situations import DEADLINE_S, SERVER_S, SITUATIONS, Situation
from benchmarks.serving.sites.spec import Hardware, ModelSpec, SiteSpec

NAMES = ("quiet", "near", "over", "thin", "two-servers", "three-devices", "fast-device", "2x", "3x")
REQUEST_BYTES = {"small": 18_000, "large": 66_000}
"""About the mean size of a photograph of groceries, as the live benchmark stores it."""


def describe_as_site(situation: Situation, *, degrades: bool) -> SiteSpec:
    """A site with the situation's machines, link and Poisson arrivals."""
    assert situation.uplink_mbit is not None
    machines = {name: Hardware(1 / speed) for name, speed in situation.speeds.items()}
    return SiteSpec(
        rates_per_s=(situation.rate_per_s / situation.num_devices,) * situation.num_devices,
        slo_s=DEADLINE_S,
        edge=machines["first"],
        device=machines["camera0"],
        cloud=machines["second"] if "second" in situation.servers else None,
        models=(ModelSpec(SERVER_S),),
        request_bytes=REQUEST_BYTES[situation.inputs],
        uplink_mbit=situation.uplink_mbit,
        shares_link=True,
        round_trip_s=situation.round_trip_s,
        num_cameras=0,
        has_hard_deadlines=True,
        degrades=degrades,
        duration_s=situation.duration_s,
    )


BUSY_SITES = {
    f"busy-{name}{suffix}": describe_as_site(SITUATIONS[name], degrades=bool(suffix))
    for suffix in ("", "-degrade")
    for name in NAMES
}
