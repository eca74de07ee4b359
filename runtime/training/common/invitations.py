"""Invitations to a job, for devices that only connect outwards.

A trainer signs them, and an edge passes them on.

A trainer is here a user whose key may start training jobs. Its process, the session, cannot connect
to such devices itself. The session calls `sign_invitation`, the edge runs `Invitations`, and a
device calls `read_invitation` and answers with an Enrolment.

An invitation has the time of its signature, and the trainer signs it again while the job runs. So
an edge can neither make up a job, nor repeat an old one, nor keep its devices in one that has
ended.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import NotAllowed
from drlctl.runtime.keys.identity import OwnKey, is_signed
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.messages import Enrolment, FitInvite, FitJob, FitReport, FitStop
from drlctl.runtime.training.common.ports import Ports

VALID_S = 300.0
"""Largest difference between the time of an invitation and a device's clock.

Source: the default clock skew of Kerberos, RFC 4120.
"""
RENEW_S = 60.0
"""Age at which a trainer signs an invitation again."""
_PURPOSE = b"drlctl invitation\n"
"""Prefix of the signed data, so that a signature of something else is not valid for an invitation.
"""


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """The signed content of an invitation."""

    job: FitJob
    clients: tuple[str, ...]
    signed_at_s: float
    """Seconds since 1970."""
    checks_data: bool = False
    """Whether a device only reads its data for now. One of version 0.4.0 loads the network too."""


def sign_invitation(terms: Terms, key: OwnKey | None) -> FitInvite:
    """The invitation. Devices refuse one without a key."""
    data = msgspec.msgpack.encode(terms)
    public, signature = (key.public, key.sign(_PURPOSE + data)) if key is not None else ("", "")
    return FitInvite(request_id=0, job=terms.job.name, terms=data, key=public, signature=signature)


def read_invitation(keyring: Keyring | None, invite: FitInvite) -> Terms:
    """Read and verify the terms of an invitation.

    Raises NotAllowed unless a trainer of this keyring has signed them within VALID_S of now, for a
    job on the clients' own data. Such a job sends no examples and no activations (NO_OWN_DATA in
    runtime/messages/training_job.py).
    """
    if (
        keyring is None
        or not keyring.is_trainer(invite.key)
        or not is_signed(_PURPOSE + invite.terms, invite.signature, invite.key)
    ):
        raise NotAllowed(
            "no key with the role trainer on this device has signed the job: see `drlctl token new"
            " trainer`"
        )

    try:
        terms = msgspec.msgpack.decode(invite.terms, type=Terms)
    except (msgspec.MsgspecError, ValueError, RecursionError) as exc:
        raise NotAllowed(f"this device cannot read the job: {exc}; upgrade drlctl on it") from exc

    off_s = abs(time.time() - terms.signed_at_s)
    if not off_s <= VALID_S:  # this also refuses NaN
        raise NotAllowed(
            f"this device's clock differs by {off_s:.0f} s from the time of the job's signature,"
            f" expected at most {VALID_S:g} s; set the clocks of the device and of the trainer's"
            " host"
        )
    if terms.job.name != invite.job or not terms.job.data.is_own:
        raise NotAllowed(
            "an edge may pass on only jobs on the clients' own data, and only under their names"
        )
    return terms


ReadInvitation = Callable[[FitInvite], Terms]
"""`read_invitation` with a node's keyring."""
trust_nobody: ReadInvitation = partial(read_invitation, None)


class Invitations:
    """The replies of an edge's devices to the invitations for one job."""

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._job = ""
        self._terms = b""
        self._enrolments: dict[bytes, Enrolment] = {}
        """Connection -> the device's reply, the latest last.

        A restarted device has another connection, so it is invited again.
        """

    def invite(self, session: bytes, invite: FitInvite) -> None:
        """Pass an invitation on to the devices, and tell the session all replies so far.

        `session` is the connection of the trainer's process that runs the job. Devices with a final
        reply are skipped, which means that they are ready or have refused. A newly signed
        invitation goes to all devices again. A FitReport marks the end of the replies.
        """
        downstream = self._ports.downstream.peers
        known = self._enrolments if invite.terms == self._terms else {}
        self._job = invite.job
        self._terms = invite.terms
        replies = [replace(reply, request_id=invite.request_id) for reply in known.values()]
        self._enrolments = {
            peer: reply for peer, reply in known.items() if peer in downstream and reply.is_final
        }
        end = FitReport(request_id=invite.request_id, job=self._job, phase="joining", round=0)
        for peer in downstream:
            if peer not in self._enrolments:
                self._ports.down(peer, invite)

        for reply in replies:
            self._ports.down(session, reply)
        self._ports.down(session, end)

    def on_enrolment(self, device: bytes, enrolment: Enrolment) -> None:
        """Keep a device's reply."""
        if enrolment.job == self._job and device in self._ports.downstream.peers:
            self._enrolments.pop(device, None)
            self._enrolments[device] = enrolment

    def stop(self, stop: FitStop) -> None:
        """Tell the invited devices that the job has ended."""
        if not self._job or stop.job != self._job:
            return
        self._job = ""
        self._enrolments = {}
        for peer in self._ports.downstream.peers:
            self._ports.down(peer, stop)
