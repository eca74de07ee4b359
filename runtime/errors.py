"""Exceptions of drlctl, and the exit codes of the command line for them.

    DrlctlError                  1
    |-- InvalidInput            65  the caller's input cannot be used (also a ValueError)
    |   |-- InvalidDecision         partition points, exit, variant or codec that the model lacks
    |   |-- InvalidTensor           wrong shape or dtype, or not finite
    |   |-- InvalidDataset          missing or damaged data set
    |   |   `-- InvalidImage        damaged or too large image, or another kind of file
    |   |-- UnknownModel            unknown model, variant or artifact
    |   |   `-- MissingFile         missing or corrupt file of a model; it can be fetched
    |   |-- InvalidModel            a network that cannot be imported, exported or partitioned
    |   |-- InvalidBundle           corrupt policy bundle, or one for another action set
    |   |-- InvalidRelease          a release that is damaged, untrusted, or does not fit the site
    |   |-- InvalidCheckpoint       corrupt training state, or one of another model
    |   |-- InvalidProfile          corrupt profile file, or one of another model
    |   |   `-- InvalidTable        table of measurements without what a profile needs
    |   `-- NotAllowed              something that the user or a node's operator has not allowed
    |-- InvalidConfig           78  invalid scenario or configuration file (also a ValueError)
    |   `-- NewerFormat             a file of a site that only a later version can read
    |-- PeerError               76  error of another process
    |   |-- MalformedMessage        bytes that are not a message (also a ValueError)
    |   |   `-- OtherVersion        a message from an incompatible version of drlctl
    |   |-- WrongContent            a file whose bytes do not match its hash
    |   `-- PeerLost            69  the process ended or does not answer (also a ConnectionError)
    |       `-- RoundFailed         too few clients completed a training round
    |-- MissingExtra            69  an optional part is not installed (also an ImportError)
    |-- NoDecision                  a policy has no decision, so the fallback decides
    |-- RequestFailed               a client's request ended without a response
    `-- SystemFailure           70  drlctl itself failed: a node did not start, an event loop ended
        |-- OutOfMemory             too little memory for an input (also a MemoryError)
        `-- NotStored               a file does not fit on the disk, or into the space allowed

NoDecision is defined in agents/policy.py, and RequestFailed in drlctl/client/responses.py.

Within the runtime, a failed request does not raise an exception. It ends in an `Outcome` with a
status (runtime/messages).
"""

from __future__ import annotations

from collections.abc import Iterable


class DrlctlError(Exception):
    """The base class of drlctl's exceptions.

    Catch it to handle any of them. `exit_code` is the status with which the command line exits
    after the error.
    """

    exit_code = 1


class InvalidInput(DrlctlError, ValueError):
    """The caller's input cannot be used.

    Examples are a tensor of the wrong shape, a damaged image, and the name of an unknown model. It
    is also a `ValueError`.
    """

    exit_code = 65


class InvalidDecision(InvalidInput):
    """A decision that the model or the topology cannot carry out."""


class InvalidTensor(InvalidInput):
    """A tensor of the wrong shape or dtype, or with values that are not finite."""


class InvalidDataset(InvalidInput):
    """A data set that is missing, truncated, too large, or in another format than expected."""


class InvalidImage(InvalidDataset):
    """A file that is not an image, is damaged, or is too large."""


class UnknownModel(InvalidInput):
    """A model, variant or artifact that does not exist here."""


class MissingFile(UnknownModel):
    """A model's file is missing, or its bytes do not match its hash."""


class InvalidModel(InvalidInput):
    """A network that cannot be imported, built, exported or cut into stages."""


class InvalidBundle(InvalidInput):
    """A policy bundle that is corrupt, incomplete, or for another action set."""


class InvalidRelease(InvalidInput):
    """A release is damaged, not trusted, or does not fit the site."""


class InvalidProfile(InvalidInput):
    """A profile file that is corrupt, incomplete, or of another model."""


class InvalidTable(InvalidProfile):
    """A table of measurements that cannot be used.

    The message names the file, and if possible the line and the column.
    """


class InvalidCheckpoint(InvalidInput):
    """A saved training state that is corrupt, incomplete, or of another model."""


class NotAllowed(InvalidInput):
    """Something that this user, or the operator of the node, has not allowed.

    The message names the setting.
    """


class InvalidConfig(DrlctlError, ValueError):
    """A scenario or configuration file that cannot be used.

    The message names the key and the allowed values.
    """

    exit_code = 78


class NewerFormat(InvalidConfig):
    """A file of a site or a machine in a format that only a later version of drlctl can read.

    Unlike a damaged file, it is never skipped or replaced.
    """


class PeerError(DrlctlError):
    """An error of another process."""

    exit_code = 76


class MalformedMessage(PeerError, ValueError):
    """A peer sent bytes that are not a valid message."""


class OtherVersion(MalformedMessage):
    """This process and a peer do not understand each other.

    The message says which of them to upgrade.
    """

    def __init__(self, detail: str, *, is_older: bool) -> None:
        """`is_older`: whether the peer runs the older version."""
        self.detail = detail
        self.is_older = is_older
        super().__init__(self.format_message("the peer", "this host"))

    def format_message(self, peer: str, own: str) -> str:
        """The error message, with the names of the peer and of this side."""
        if self.is_older:
            return f"upgrade drlctl on {peer}: it runs an older version than {own} ({self.detail})"
        return f"upgrade drlctl on {own}: {peer} runs a newer version than {own} ({self.detail})"

    def name_peer(self, peer: str) -> OtherVersion:
        """A copy of this error whose message names the peer."""
        named = OtherVersion(self.detail, is_older=self.is_older)
        named.args = (self.format_message(peer, "this host"),)
        return named


class WrongContent(PeerError):
    """A peer sent a file whose bytes do not match its hash."""


class PeerLost(PeerError, ConnectionError):
    """Another process, such as a node or the controller, has exited or does not respond.

    It is also a `ConnectionError`.
    """

    exit_code = 69


class RoundFailed(PeerLost):
    """Too few clients completed a training round."""


class MissingExtra(DrlctlError, ImportError):
    """An optional part of drlctl is needed but not installed. The message names the extra."""

    exit_code = 69


class SystemFailure(DrlctlError, RuntimeError):
    """drlctl itself failed: a node did not start, an event loop ended."""

    exit_code = 70


class OutOfMemory(SystemFailure, MemoryError):
    """This host has too little memory for an input, which a larger one may take."""


class NotStored(SystemFailure):
    """A file does not fit on this host's disk, or into the space allowed for such files."""


def describe_unknown_name(kind: str, name: str, known: Iterable[str]) -> str:
    """The error message for a name that does not exist.

    An example is `unknown codec 'int9'; did you mean 'int8'? There is fp16, int8`.
    """
    names = list(known)
    similar = find_similar_name(name, names)
    listed = ", ".join(names) or "none"
    if similar:
        return f"unknown {kind} {name!r}; did you mean {similar!r}? There is {listed}"
    return f"unknown {kind} {name!r}; there is {listed}"


def find_similar_name(name: str, known: Iterable[str], at_least: float = 0.6) -> str:
    """The known name that is most like `name`.

    The result is empty if none reaches the similarity `at_least`, on a scale from 0 to 1.
    """
    from difflib import get_close_matches  # errors are rare

    return next(iter(get_close_matches(name, list(known), n=1, cutoff=at_least)), "")


def describe_error(error: Exception) -> str:
    """The message of an error, with its type unless it is one of drlctl's."""
    return str(error) if isinstance(error, DrlctlError) else f"{type(error).__name__}: {error}"
