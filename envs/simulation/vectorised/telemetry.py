"""The observations of N devices: their own state, reports of the other nodes, and link estimates.

    edge      queue at the time of its last report: a heartbeat, or the acknowledgement of a payload
    cloud     queue as the edge knew it at the time of its last heartbeat
    uplink    rate of the last acknowledged payload; bytes that are decided but not yet acknowledged
    wan       rate as the edge knew it at the time of its last heartbeat; bytes of unfinished requests

If an idle link's rate is old, a probe measures it, as nodes do (runtime/protocol/peers/connection.py).  The probe's bytes are not
simulated.
"""

from __future__ import annotations

import numpy as np

from drlctl.envs.observation_batch import ROW as RAW
from drlctl.envs.observation_batch import TREND_ROWS, RawState, trend_rows
from drlctl.envs.simulation.vectorised.episodes import RequestInfo, RunningEpisodes
from drlctl.envs.simulation.vectorised.job import JobRun
from drlctl.envs.simulation.vectorised.links import LinkPace
from drlctl.envs.simulation.vectorised.network import Network, Served
from drlctl.envs.simulation.vectorised.rows import NOTHING, RequestTable, TableRow, WaitingList
from drlctl.envs.simulation.vectorised.setup import COUNT_BITS, COUNT_MASK, Need, Setup
from drlctl.runtime.energy.radio import LONGEST_IDLE_S
from drlctl.runtime.messages import Trends
from drlctl.runtime.protocol.peers.connection import PROBE_AFTER_S
from drlctl.runtime.protocol.reports.trends import next_trends

_COUNT_SHIFTS = COUNT_BITS * np.arange(4)[:, None]


