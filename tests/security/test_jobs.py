"""What trainers, edges and clients can do in a training job."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.operate.member_config import make_node_config
from drlctl.runtime.core.permissions import Permissions
from drlctl.runtime.errors import InvalidConfig, NotAllowed
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.messages import DataSpec, FitJob, FitQuery, TauSpec
from drlctl.runtime.node.process import NodeLoop
from drlctl.runtime.training.common.invitations import read_invitation
from drlctl.runtime.training.role_assignment import AssignedRole
from drlctl.runtime.training.session import FitSession
from drlctl.site.machine import NodeOptions
from drlctl.site.site_config import read_limits
from drlctl.workflows.jobs.site_job import hand_tau_to_policy
from tests.support.live.node_thread import one_model_config
from tests.support.live.processes import until
from tests.support.site.machines import make_machine
from tests.support.training.cluster import flat_cluster, job, optimum
from tests.support.training.facts import make_prepare
from tests.support.training.invitations import JOB, deliver, invitation, participant


@pytest.mark.parametrize(
    ("age_s", "is_valid"), [(-301, False), (-300, True), (300, True), (301, False)]
)
def test_a_signature_is_valid_within_five_minutes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age_s: float, *, is_valid: bool
) -> None:
    monkeypatch.setattr("time.time", lambda: 1000.0)
    device = participant(tmp_path)
    deliver(device, invitation(age_s=age_s))
    assert bool(device.job) == is_valid


def test_a_trainer_signs_again_every_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_keys(tmp_path)
    signed_at_s = []
    with FitSession(
        JOB, {"edge": AssignedRole(address="", role="root")}, keys=str(tmp_path)
    ) as session:
        for now_s in (0, 59, 61, 122):
            monkeypatch.setattr("time.time", lambda now_s=now_s: now_s)
            signed_at_s.append(
                read_invitation(Keyring(tmp_path), session._make_invitation()).signed_at_s
            )
    assert signed_at_s == [0, 0, 61, 122]


def test_an_edge_prolongs_a_job_by_at_most_ten_minutes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It repeats the last invitation. A trainer's question would keep the device in the job too."""
    now_s = 0
    monkeypatch.setattr("time.time", lambda: now_s)
    device = participant(tmp_path)
    last = invitation()
    for now_s in (0, 300, 301, 600, 601, 602):
        deliver(device, last, now_s)
        device.tick(now_s)
        assert bool(device.job) == (now_s <= 600)

    assert Permissions("device", None).find_refusal(
        "up", FitQuery(request_id=1, job=JOB.name), None
    )


@pytest.mark.live
def test_a_trainer_cannot_copy_private_data(tmp_path: Path, digits_model: Path) -> None:
    copying = FitJob(architecture="centralised", data=DataSpec(private=False))
    access = make_node_config(tmp_path, make_machine("device")).training
    access.resolve(copying)

    limits = read_limits("fit.data.private = true")
    with NodeLoop(replace(one_model_config(digits_model), training=access, limits=limits)) as node:
        node._perform(make_prepare(job=copying, role="client", node="a", client=0, slowdown=1.0))
        until(lambda: node._trainer.done)
    assert "fit.data.private" in node._trainer.done[0].error


@pytest.mark.parametrize(("architecture", "cut"), [("centralised", 0), ("split", 1)])
def test_no_job_copies_the_examples_of_a_joined_device(
    tmp_path: Path, architecture: str, cut: int
) -> None:
    machine = replace(make_machine("device"), options=NodeOptions(data={"stock": str(tmp_path)}))
    with pytest.raises(NotAllowed, match="stay on this node"):
        make_node_config(tmp_path, machine).training.resolve(
            FitJob(architecture=architecture, cut=cut, data=DataSpec(source="stock"))
        )


def test_a_trainers_host_has_no_learned_tau(tmp_path: Path) -> None:
    assert hand_tau_to_policy(tmp_path, JOB, ()) == JOB
    with pytest.raises(InvalidConfig, match="first machine"):
        hand_tau_to_policy(tmp_path, FitJob(tau=TauSpec(rule="decided")), ())


def test_a_round_gives_a_huge_claim_three_times_the_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    """One step takes a client halfway to its optimum."""
    monkeypatch.setattr(
        "tests.support.training.cluster.examples", lambda client: 10**6 if client else 10
    )
    cluster = flat_cluster(job(tau=TauSpec(tau=1), rounds=1))
    cluster.start()
    cluster.run()
    np.testing.assert_allclose(
        cluster.trajectory[0][1], 0.5 * (optimum(0) + 3 * optimum(1)) / 4, atol=1e-6
    )
