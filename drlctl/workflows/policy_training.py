"""Train a policy with one seed or several, as `drlctl train` does, and manage the results.

`train_seeds` makes a `Part` of each seed: a name, the `Training` and a folder. `spread` runs
`train_part` for each, on this host or, if `ray` has the address of a Ray cluster, there.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.training.configs import Algorithm, DQNConfig, PPOConfig
from drlctl.agents.training.folder import (
    BUNDLE_NAME,
    CHECKPOINT_NAME,
    RUN_NAME,
    TAUS_NAME,
    began_with_hard_deadlines,
)
from drlctl.agents.training.train import train
from drlctl.envs.scenario import Scenario
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.console.report import Grid
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile


class Training(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of a training. `drlctl.agents.training.train` explains them."""

    scenario: Scenario
    profile: Profile
    algo: Algorithm = "ppo"
    seed: int = 0
    timesteps: int | None = None
    config: PPOConfig | DQNConfig | None = None
    fine_tune: bool = False
    tensorboard: bool = False
    decisions: tuple[Decision, ...] | None = None


class Trained(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a training."""

    seed: int
    bundle: str
    """Folder of the bundle."""
    scores: dict[str, float]
    """Mean cost per request on the held-out episodes, by policy."""
    seconds: float
    gain_fraction: float
    """The policy's saving on the held-out episodes, as a fraction of the queue price's cost."""


def train_part(part: Part, progress: Progress) -> Trained:
    """Train in the part's folder, from its last checkpoint if there is one.

    Raises what `train` raises.
    """
    training = part.argument
    folder = part.folder
    assert isinstance(training, Training)
    assert folder is not None, "a training needs a folder"
    result = train(
        **msgspec.structs.asdict(training), out_dir=folder, progress=progress, resume=True
    )
    return Trained(
        seed=training.seed,
        bundle=str(folder / BUNDLE_NAME),
        scores=result.bundle.manifest.scores,
        seconds=result.seconds,
        gain_fraction=result.gain_fraction,
    )


def train_seeds(
    training: Training, seeds: Sequence[int], out: Path, ray: str, progress: Progress
) -> list[Trained]:
    """Train once with each seed.

    Several seeds get the folders seed-0, seed-1, ... in `out`. Raises what `spread` raises.
    """
    trainings = [replace(training, seed=seed) for seed in seeds]
    parts = [Part(f"seed {one.seed}", one, out / f"seed-{one.seed}") for one in trainings]
    if len(trainings) == 1:
        parts = [Part("", trainings[0], out)]
    results = []
    for part, trained in spread(train_part, parts, ray=ray, progress=progress):
        assert part.folder is not None
        # A Ray worker trains in a copy of the folder, so its result names the wrong path.
        results.append(replace(trained, bundle=str(part.folder / BUNDLE_NAME)))
    return sorted(results, key=lambda trained: trained.seed)


def tabulate_seeds(results: Sequence[Trained]) -> Grid:
    """A row for each seed, and the best one emphasised."""
    costs = [trained.scores["learned"] for trained in results]
    rows = [
        (
            f"{one.seed}",
            f"{one.scores['learned']:.4f}",
            f"{one.scores['queue-price']:.4f}",
            f"{one.gain_fraction:.1%}",
            f"{one.seconds:.0f}",
            one.bundle,
        )
        for one in results
    ]
    header = ("seed", "learned", "queue price", "saved", "seconds", "bundle")
    return Grid(header=header, rows=tuple(rows), emphasised=costs.index(min(costs)))


def choose_slo(scenario: Scenario, resumed: Path | None) -> Scenario:
    """The scenario with a site's kind of SLO, or with that of the training in `resumed`.

    Raises InvalidInput if that folder is damaged.
    """
    folders = (resumed, *resumed.glob("seed-*")) if resumed is not None else ()
    if any(began_with_hard_deadlines(folder / RUN_NAME) for folder in folders):
        return scenario
    return scenario.soften_slo()


def has_result(out: Path) -> bool:
    """Whether the folder has the result of a training, of one seed or several."""
    return any(
        (folder / name).exists()
        for folder in (out, *out.glob("seed-*"))
        for name in (BUNDLE_NAME, RUN_NAME)
    )


def find_free_folder(out: Path) -> Path:
    """The folder, or the first of FOLDER-2, FOLDER-3, ... if it has a result."""
    number = 1
    folder = out
    while has_result(folder):
        number += 1
        folder = out.with_name(f"{out.name}-{number}")
    return folder


def forget_checkpoints(out: Path) -> None:
    """Let trainings in this folder begin anew. Their bundles stay until there are new ones."""
    for name in (CHECKPOINT_NAME, TAUS_NAME):
        for path in (out / name, *out.glob(f"seed-*/{name}")):
            path.unlink(missing_ok=True)
