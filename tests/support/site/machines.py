"""A machine that is a member of a site."""

from __future__ import annotations

from drlctl.runtime.messages import Membership, Tier
from drlctl.site.machine import Machine


def make_machine(tier: Tier) -> Machine:
    return Machine(
        controller_key="ab" * 32,
        controller_host="hub",
        controller_port=1,
        membership=Membership(name="pi", tier=tier),
    )
