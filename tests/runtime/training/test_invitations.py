"""What an edge can make a device do with invitations, and how long a node stays in a job without
its trainer.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import Send
from drlctl.runtime.messages import DataSpec, Enrolment, FitInvite, FitJob, FitQuery, FitStart
from drlctl.runtime.training.common.invitations import VALID_S
from drlctl.runtime.training.common.tasks import Forget, Prepare, Prepared
from drlctl.runtime.training.participant import ORPHANED_S
from tests.support.training.invitations import (
    EDGE,
    JOB,
    STRANGER,
    TRAINER,
    deliver,
    invitation,
    participant,
)


def test_a_device_takes_only_fresh_jobs_on_its_own_data_that_a_trainer_has_signed(
    tmp_path: Path,
) -> None:
    """The others do not end its job either."""
    device = participant(tmp_path)
    assert [one.job for one in deliver(device, invitation()) if isinstance(one, Prepare)] == [JOB]
    other = replace(JOB, name="other")
    refused = [
        ("role trainer", invitation(None, other)),
        ("role trainer", invitation(EDGE, other)),
        ("role trainer", invitation(STRANGER, other)),
        ("role trainer", replace(invitation(), job="other", terms=invitation(job=other).terms)),
        ("role trainer", replace(invitation(EDGE, other), key=TRAINER.public)),
        ("clock", invitation(job=other, age_s=2 * VALID_S)),
        ("clock", invitation(job=other, age_s=-2 * VALID_S)),
        ("their names", replace(invitation(), job="other")),
        (
            "own data",
            invitation(
                job=FitJob(name="other", architecture="centralised", data=DataSpec(source="stock"))
            ),
        ),
        ("no client", invitation(job=other, client="another shop")),
    ]
    for reason, invite in refused:
        (reply,) = deliver(device, invite)
        assert isinstance(reply, Send)
        assert isinstance(reply.message, Enrolment)
        assert reason in reply.message.error
        assert device.job == JOB.name


def test_a_device_loads_the_network_only_when_the_check_of_the_data_is_over(tmp_path: Path) -> None:
    device = participant(tmp_path)
    check, _ = deliver(device, invitation(checks_data=True))
    assert isinstance(check, Prepare)
    assert check.checks_data
    (reply,) = device.on_done(Prepared(number=check.number, num_examples=7), 0.0)
    assert reply.message.ready.num_examples == 7
    assert device.role is None

    load, reply = deliver(device, invitation())
    assert isinstance(load, Prepare)
    assert not load.checks_data
    assert not reply.message.is_final

    # A trainer that resumes the job begins with the check again.
    assert [type(one) for one in deliver(device, invitation(checks_data=True))] == [Send]


def test_a_device_frees_its_checked_data_when_the_trainer_has_gone(tmp_path: Path) -> None:
    device = participant(tmp_path)
    check, _ = deliver(device, invitation(checks_data=True))
    device.on_done(Prepared(number=check.number), 0.0)
    assert device.next_tick_at_s < 2 * ORPHANED_S
    assert Forget() in device.tick(device.next_tick_at_s)


def test_only_a_new_signature_keeps_a_device_in_a_job(tmp_path: Path) -> None:
    device = participant(tmp_path)
    deliver(device, invitation())
    deliver(device, invitation(), ORPHANED_S)
    assert device.tick(1.5 * ORPHANED_S) == []
    for stale in (invitation(age_s=2 * VALID_S), invitation(EDGE)):
        deliver(device, stale, 2 * ORPHANED_S)
    assert Forget() in device.tick(2 * ORPHANED_S + 1)
    assert not device.job


@pytest.mark.parametrize(("job", "stays"), [(JOB, False), (FitJob(name="j"), True)])
def test_a_node_leaves_a_job_on_own_data_when_its_trainer_has_gone(
    tmp_path: Path, job: FitJob, *, stays: bool
) -> None:
    node = participant(tmp_path)
    deliver(node, FitStart(request_id=1, job=job, role="client"), source="down")
    deliver(node, FitQuery(request_id=2, job="j"), ORPHANED_S, "down")
    assert node.tick(1.5 * ORPHANED_S) == []
    deliver(node, invitation(None, job), 2 * ORPHANED_S)
    node.tick(2 * ORPHANED_S + 1)
    assert bool(node.job) == stays


def test_an_edge_passes_on_each_new_signature(tmp_path: Path) -> None:
    edge = participant(tmp_path)

    def is_passed_on(invite: FitInvite) -> bool:
        return any(
            isinstance(one, Send) and one.peer == b"downstream"
            for one in deliver(edge, invite, source="down", peer=b"session")
        )

    first = invitation(age_s=60.0)
    assert is_passed_on(first)
    deliver(
        edge,
        Enrolment(job="j", client="shop", error="no such data"),
        source="down",
        peer=b"downstream",
    )
    assert not is_passed_on(first)
    assert is_passed_on(invitation())
