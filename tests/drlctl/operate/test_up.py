"""What only `drlctl up` does.

tests/drlctl/site/test_both_ways.py has what it shares with any site.
"""

from __future__ import annotations

import json
import signal
import socket
import sys
from pathlib import Path

import psutil
import pytest

from drlctl.agents.learned.bundle import load_bundle
from drlctl.client.client import Client
from drlctl.operate.local_site import find_free_port
from drlctl.site.folder import RELEASES_NAME, find_site_dir, get_temporary_site_dir, occupy
from tests.support.live.cli import RunHere
from tests.support.live.processes import START_LIMIT_S, run_cli, until, up, use_home
from tests.support.live.sites import NO_IMAGE_CODECS

SEVEN = Path(__file__).parents[3] / "examples" / "seven.png"


def has_ended(process: psutil.Process) -> bool:
    return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE


def test_commands_mean_the_site_of_up_unless_the_lasting_one_runs(tmp_path: Path) -> None:
    with use_home(tmp_path):
        with occupy(get_temporary_site_dir().parent, ""):
            assert find_site_dir() == get_temporary_site_dir()
            with occupy(tmp_path / "site" / RELEASES_NAME, ""):
                assert find_site_dir() == tmp_path / "site"
        assert find_site_dir() == tmp_path / "site"


@pytest.mark.long
@pytest.mark.timed
def test_each_device_gets_the_bundle_and_its_edge_and_nothing_stays(
    bundle_path: Path, tmp_path: Path, run_here: RunHere
) -> None:
    fleet = (
        "--set",
        "topology.num_edges=2",
        "--set",
        'topology.devices={a={edges=["edge-1"]},b={edges=["edge"]}}',
    )
    with up(tmp_path, "--bundle", bundle_path, *fleet) as running, Client() as client:
        assert (running.ready["scenario"], client.infer(SEVEN, deadline_s=30).emulated) == (
            "local",
            False,
        )
        processes = json.loads(run_here("status", "--json", cwd=tmp_path).stdout)["processes"]
        for device, edge in (("a", "edge-1"), ("b", "edge")):
            assert processes[device]["policy"]["digests"] == {
                "digits-cnn": load_bundle(bundle_path).manifest.digest
            }
            assert [one["address"] for one in processes[device]["edges"]] == [
                running.ready["addresses"][edge]
            ]

        # The launcher has imported all of SITE_MODULES, or else `up` would start them one by one.
        (launcher,) = psutil.Process(running.process.pid).children()
        assert {child.pid for child in launcher.children()} == {*running.ready["pids"].values()}

        again = run_here("up", cwd=tmp_path)
        assert (again.returncode, "runs already" in again.stderr) == (78, True)
        running.process.send_signal(signal.SIGINT)
        assert running.process.wait(START_LIMIT_S) == 0

    assert all(map(has_ended, running.children.values()))
    assert not Path(running.ready["site"]).exists()


@pytest.mark.long
@pytest.mark.timed
def test_a_rule_decides_and_a_killed_launcher_leaves_no_process(
    tmp_path: Path, run_here: RunHere
) -> None:
    with (
        up(tmp_path, "digits-cnn", "--policy", "cloud-only") as running,
        Client() as client,
    ):
        reply = client.infer(SEVEN, deadline_s=30)
        assert (reply.computed_on, reply.outcome.decided_by, reply.emulated) == (
            "cloud",
            "policy",
            False,
        )
        running.process.kill()
        until(lambda: all(map(has_ended, running.children.values())), START_LIMIT_S)
        alone = run_here("infer", str(SEVEN), cwd=tmp_path)
    assert (alone.returncode, "`drlctl up` in another terminal" in alone.stderr) == (69, True)


@pytest.mark.long
@pytest.mark.live
def test_a_policy_that_does_not_start_ends_the_command(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("raise RuntimeError('out of order')")
    with use_home(tmp_path):
        done = run_cli(
            "up",
            "--http=127.0.0.1:0",
            "--policy",
            "broken.py:Rule",
            "--set",
            NO_IMAGE_CODECS,
            "--logs",
            "logs",
            cwd=tmp_path,
            timeout_s=200,
        )
    assert (done.returncode != 0, "out of order" in done.stderr) == (True, True), done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="other systems may give the port away")
def test_a_free_port_waits_for_the_program_that_names_it() -> None:
    ports = {find_free_port() for _ in range(100)}
    for _ in range(3000):  # Linux chooses among about 14,000
        with socket.create_server(("127.0.0.1", 0)) as other:
            assert other.getsockname()[1] not in ports
    socket.create_server(("127.0.0.1", min(ports))).close()
