"""Tests of the thread that runs jobs outside the event loop."""

from __future__ import annotations

import threading
import weakref

from drlctl.runtime.host.job_thread import JobThread


def test_results_come_in_the_order_of_the_jobs() -> None:
    """Results are in the order of the jobs, and each wakes the loop."""
    woken = threading.Semaphore(0)
    threads = set[int]()

    def halve(number: int) -> int | None:
        threads.add(threading.get_ident())
        return None if number % 2 else number // 2

    thread: JobThread[int, int] = JobThread("halve", halve, woken.release)
    for number in range(8):
        thread.submit(number)
    for _ in range(4):
        assert woken.acquire(timeout=10.0)
    thread.close()
    assert list(thread.done) == [0, 1, 2, 3]
    assert len(threads - {threading.get_ident()}) == 1


def test_closing_waits_for_the_running_job_and_drops_the_others() -> None:
    """Closing waits for the running job, drops the others, and can be repeated."""
    started = threading.Event()

    def wait(name: str) -> str:
        started.set()
        assert thread.stopping.wait(10.0)
        return name

    thread: JobThread[str, str] = JobThread("wait", wait, lambda: None)
    thread.submit("first")
    thread.submit("second")
    assert started.wait(10.0)
    for _ in range(2):
        thread.close()
    assert list(thread.done) == ["first"]
    JobThread("idle", wait, lambda: None).close()


def test_an_idle_thread_does_not_keep_its_last_job_alive() -> None:
    thread = JobThread[set[int], None]("test", lambda _: None, lambda: None)
    job = {1}
    freed = threading.Event()
    weakref.finalize(job, freed.set)
    thread.submit(job)
    del job
    assert freed.wait(30)
    thread.close()
