"""A comparison of policies as one value, which any of three runners can run.

    SimulatorRunner   simulation.py               hundreds of simulated episodes
    LocalRunner       local_nodes.py              a few episodes on new nodes of this host
    SiteRunner        workflows/site/on_site.py   the simulator of a site, and then its machines

A runner's `run` adds its own defaults, and writes the results into a new run folder. The value has
names and bundles in place of policies, so that another process can run it. contenders.py makes the
policies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.own_policies import OwnPolicy
from drlctl.agents.training.folder import BUNDLE_NAME, CURVE_NAME
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.own_price import CheckedPrice
from drlctl.experiments.compare.policies import LEARNED
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.storage.files import write_atomically


class Contenders(msgspec.Struct, frozen=True):
    """The policies of a comparison, and how they are judged."""

    names: Sequence[str] = ()
    """Their names as in policies.py; empty for the runner's default."""
    bundles: dict[Path, Bundle] = {}
    """They take part as LEARNED. Those that differ only in their training seed are one policy."""
    own: Mapping[str, Sequence[OwnPolicy]] = {}
    """Name -> a custom policy for each of its training seeds. Only the simulator runs these."""
    reference: str | None = None
    """The policy with which the others are compared; None for the runner's default."""
    subject: str = LEARNED
    """With bundles, the policy that stands for drlctl."""
    own_price: CheckedPrice | None = None
    """The cost of a request in the results, in place of the scenario's objective."""


class RunTarget(NamedTuple):
    """Where a new run's folder goes."""

    root: Path
    name: str | None = None
    """None names it after the scenario and the time."""


class Comparison(msgspec.Struct, frozen=True):
    """Policies in a scenario."""

    scenario: Scenario
    profile: Profile
    contenders: Contenders = Contenders()
    notices: Sequence[str] = ()
    """Sentences about the site to which the scenario was fitted; empty without one."""

    def change_contenders(self, names: Iterable[str], reference: str | None) -> Comparison:
        """A copy with these policies and this reference."""
        contenders = replace(self.contenders, names=tuple(names), reference=reference)
        return replace(self, contenders=contenders)

    def create_run(self, out: RunTarget, seeds: Sequence[int]) -> RunFolder:
        """Create the folder for the results of these episodes. Raises what `create_run` raises."""
        contenders = self.contenders
        folder = create_run(
            out.root,
            self.scenario,
            seeds=seeds,
            learned=contenders.subject if contenders.bundles else None,
            reference=contenders.reference,
            name=out.name,
            nodes=self.notices,
            reproduction=self.profile.reproduction,
            own_price=contenders.own_price.name if contenders.own_price else "",
        )
        save_profile(self.profile, folder.profile)
        if len(contenders.bundles) == 1:
            _copy_learning_curve(*contenders.bundles, folder=folder)
        return folder


def load_bundles(paths: Iterable[str | Path]) -> dict[Path, Bundle]:
    """The bundles in these folders, for `Contenders`. Raises InvalidBundle."""
    return {path: load_bundle(path) for path in map(Path, paths)}


def _copy_learning_curve(bundle: Path, *, folder: RunFolder) -> None:
    """If the bundle is still in its training's folder, copy its curve into a run for the report."""
    curve = bundle.parent / CURVE_NAME
    if bundle.name == BUNDLE_NAME and curve.exists():
        write_atomically(folder.training / CURVE_NAME, curve.read_bytes())
