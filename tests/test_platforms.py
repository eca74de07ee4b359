"""The simulator, training, the command line and the client work without what only POSIX has.

Nodes say what they need.

In every process that these tests start, drlctl lacks those modules and names, as on Windows.
Libraries keep them, because they choose by `sys.platform`. The tests also run on Windows itself.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.extras import is_installed
from drlctl.runtime.node.launch import launch_nodes

WITHOUT_POSIX = """
import builtins, os, signal, socket, sys, types

MODULES = {"fcntl", "resource", "pwd", "grp", "termios", "tty", "pty"}
PREFIXES = {
    os: "getuid geteuid getgid getegid fork register_at_fork sched_ SCHED_ nice"
    " getpriority setpriority getloadavg killpg setsid"
    " mkfifo fchmod chown O_NOFOLLOW O_NONBLOCK O_DIRECTORY uname sysconf",
    signal: "SIGHUP SIGKILL SIGCONT SIGSTOP SIGUSR SIGALRM SIGQUIT alarm setitimer",
    socket: "AF_UNIX MSG_DONTWAIT",
}


def asked_by_drlctl():
    caller = sys._getframe(2).f_globals.get("__name__", "")
    return caller.partition(".")[0] in ("drlctl", "__main__")


def hidden(name):
    def get(module):
        if asked_by_drlctl():
            raise AttributeError(name)
        return vars(module)[name]

    return property(get, lambda module, value: vars(module).update({name: value}))


def import_portably(name, *arguments, real=builtins.__import__, **options):
    if name in MODULES and asked_by_drlctl():
        raise ModuleNotFoundError(name, name=name)
    return real(name, *arguments, **options)


def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


for module, prefixes in PREFIXES.items():
    names = {name: hidden(name) for name in dir(module) if name.startswith(tuple(prefixes.split()))}
    module.__class__ = type("Portable", (types.ModuleType,), names)
builtins.__import__ = import_portably
sys.addaudithook(hide_proc)
"""

SEVEN = Path(__file__).parents[1] / "examples" / "seven.png"
SHORT = (
    "--set",
    "workload.num_requests=10",
    "--set",
    "evaluation.num_requests=10",
    "--set",
    "training.num_envs=4",
)

Python = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def python(tmp_path: Path) -> Python:
    """Runs Python without POSIX in an empty folder, and checks its exit code."""
    site = tmp_path / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(WITHOUT_POSIX)
    paths = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "PYTHONPATH": paths, "DRLCTL_KEYS": str(tmp_path / "keys")}

    def run(*arguments: str, exit_code: int = 0) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == exit_code, done.stderr
        return done

    return run


def test_posix_is_gone(python: Python) -> None:
    assert "fcntl" in python("-c", "import fcntl", exit_code=1).stderr
    assert python("-c", "import os; print(hasattr(os, 'getuid'))").stdout == "False\n"


@pytest.mark.long
def test_the_environments_play(python: Python) -> None:
    code = """
import drlctl, gymnasium
name = "drlctl/OffloadSim-v2"
for env in gymnasium.make(name), gymnasium.make_vec(name, num_envs=2):
    env.reset(seed=0)
    env.action_space.seed(0)
    print(sum(env.step(env.action_space.sample())[1] for _ in range(30)) < 0)
"""
    assert python("-c", code).stdout.splitlines() == ["True", "[ True  True]"]


@pytest.mark.slow
def test_the_command_line_starts(python: Python) -> None:
    assert "evaluate" in python("-m", "drlctl", "--help").stdout
    joining = (
        "import pathlib, drlctl.operate.services, drlctl.operate.joined_node, drlctl.site.machine"
        " as machine"
    )
    assert python("-c", f"{joining}; machine.ensure_own_key(pathlib.Path())").stderr == "", (
        "a person can get a key"
    )


@pytest.mark.long
def test_policies_are_compared_in_the_simulator(python: Python) -> None:
    done = python(
        "-m",
        "drlctl",
        "evaluate",
        "calm",
        "--simulated",
        "--episodes",
        "2",
        "--policy",
        "greedy",
        "--policy",
        "random",
        "--reference",
        "random",
        "--json",
    )
    assert "greedy" in json.dumps(json.loads(done.stdout))


@pytest.mark.long
@pytest.mark.skipif(not is_installed("train"), reason="needs the extra `train`")
def test_a_policy_is_trained_and_loaded(python: Python, tmp_path: Path) -> None:
    python("-m", "drlctl", "train", "calm", "--n-timesteps", "96", *SHORT)
    python(
        "-c",
        "import pathlib, drlctl.agents.learned.bundle as b;"
        " b.load_bundle(pathlib.Path('runs/train/bundle'))",
    )


@pytest.mark.long
@pytest.mark.parametrize("command", ["up calm", "init digits-cnn", "serve", "demo"])
def test_nodes_say_what_they_need(python: Python, command: str) -> None:
    done = python("-m", "drlctl", *command.split(), exit_code=InvalidConfig.exit_code)
    assert done.stderr.count("need Linux or macOS") == 1
    assert "Traceback" not in done.stderr


@pytest.mark.long
@pytest.mark.live
def test_the_client_gets_a_response(python: Python, digits_model: Path) -> None:
    with launch_nodes(Topology(), digits_model) as nodes:
        done = python(
            "-m",
            "drlctl",
            "infer",
            str(SEVEN),
            "--address",
            nodes.device_address,
            "--deadline",
            "60s",
            "--json",
        )
    assert '"ok"' in done.stdout
