"""The enrolment of clients with their own data."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import msgspec
import pytest

from drlctl.runtime.messages import DataSpec, Enrolment, FitInvite, FitJob, FitReady
from drlctl.runtime.training import session
from drlctl.runtime.training.common.invitations import Terms
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import EnrolledClient, FitSession

JOB = FitJob(name="j", root="edge", data=DataSpec(partition="own", num_clients=2))
UPSTREAMS = {"cloud": "", "edge": "cloud", "good": "edge", "other": "edge"}
CHECKED = FitReady(request_id=0, num_examples=5, num_parameters=0)
LOADED = FitReady(request_id=0, num_examples=5, num_parameters=9)


def enrol(
    replies: Sequence[FitReady | str | None], monkeypatch: pytest.MonkeyPatch
) -> tuple[list[bool], EnrolledClient]:
    """Whether each invitation asked only for a check, and what became of the client `other`.

    That client gives these replies: it is ready, refuses, or is still loading.
    """
    asked: list[bool] = []
    scripted = itertools.chain(replies, itertools.repeat("asked too often"))

    def invite_devices(_edge: object, invite: FitInvite, _timeout_s: float) -> list[Enrolment]:
        asked.append(msgspec.msgpack.decode(invite.terms, type=Terms).checks_data)
        reply = next(scripted)
        fields = {"error": reply} if isinstance(reply, str) else {"ready": reply}
        return [
            Enrolment(job="j", client="good", ready=CHECKED if asked[-1] else LOADED),
            Enrolment(job="j", client="other", **fields),
        ]

    monkeypatch.setattr(session, "invite_devices", invite_devices)
    monkeypatch.setattr(session, "POLL_S", 0.0)
    addresses = dict.fromkeys(UPSTREAMS, "") | {"edge": "inproc://edge"}
    with FitSession(JOB, assign_roles(JOB, UPSTREAMS, addresses)) as enrolling:
        return asked, enrolling.enrol()[1]


def test_no_client_loads_the_network_if_one_has_bad_data(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, other = enrol([None, None, "unknown classes"], monkeypatch)
    assert (asked, other.error) == ([True] * 3, "unknown classes")


def test_clients_load_the_network_after_the_last_check_and_may_still_refuse(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The reply to the check arrives twice."""
    asked, other = enrol([None, CHECKED, CHECKED, "other layers"], monkeypatch)
    assert (asked, other.error) == ([True, True, False, False], "other layers")
