"""Run a function on many independent inputs, the parts.

They run one after the other, in processes of this host, or as tasks of a Ray cluster.

`drlctl train` makes a part of each training seed, and `drlctl evaluate --ray` of each group of
episodes. Both call `spread`.

A part may have a folder for its files. A Ray worker gets a copy of it. Whenever the part reports
progress, the files that it has changed since are copied to this host. If a worker is lost, the part
starts again on another one, with the files that it had then.
"""

from __future__ import annotations

import contextlib
import logging
import multiprocessing
import os
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from drlctl.runtime.errors import InvalidInput, PeerLost, SystemFailure
from drlctl.runtime.host.limits import count_usable_processors
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.storage.files import write_atomically

Files = dict[str, bytes]
"""Relative path -> content."""

POLL_S = 0.2
"""Time between two looks at the progress of the parts."""
MAX_LOSSES = 5
"""Number of workers that one part may lose without progress.

Then the part itself is probably the reason, for example its memory.
"""


class Part(NamedTuple):
    """One part of the work."""

    name: str
    """For progress lines; may be empty if there is only one part."""
    argument: Any
    """The function's input for this part. It has to be picklable."""
    folder: Path | None = None
    """Where the part writes its files; None if it writes none."""


type Function[Result] = Callable[[Part, Progress], Result]
"""A function that runs one part and reports its progress as it goes.

It has to be importable by its name.
"""


class News(NamedTuple):
    """Progress of a part that runs in another process."""

    number: int
    """Index of the part."""
    step: str
    share: float
    files: Files
    """The files in the part's folder that changed."""


def spread[Result](
    function: Function[Result],
    parts: Sequence[Part],
    *,
    ray: str = "",
    progress: Progress = ignore_progress,
) -> Iterator[tuple[Part, Result]]:
    """Call the function for every part, and yield each part with its result when it is done.

    `ray`: address of a Ray cluster, `auto` for the one that this host belongs to; empty for this
    host alone. The part's function and argument must then be importable on all its hosts. This host
    alone runs one process for each processor.

    Raises what the function raises; InvalidInput if no cluster answers at the address,
    SystemFailure if a part loses worker after worker.
    """
    shares = [0.0] * len(parts)

    def show(index: int, step: str, share: float) -> None:
        shares[index] = share
        name = parts[index].name
        progress(f"{name}: {step}" if name else step, sum(shares) / len(parts))

    processes = min(int(count_usable_processors()), len(parts))
    if not ray and processes <= 1:
        for index, part in enumerate(parts):
            yield part, function(part, partial(show, index))
            shares[index] = 1.0
        return
    with (
        _start_ray_workers(function, ray)
        if ray
        else _start_local_workers(function, processes) as workers
    ):
        for index, result in _run(workers, parts, show):
            shares[index] = 1.0
            yield parts[index], result


class _Workers[Result](NamedTuple):
    """Other processes that run one function, on this host or on others."""

    capacity: Callable[[], int]
    """How many parts can run at the same time."""
    start: Callable[[int, Part], Future[Result]]
    """Begins the part with this index."""
    result: Callable[[Future[Result]], Result]
    """The result of a part that is done.

    Raises PeerLost if its process was lost, else what the function raised.
    """
    news: Any
    """A queue of News."""


def _run[Result](
    workers: _Workers[Result], parts: Sequence[Part], show: Callable[[int, str, float], None]
) -> Iterator[tuple[int, Result]]:
    """Keep the workers busy, and yield each part's index with its result.

    A part whose worker was lost is the next to start.
    """
    waiting = deque(range(len(parts)))
    losses = [0] * len(parts)
    running: dict[Future[Result], int] = {}
    while waiting or running:
        while waiting and len(running) < workers.capacity():
            index = waiting.popleft()
            running[workers.start(index, parts[index])] = index

        done, _ = wait(running, timeout=POLL_S, return_when=FIRST_COMPLETED)
        for index in _pass_news_on(workers.news, parts, show):
            losses[index] = 0

        for future in done:
            index = running.pop(future)
            try:
                yield index, workers.result(future)
            except PeerLost as exc:
                losses[index] += 1
                _check_losses(parts[index], losses[index], exc)
                show(index, "its worker was lost, so it goes on elsewhere", 0.0)
                waiting.appendleft(index)