class Telemetry:
    """The observations of N environments."""

    def __init__(self, setup: Setup, network: Network, num_envs: int) -> None:
        self._setup = setup
        self._network = network
        self._num_envs = num_envs
        blank = RawState.empty(num_envs)
        blank.uplink_delay_s = setup.uplink.delay_s
        blank.wan_delay_s = setup.wan.delay_s
        blank.deadline_s = setup.deadline_s
        self._blank = blank.matrix

    def start(self, episodes: RunningEpisodes) -> None:
        """Start episodes with empty queues, and with link rates that a probe has just measured."""
        requests = self._network.requests
        period_s = self._setup.period_s
        paces = episodes.paces
        self._background = episodes.background
        self._envs = np.arange(self._num_envs)
        self._trends = Trends()
        self._trends_at_s = episodes.info(0)[RequestInfo.arrival_s] - self._setup.deadline_s
        self._counts = np.zeros(self._num_envs)
        self.loads_s = np.zeros((2, self._num_envs))
        """[2, N] computing time of the unfinished requests on edge and cloud."""
        self._uplink = LinkEstimate(requests, paces["uplink", "up"], self._setup.uplink.delay_s, episodes.phase_s[0], period_s)
        self._wan = LinkEstimate(requests, paces["wan", "up"], self._setup.wan.delay_s, episodes.phase_s[1], period_s)
        self._edge = QueueReports(requests, TableRow.edge_start_s, TableRow.edge_end_s, TableRow.edge_s)
        self._cloud = QueueReports(requests, TableRow.cloud_start_s, TableRow.cloud_end_s, TableRow.cloud_s)

    @property
    def num_in_flight(self) -> np.ndarray:
        """Number of unfinished requests, int [N]."""
        return self._counts.astype(np.int64) & COUNT_MASK

    # ------------------------------------------------------------ events

    def decided(self, needs: np.ndarray) -> None:
        """Add accepted requests with these resource demands [Need.num, N]."""
        self._counts += needs[Need.counts]
        self.loads_s += needs[Need.edge_s : Need.cloud_s + 1]
        self._uplink.outstanding_bytes += needs[Need.uplink_bytes]
        self._wan.outstanding_bytes += needs[Need.wan_bytes]

    def served(self, on_uplink: Served, at_edge: Served, on_wan: Served, at_cloud: Served) -> None:
        """Add requests that links and queues served, for acknowledgements and reports that arrive later."""
        self._uplink.unacknowledged.add(*on_uplink)
        self._wan.unacknowledged.add(*on_wan)
        self._edge.unreported.add(*at_edge)
        self._cloud.unreported.add(*at_cloud)

    def ended(self, ended: np.ndarray, envs: np.ndarray) -> None:
        """Remove requests that ended."""
        table = self._network.requests.table
        num_envs = self._num_envs
        self._counts -= np.bincount(envs, table[TableRow.counts][ended], num_envs)
        self.loads_s[0] -= np.bincount(envs, table[TableRow.edge_s][ended], num_envs)
        self.loads_s[1] -= np.bincount(envs, table[TableRow.cloud_s][ended], num_envs)
        self._uplink.outstanding_bytes -= np.bincount(envs, table[TableRow.unsent_bytes][ended], num_envs)
        self._wan.outstanding_bytes -= np.bincount(envs, table[TableRow.wan_bytes][ended], num_envs)

    # ------------------------------------------------------------ observations

    def observe(self, info: np.ndarray) -> RawState:
        """The observations at the arrival of requests with these data (see RunningEpisodes.info)."""
        now_s = info[RequestInfo.arrival_s]
        edge_s = info[RequestInfo.edge_seen_s]
        cloud_s = info[RequestInfo.cloud_seen_s]
        uplink = self._uplink
        wan = self._wan
        uplink.acknowledge_until(now_s, TableRow.uplink_bytes, TableRow.sending_s, acknowledge=True, job=self._network.job)
        wan.acknowledge_until(edge_s, TableRow.wan_bytes, TableRow.wan_sending_s, acknowledge=False)
        edge_s = np.maximum(edge_s, uplink.landed_s)
        cloud_s = np.maximum(cloud_s, wan.landed_s)
        raw = self._blank.copy()
        np.maximum(self._network.device.busy_s - now_s, 0.0, out=raw[RAW["device_backlog_s"]])
        raw[RAW["edge_backlog_s"]], raw[RAW["edge_num_waiting"]] = self._observe_edge(edge_s)
        raw[RAW["cloud_backlog_s"]], raw[RAW["cloud_num_waiting"]] = self._observe_cloud(cloud_s)
        np.subtract(now_s, edge_s, out=raw[RAW["edge_age_s"]])
        np.subtract(now_s, cloud_s, out=raw[RAW["cloud_age_s"]])
        raw[RAW["uplink_outstanding_bytes"]] = uplink.outstanding_bytes
        raw[RAW["wan_outstanding_bytes"]] = wan.outstanding_bytes
        job = self._network.job
        if job is not None:
            raw[RAW["uplink_outstanding_bytes"]] += job.outstanding_bytes(now_s)
        raw[RAW["uplink_rate_bytes_per_s"]] = uplink.rate_bytes_per_s
        raw[RAW["wan_rate_bytes_per_s"]] = wan.rate_bytes_per_s
        np.subtract(now_s, uplink.measured_at_s, out=raw[RAW["uplink_age_s"]])
        np.subtract(now_s, wan.measured_at_s, out=raw[RAW["wan_age_s"]])
        raw[RAW["arrival_rate_per_s"]] = info[RequestInfo.arrival_rate_per_s]
        raw[_COUNT_ROWS] = self._counts.astype(np.int64) >> _COUNT_SHIFTS & COUNT_MASK
        raw[RAW["uplink_overdue_s"]] = uplink.overdue_s(now_s, job)
        if self._network.radios is not None:
            raw[RAW["radio_idle_s"]] = np.clip(now_s - self._network.radios.free_at_s, 0.0, LONGEST_IDLE_S)
        raw[RAW["neighbours_load"]] = load = info[RequestInfo.neighbours_load]
        self._trends = next_trends(self._trends, now_s - self._trends_at_s, uplink.rate_bytes_per_s, raw[RAW["edge_backlog_s"]], load)
        raw[TREND_ROWS] = trend_rows(self._trends)
        self._trends_at_s = now_s
        predicted = self._setup.difficulty
        sizes = self._setup.file_bytes
        examples = info[RequestInfo.example].astype(np.int64)
        return RawState(
            raw,
            difficulty=predicted[:, examples] if predicted is not None else None,
            job=job.observe(now_s) if job is not None else None,
            file_bytes=sizes[examples] if sizes is not None else None,
        )

    def _observe_edge(self, at_s: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Backlog and number of waiting requests in the edge's report of time `at_s`, with background jobs."""
        backlog_s, num_present, num_waiting, own_s = self._edge.observe(at_s, *self._background.by(np.maximum(at_s, 0.0), self._envs))
        # the rest of the backlog is whole background jobs; the first of them is running if no request of the device is
        others = np.ceil((backlog_s - own_s) / self._background.service_s - 1e-6) - (num_present == num_waiting)
        return backlog_s, num_waiting + np.maximum(others, 0.0)

    def _observe_cloud(self, at_s: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        backlog_s, _, num_waiting, _ = self._cloud.observe(at_s, 0.0, -np.inf)
        return backlog_s, num_waiting


class LinkEstimate:
    """The sender's estimate of a link, [N]."""

    def __init__(self, requests: RequestTable, pace: LinkPace, delay_s: float, phase_s: np.ndarray, period_s: float) -> None:
        self._requests = requests
        self._pace = pace
        self._delay_s = delay_s
        self._phase_s = phase_s
        self._period_s = period_s
        num_envs = requests.num_envs
        self.rate_bytes_per_s = np.zeros(num_envs) + pace.rate_at(np.zeros(num_envs), np.arange(num_envs))
        self.measured_at_s = np.zeros(num_envs)
        self.landed_s = np.full(num_envs, -np.inf)
        """When the last acknowledged request arrived.  Its acknowledgement reported the receiver's queue at that time."""
        self.outstanding_bytes = np.zeros(num_envs)
        self.unacknowledged = WaitingList(requests)
        """Payloads without an acknowledgement, with their arrival times."""

    def acknowledge_until(self, now_s: np.ndarray, num_bytes: int, sending_s: int, *, acknowledge: bool, job: JobRun | None = None) -> None:
        """Process the acknowledgements that arrived by `now_s` [N], one delay after their payloads.

        `num_bytes` and `sending_s`: rows of the table.  `acknowledge`: subtract the bytes from the outstanding ones.
        `job`: a training job whose updates also measure the link.
        """
        acknowledged, landed_s = self.unacknowledged.due(now_s - self._delay_s)
        if len(acknowledged):
            order = landed_s.argsort()  # of several payloads in one environment the last assignment counts, and jitter reorders them
            acknowledged = acknowledged[order]
            landed_s = landed_s[order]
            envs = acknowledged & self._requests.env_mask
            crossed_bytes = self._requests.table[num_bytes][acknowledged]
            self.rate_bytes_per_s[envs] = crossed_bytes / self._requests.table[sending_s][acknowledged]
            self.measured_at_s[envs] = landed_s + self._delay_s
            self.landed_s[envs] = landed_s
            if acknowledge:
                self.outstanding_bytes -= np.bincount(envs, crossed_bytes, len(now_s))
        outstanding = self.outstanding_bytes
        if job is not None:
            self._use_measurements(*job.measured(now_s))
            outstanding = outstanding + job.outstanding_bytes(now_s)
        old = now_s - self.measured_at_s > PROBE_AFTER_S
        if np.count_nonzero(old):
            self._probe((old & (outstanding == 0)).nonzero()[0], now_s)

    def overdue_s(self, now_s: np.ndarray, job: JobRun | None) -> np.ndarray:
        """[N] how late the uplink's next acknowledgement is, as in `LinkEstimator`; 0 while the job's update is on the link."""
        table = self._requests.table
        overdue_s = np.zeros(len(now_s))
        entries = self.unacknowledged.entries[::-1]  # so that the oldest of each environment is assigned last
        envs = entries & self._requests.env_mask
        from_s = np.maximum(table[TableRow.handed_s][entries] + 2 * self._delay_s, self.measured_at_s[envs])
        overdue_s[envs] = np.maximum(now_s[envs] - from_s - table[TableRow.uplink_bytes][entries] / self.rate_bytes_per_s[envs], 0.0)
        return overdue_s if job is None else overdue_s * (job.outstanding_bytes(now_s) == 0)

    def _use_measurements(self, measured_at_s: np.ndarray, rate_bytes_per_s: np.ndarray) -> None:
        newer = measured_at_s > self.measured_at_s
        np.copyto(self.rate_bytes_per_s, rate_bytes_per_s, where=newer)
        np.copyto(self.measured_at_s, measured_at_s, where=newer)

    def _probe(self, old: np.ndarray, now_s: np.ndarray) -> None:
        """Measure the rates of links `old`, with a probe sent at the first ping after PROBE_AFTER_S."""
        phase_s = self._phase_s[old]
        sent_s = phase_s + np.ceil((self.measured_at_s[old] + PROBE_AFTER_S - phase_s) / self._period_s) * self._period_s
        back = sent_s + 2 * self._delay_s <= now_s[old]
        old = old[back]
        sent_s = sent_s[back]
        self.rate_bytes_per_s[old] = self._pace.rate_at(sent_s, old)
        self.measured_at_s[old] = sent_s + 2 * self._delay_s


class QueueReports:
    """A node's queue as its reports describe it, [N]."""

    def __init__(self, requests: RequestTable, start_s: int, end_s: int, work_s: int) -> None:
        """`start_s`, `end_s` and `work_s`: rows of the table."""
        self._requests = requests
        self._start_s = start_s
        self._end_s = end_s
        self._work_s = work_s
        self._busy_s = np.full(requests.num_envs, -np.inf)
        self._present = NOTHING
        self._nobody = np.zeros(requests.num_envs)
        self.unreported = WaitingList(requests)
        """Requests that no report contains yet, with their arrival times at the node."""

    def observe(
        self, report_s: np.ndarray, jobs_s: np.ndarray | float, jobs_alone_s: np.ndarray | float
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
        """The queue at `report_s`.

        Returns the backlog, the number of the device's requests there, how many of them wait, and their part of the backlog.
        `jobs_s`: work of the background jobs that arrived by `report_s`.  `jobs_alone_s`: end of that work without requests.
        """
        table = self._requests.table
        num_envs = self._requests.num_envs
        mask = self._requests.env_mask
        reported, _ = self.unreported.due(report_s)
        if len(reported):
            self._add_reported(reported)
            self._present = np.concatenate((self._present, reported))
        backlog_s = np.maximum(np.maximum(self._busy_s + jobs_s, jobs_alone_s) - report_s, 0.0)
        if len(self._present) == 0:
            return backlog_s, self._nobody, self._nobody, self._nobody
        ends_s = table[self._end_s][self._present]
        reports_s = report_s[self._present & mask]
        stays = ends_s > reports_s
        self._present = self._present[stays]
        ends_s = ends_s[stays]
        reports_s = reports_s[stays]
        envs = self._present & mask
        starts_s = table[self._start_s][self._present]
        return (
            backlog_s,
            np.bincount(envs, minlength=num_envs),
            np.bincount(envs, starts_s > reports_s, num_envs),
            np.bincount(envs, ends_s - np.maximum(starts_s, reports_s), num_envs),
        )

    def _add_reported(self, reported: np.ndarray) -> None:
        table = self._requests.table
        ends_s = table[self._end_s][reported]
        before_s = table[TableRow.edge_jobs_s][reported] if self._end_s == TableRow.edge_end_s else 0.0
        self._busy_s[reported & self._requests.env_mask] = ends_s - before_s  # of several in one environment the last counts


_COUNT_ROWS = np.array([RAW[name] for name in ("num_in_flight", "device_num_own", "edge_num_own", "cloud_num_own")])
