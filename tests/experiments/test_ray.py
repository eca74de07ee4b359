"""A test of work on a Ray cluster that loses a host."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import msgspec
import pytest

from drlctl.agents.training.configs import PPOConfig
from drlctl.agents.training.folder import CURVE_NAME, read_curve
from drlctl.envs.scenario import override_settings
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.host.progress import Progress
from drlctl.workflows.policy_training import Trained, Training, train_part
from tests.support.envs.profiles import make_profile
from tests.support.policies.short_scenarios import short_scenario


def train_until_the_loss(part: Part, progress: Progress) -> Trained:
    """Train.

    At half time, wait for the end on the host that is to be lost, and elsewhere for its loss.
    """
    import ray

    training, lost_host, after_loss = part.argument
    assert part.folder is not None
    resumed = any(part.folder.iterdir())

    def report(step: str, share: float) -> None:
        progress(step, share)
        if share == 0.5 and not resumed:
            if ray.get_runtime_context().get_node_id() == lost_host:
                signal.pause()
            Path(after_loss).read_bytes()

    return train_part(part._replace(argument=training), report)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("default")
def test_a_training_survives_the_loss_of_its_host(tmp_path: Path) -> None:
    """Two trainings on a cluster of two hosts.

    One host is lost, and its training goes on on the other one from its last checkpoint.
    """
    pytest.importorskip("ray", reason="needs the extra `ray`, which .ci/run installs")
    from ray.cluster_utils import Cluster

    scenario, after_loss = short_scenario(20), tmp_path / "after-loss"
    os.mkfifo(after_loss)
    cluster = Cluster(
        initialize_head=True, head_node_args={"num_cpus": 1, "include_dashboard": False}
    )
    other = cluster.add_node(num_cpus=1)
    common = Training(
        scenario=override_settings(scenario, ["training.num_envs=16"]),
        profile=make_profile(scenario),
        timesteps=512,
        config=PPOConfig(n_steps=8, n_epochs=1),
    )
    trainings = [msgspec.structs.replace(common, seed=seed) for seed in range(2)]
    parts = [
        Part(
            f"seed {one.seed}", (one, other.node_id, str(after_loss)), tmp_path / f"seed-{one.seed}"
        )
        for one in trainings
    ]
    steps: list[tuple[str, float]] = []
    half: set[str] = set()

    def follow(step: str, _share: float) -> None:
        steps.append((step, _share))
        if step.split(": ")[1].startswith("256 decisions"):
            half.add(step.split(": ", maxsplit=1)[0])
            if len(half) == 2 and after_loss.exists():
                cluster.remove_node(other, allow_graceful=False)
                after_loss.write_bytes(b"lost")
                after_loss.unlink()

    try:
        done = {
            part.name
            for part, _ in spread(train_until_the_loss, parts, ray=cluster.address, progress=follow)
        }
    finally:
        cluster.shutdown()
    assert done == {"seed 0", "seed 1"}
    (lost,) = [step.split(": ")[0] for step, _ in steps if "worker was lost" in step]
    later = [
        step
        for step, _ in steps[
            [step for step, _ in steps].index(
                f"{lost}: its worker was lost, so it goes on elsewhere"
            ) :
        ]
    ]
    assert not [step for step in later if step.startswith(f"{lost}: 0 decisions")]
    for part in parts:
        assert part.folder is not None
        assert [point.timesteps for point in read_curve(part.folder / CURVE_NAME)][-1] == 512
        assert (part.folder / "bundle" / "manifest.json").exists()