def _check_losses(part: Part, num_losses: int, last: PeerLost) -> None:
    """Raise SystemFailure if a part has lost more than MAX_LOSSES workers without progress."""
    if num_losses > MAX_LOSSES:
        raise SystemFailure(
            f"{part.name} lost {num_losses} workers without progress, the last one with: {last}"
        ) from last


def _pass_news_on(
    news: Any, parts: Sequence[Part], show: Callable[[int, str, float], None]
) -> set[int]:
    """Show the progress that waits in the queue `news`, and copy its files to this host.

    Returns the indices of the parts that have made progress.
    """
    advanced = set()
    while not news.empty():
        index, step, share, files = news.get()
        folder = parts[index].folder
        if folder is not None:
            _write_files(folder, files)
        show(index, step, share)
        advanced.add(index)
    return advanced


def _write_files(folder: Path, files: Files) -> None:
    for name, content in files.items():
        write_atomically(folder / name, content)


# ---------------------------------------------------------------- processes of this host


@contextlib.contextmanager
def _start_local_workers[Result](
    function: Function[Result], capacity: int
) -> Iterator[_Workers[Result]]:
    """Processes of this host. They work in the parts' own folders."""
    # The processes inherit it, and share the processors.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager:
        news = manager.Queue()
        pool = ProcessPoolExecutor(capacity, mp_context=context)
        try:
            yield _Workers(
                lambda: capacity,
                lambda index, part: pool.submit(_work_here, function, index, part, news),
                Future.result,
                news,
            )
        finally:
            pool.shutdown(cancel_futures=True)


def _work_here[Result](function: Function[Result], index: int, part: Part, news: Any) -> Result:
    return function(part, lambda step, share: news.put(News(index, step, share, {})))


# ---------------------------------------------------------------- Ray


@contextlib.contextmanager
def _start_ray_workers[Result](
    function: Function[Result], address: str
) -> Iterator[_Workers[Result]]:
    """The processors of a Ray cluster.

    Ray places the tasks, and this module repeats those whose worker was lost.
    """
    import ray
    from ray.exceptions import RayError, RayTaskError
    from ray.util.queue import Queue
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    try:
        ray.init(address, log_to_driver=False, logging_level=logging.ERROR)
    except (ConnectionError, RuntimeError, ValueError) as exc:
        raise InvalidInput(
            f"no Ray cluster answers at {address}: {exc}; `ray start --head` starts one"
        ) from exc
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    # Here, it cannot get lost.
    news = Queue(actor_options={"num_cpus": 0, "scheduling_strategy": here})
    work: Any = ray.remote(num_cpus=1, max_retries=0)(_work_there)

    def count_processors() -> int:  # hosts may join and leave
        return max(1, int(ray.cluster_resources().get("CPU", 1)))

    def start(index: int, part: Part) -> Future[Result]:
        files = _read_changed_files(part.folder, {}) if part.folder is not None else None
        return work.remote(function, index, part, files, news).future()

    def get_result(future: Future[Result]) -> Result:
        try:
            return future.result()
        except RayTaskError as exc:
            raise exc.cause from exc
        except RayError as exc:
            raise PeerLost(str(exc)) from exc

    try:
        yield _Workers(count_processors, start, get_result, news)
    finally:
        ray.shutdown()


def _work_there[Result](
    function: Function[Result], index: int, part: Part, files: Files | None, news: Any
) -> Result:
    """Do a part in a temporary folder, whose files travel with the progress."""
    if files is None:
        return _work_here(function, index, part, news)
    with tempfile.TemporaryDirectory(prefix="drlctl-") as temporary:
        folder = Path(temporary)
        seen = dict[str, tuple[int, int]]()
        _write_files(folder, files)
        _read_changed_files(folder, seen)  # fills `seen`, so that these files are not sent back

        def report(step: str, share: float) -> None:
            news.put(News(index, step, share, _read_changed_files(folder, seen)))

        result = function(part._replace(folder=folder), report)
        report("done", 1.0)
        return result


def _read_changed_files(folder: Path, seen: dict[str, tuple[int, int]]) -> Files:
    """The files below the folder that are not in `seen`, or have changed.

    `seen` maps names to times and sizes, and is updated.
    """
    changed = {}
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        name = str(path.relative_to(folder))
        status = path.stat()
        if seen.get(name) != (status.st_mtime_ns, status.st_size):
            seen[name] = status.st_mtime_ns, status.st_size
            changed[name] = path.read_bytes()
    return changed
