"""Records: a file with one line of JSON per request and policy.

All figures of a report come from it.

Whole lines are appended. A killed process leaves at most one incomplete line, the last one. Reading
skips it with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Literal, Self

import msgspec

from drlctl.envs.objective import is_miss
from drlctl.envs.system import JobReport
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import ANSWERED, Breakdown, DecidedBy, Decision, Reused, Status, Tier

logger = logging.getLogger(__name__)

SystemKind = Literal["live", "simulated"]


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one request under one policy, its cost, and its predicted latency."""

    run: str
    scenario: str
    system: SystemKind
    policy: str
    seed: int
    request_id: int
    """The request's id, unique among all devices in its episode (envs/workload.py)."""
    device: int = 0
    """Index of its device."""
    arrival_s: float
    """Planned arrival since the start of the episode; the same for every policy."""
    example: int | None = None
    """Index of the image in the held-out split; None if the size of the split is unknown."""
    status: Status
    message: str = ""
    decision: Decision | None = None
    decision_label: str = ""
    placement: str = ""
    """Tiers that run stages, `device+edge`; empty without a decision."""
    route: str = ""
    """The edge that it was sent to; empty for none."""
    decided_by: DecidedBy = "nobody"
    is_replaced: bool = False
    """Whether the decision broke a rule of the owner, and the nearest allowed one replaced it."""
    decision_s: float | None = None
    """Time until the device had the decision, communication included.

    In the simulator, the policy's computing time.
    """
    thinking_s: float | None = None
    """The policy's computing time; None if the device decided."""
    latency_s: float
    deadline_s: float
    breakdown: Breakdown = Breakdown()
    predicted_latency_s: float | None = None
    """Prediction of the cost model when the policy decided.

    None if the device decided, or if the response was reused.
    """
    simulated_latency_s: float | None = None
    """Latency when the simulator replays the same decisions.

    None if the request failed there or was not replayed.
    """
    simulated_status: Status | None = None
    exit: int | None = None
    """The exit taken; lower than the decision's exit if the request left early."""
    prediction: int | None = None
    confidence: float | None = None
    correct: bool | None = None
    losses: str = ""
    """The lossy techniques that produced the response; empty if it is exact."""
    energy_joules: float = 0.0
    """The device's energy for the request. It is modelled, not measured."""
    link_bytes: tuple[int, int] = (0, 0)
    down_bytes: tuple[int, int] = (0, 0)
    leakage: float = 0.0
    memory_bytes: tuple[int, int, int] = (0, 0, 0)
    cost: float
    cost_terms: dict[str, float]
    reused: Reused = "no"
    """Whether the response came from a cache or the frame filter."""
    reused_at: Tier | None = None
    """The tier whose cache or frame filter gave the response."""
    job: JobReport | None = None
    """Result of the training job beside the requests; the same in all records of an episode."""
    kept_awake: bool = False
    """Whether the CPUs of this machine were kept busy (runtime/host/keep_awake.py)."""
    host_steal: float | None = None
    """Steal time during the episode, as a share of CPU time.

    It is None if the system does not report it.
    """
    attempts: int = 1
    """How often the episode was run.

    If it was repeated because of steal time, the records are from the attempt with less steal time.
    """

    @property
    def key(self) -> tuple[int, int]:
        """(seed, request_id): the same request under every policy."""
        return self.seed, self.request_id

    @property
    def failed(self) -> bool:
        """Whether the request got no response, not even a late one."""
        return self.status not in ANSWERED

    @property
    def missed(self) -> bool:
        """Whether there was no response by the deadline."""
        return is_miss(self.status, self.latency_s, self.deadline_s)


def group_by_policy(records: Iterable[Record]) -> dict[str, list[Record]]:
    """Records grouped by policy, policies in the order they first appear."""
    groups: dict[str, list[Record]] = {}
    for record in records:
        groups.setdefault(record.policy, []).append(record)
    return groups


_ENCODER = msgspec.json.Encoder()
_DECODER = msgspec.json.Decoder(Record)


class RecordWriter:
    """Appends records to a file and flushes each as a whole line."""

    def __init__(self, path: Path) -> None:
        """Begin a new file. Raises OSError."""
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = path.open("wb")

    def write(self, records: Iterable[Record]) -> None:
        """Append records.

        Raises OSError, for example on a full disk; earlier records stay readable.
        """
        for record in records:
            self._file.write(_ENCODER.encode(record) + b"\n")
            self._file.flush()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._file.close()


def read_records(path: Path) -> list[Record]:
    """All records of a file.

    An incomplete last line is skipped with a warning. Raises InvalidInput for any other invalid
    line.
    """
    try:
        lines = path.read_bytes().splitlines(keepends=True)
    except OSError as exc:
        raise InvalidInput(
            f"cannot read records {path}: {exc.strerror}; a run that ended before its first episode"
            " has none"
        ) from exc

    records = []
    for number, line in enumerate(lines, start=1):
        try:
            records.append(_DECODER.decode(line))
        except (msgspec.MsgspecError, ValueError) as exc:
            if number < len(lines) or line.endswith(b"\n"):
                raise InvalidInput(f"{path}:{number}: not a record: {exc}") from exc
            logger.warning(
                "%s:%d: skipped an incomplete last line; the writer was interrupted", path, number
            )
    return records
