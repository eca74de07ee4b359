"""The machines and links for which a policy is trained."""

from __future__ import annotations

import msgspec

from drlctl.envs.cost.ranges import compute_median_rate
from drlctl.envs.scenario import Scenario
from drlctl.runtime.profiling.profile import Machine, Profile

NOTABLE_RATIO = 1.5
"""Two speeds count as different if their ratio is above this.

Repeated measurements on a shared host differ by less.
"""


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """The rate and delay of a link in the simulator."""

    rate_bytes_per_s: float
    """Median rate in the direction away from the device."""
    delay_s: float
    """One-way delay."""
    emulated: bool
    """Whether the figures are the scenario's; else they were measured."""

    def describe(self) -> str:
        """The link in words."""
        note = ", EMULATED" if self.emulated else ""
        rate_mbit_per_s = self.rate_bytes_per_s * 8e-6
        return f"{rate_mbit_per_s:,.2f} Mbit/s, delay {self.delay_s * 1e3:.1f} ms{note}"


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """Machines by tier, and the links `uplink` and `wan`. Both are empty if they are unknown."""

    machines: dict[str, Machine] = {}
    links: dict[str, Link] = {}

    def describe(self) -> list[str]:
        """A line for each machine and link."""
        return [f"{name}: {part.describe()}" for name, part in self._collect_parts().items()]

    def list_differences(self, now: Hardware) -> list[str]:
        """Return a warning for each machine or link that is notably faster or slower `now`.

        `self` is the hardware for which a bundle was trained.
        """
        parts = now._collect_parts()
        return [
            (
                f"the bundle was trained for another {name}: {trained.describe()}; here:"
                f" {parts[name].describe()}"
            )
            for name, trained in self._collect_parts().items()
            if name in parts and _differ_notably(trained, parts[name])
        ]

    def _collect_parts(self) -> dict[str, Machine | Link]:
        return {**self.machines, **self.links}


def _differ_notably(*parts: Machine | Link) -> bool:
    figures = [
        part.full_model_s if isinstance(part, Machine) else part.rate_bytes_per_s for part in parts
    ]
    return max(figures) > NOTABLE_RATIO * min(figures)


def derive_hardware(scenario: Scenario, profile: Profile) -> Hardware:
    """The hardware of a scenario and a profile that fit (envs/pairing.py)."""
    links = {
        name: Link(
            rate_bytes_per_s=compute_median_rate(config, measured, name),
            delay_s=config.delay_s if config.emulated else measured.delay_s,
            # If the profile has speeds, the scenario's link is a model of the measured one.
            emulated=config.emulated and profile.speeds is None,
        )
        for name, config, measured in (
            ("uplink", scenario.topology.uplink, profile.uplink),
            ("wan", scenario.topology.wan, profile.wan),
        )
    }
    if profile.has_cloud:
        return Hardware(machines=profile.machines, links=links)

    return Hardware(
        machines={tier: one for tier, one in profile.machines.items() if tier != "cloud"},
        links={"uplink": links["uplink"]},
    )
