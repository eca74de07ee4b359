"""Settings and checks of training jobs for stragglers and for over-the-air aggregation.

A straggler is a slow client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.messages.common import AtLeastOne, Count, Finite, NotNegative, Positive

if TYPE_CHECKING:
    from drlctl.runtime.messages.training_job import FitJob

SUMMED = ("fedavg", "fedavgm", "fedadam")
"""Aggregators that need only the weighted sum of the updates."""


class StragglerSpec(Config, kw_only=True):
    """What a round does about its slowest clients."""

    rule: Literal["leave_out", "backup", "coded"] = "coded"
    """`leave_out`: the round ends without them.

    `backup`: clients that are ready repeat the tasks of others. `coded`: each client trains on
    several parts of the data and sends one combination, so that the others' updates give the exact
    sum (gradient coding).
    """
    tolerated: AtLeastOne = 1
    """Stragglers that a round does not wait for (s).

    With `backup` and `coded`, each part of the data is on s + 1 clients.
    """

    @property
    def copies(self) -> int:
        """Parts of the data that a client holds besides its own."""
        if self.rule == "leave_out":
            return 0
        return self.tolerated

    def count_needed(self, num_clients: int) -> int:
        """Updates that end a round.

        `backup` needs one for each part of the data, no matter who sends it.
        """
        if self.rule == "backup":
            return num_clients
        return num_clients - self.tolerated


class AirSpec(Config, kw_only=True):
    """MODELLED over-the-air aggregation: the server gets only a noisy sum of the updates.

    The clients send them at the same time.
    """

    snr_db: Finite = 20.0
    """Transmit power of a client over the receiver's noise, at the mean gain of the channel."""
    bandwidth_hz: Positive = 1e6
    """Band that all clients share."""


class AirCost(msgspec.Struct, frozen=True, kw_only=True):
    """The MODELLED upload of one round over the air.

    It is compared with ordinary uploads, one after another on the same band.
    """

    upload_s: NotNegative
    ordinary_s: NotNegative
    num_values: Count
    """Values that each client sends."""
    num_silent: Count
    """Clients whose channel was too weak to take part."""


def check_stragglers(job: FitJob, spec: StragglerSpec) -> None:
    """Raise ValueError for a job that cannot do without its slowest clients in this way."""
    num_clients = job.data.num_clients
    if spec.tolerated >= num_clients:
        raise ValueError(
            "stragglers.tolerated must be below the number of clients, because a round needs a"
            f" response; got {spec.tolerated} of {num_clients}"
        )
    if job.architecture != "federated" or job.sample_fraction < 1 or job.secure_aggregation:
        raise ValueError(
            "stragglers belong to `federated` jobs with sample_fraction 1 and without"
            f" secure_aggregation; got {job.architecture!r}, {job.sample_fraction:g} and"
            f" {job.secure_aggregation}"
        )
    if not spec.copies:
        return
    if job.data.private or job.data.is_own or job.privacy is not None:
        raise ValueError(
            f"stragglers.rule {spec.rule!r} gives each part of the data to {spec.tolerated + 1}"
            " clients, and these data are private: they may not be copied; use `leave_out`, which"
            " copies nothing"
        )
    if job.local.epochs:
        raise ValueError(
            f"stragglers.rule {spec.rule!r} needs the same number of steps for every part: give tau"
            " in place of local.epochs"
        )
    if job.compressor != "identity" or job.tau.rule != "fixed" or job.local.momentum:
        raise ValueError(
            f"stragglers.rule {spec.rule!r} needs equal updates from every client that holds a"
            " part: compressor 'identity', a fixed tau and local.momentum 0; got"
            f" {job.compressor!r}, {job.tau.rule!r} and {job.local.momentum:g}"
        )
    if spec.rule == "coded" and job.aggregator not in SUMMED:
        raise ValueError(
            f"aggregator {job.aggregator!r} compares single updates, and a code gives only their"
            f" sum: use {', '.join(SUMMED)}"
        )


def check_air(job: FitJob) -> None:
    """Raise ValueError for a job that needs more than the noisy sum of the updates."""
    if job.architecture != "federated" or job.aggregator not in SUMMED:
        raise ValueError(
            "over the air the server gets only a sum: use the `federated` architecture and"
            f" {', '.join(SUMMED)}; got {job.architecture!r} and {job.aggregator!r}"
        )
    if (
        job.compressor != "identity"
        or job.privacy is not None
        or job.secure_aggregation
        or job.tau.rule == "adaptive"
    ):
        raise ValueError(
            "over the air clients send plain values: it needs compressor 'identity', a fixed or"
            f" decided tau, and no privacy or masks; got {job.compressor!r}, {job.tau.rule!r},"
            f" {job.privacy} and {job.secure_aggregation}"
        )
    if job.stragglers is not None:
        raise ValueError(
            "over the air all clients send at the same time, so a round cannot end before the"
            " slowest: set air or stragglers"
        )
