"""Tests of the command line: help, JSON, exit codes and error messages."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from drlctl.cli import GROUPS, app
from drlctl.commands.completion import (
    complete_bundle,
    complete_model,
    complete_policy,
    complete_scenario,
)
from drlctl.envs.scenario import list_shipped_scenarios
from drlctl.runtime import errors
from drlctl.runtime.console.exit_codes import EXIT_CODES
from tests.support.live.cli import RunHere
from tests.support.live.processes import ENVIRONMENT, run_cli

pytestmark = pytest.mark.slow

COMMANDS = (
    "up", "demo", "models", "doctor", "init", "join", "token", "release", "rollback", "status",
    "down", "infer", "cameras", "frigate", "train", "evaluate", "profile", "fit", "study",
)  # fmt: skip


def test_help_lists_every_command() -> None:
    shown = run_cli("--help")
    assert shown.returncode == 0
    listed = re.findall(r"^  ([a-z]+)  +([A-Z].*)$", shown.stdout, re.MULTILINE)
    assert [name for name, _ in listed] == list(COMMANDS)
    assert all(summary.endswith(".") and "..." not in summary for _, summary in listed)
    assert re.findall(r"^([A-Z].*):$", shown.stdout, re.MULTILINE) == ["Options", *GROUPS]
    assert max(map(len, shown.stdout.splitlines())) <= 80


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str, run_here: RunHere, tmp_path: Path) -> None:
    """Every command and every option has a help text."""
    shown = run_here(command, "--help", cwd=tmp_path)
    assert shown.returncode == 0, shown.stderr
    assert f"Usage: drlctl {command}" in shown.stdout
    assert "...\n" not in shown.stdout.partition("Commands:")[2]
    for line in shown.stdout.splitlines():
        option = re.match(r"  (-\S+.*?)(  +(.*))?$", line)
        assert option is None or option[3] or len(option[1]) > 20, (
            f"{command}: no help for {line!r}"
        )


def options_of(group: Any, path: str = "drlctl") -> Iterator[tuple[str, Any]]:
    """(command and option, option) of every command below a group."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from options_of(command, f"{path} {name}")
        else:
            yield from (
                (f"{path} {name} {option.opts[0]}", option)
                for option in command.params
                if option.opts[0].startswith("-")
            )


def test_every_option_has_a_sentence_and_a_default() -> None:
    """Flags are off by default, and a required option has none."""
    options = [
        (name, option)
        for name, option in options_of(typer.main.get_command(app))
        if name.split()[-1] != "--help"
    ]
    assert len(options) > 100
    for name, option in options:
        assert option.help, name
        assert (
            option.help[0].isupper()
            or option.help[0] in "`/"
            or option.help.split(",")[0].islower()
        ), name
        assert option.help.endswith("."), name
        assert (
            option.is_flag
            or option.required
            or option.default not in (None, "", ())
            or "[default: " in option.help
        ), name


def test_help_loads_nothing_heavy() -> None:
    """Printing the help imports no large package."""
    code = (
        "import sys, drlctl.cli; print([name for name in ('numpy', 'gymnasium', 'torch', 'zmq',"
        " 'rich', 'PIL', 'onnxruntime', 'psutil') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_every_error_has_a_documented_exit_code() -> None:
    """The exit codes of all error classes are documented."""
    kinds = [
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, errors.DrlctlError)
    ]
    assert {kind.exit_code for kind in kinds} <= set(EXIT_CODES)


CASES = {
    "unknown scenario": (78, ("up", "no-such-scenario")),
    "unknown scenario, profile": (78, ("profile", "no-such-scenario")),
    "unknown scenario, demo": (78, ("demo", "no-such-scenario")),
    "bad scenario": (78, ("up", "{bad_scenario}")),
    "no bundle": (65, ("serve", "{tmp}/nothing")),
    "bad bundle": (65, ("serve", "{bad_bundle}")),
    "bad address": (78, ("serve", "{bundle}", "--listen", "nonsense")),
    "bad port": (78, ("serve", "{bundle}", "--listen", "tcp://127.0.0.1:80000")),
    "unknown technique": (65, ("study", "techniques", "--technique", "erly exit")),
    "unknown architecture": (78, ("fit", "--architecture", "federatd")),
    "unknown compressor": (78, ("fit", "--set", "fit.compressor=qsgd9")),
    "bad http": (78, ("serve", "{bundle}", "--http", "nonsense")),
    "no profile": (65, ("train", "--profile", "{tmp}/nothing.json")),
    "bad profile": (65, ("evaluate", "--profile", "{bad_scenario}")),
    "no run": (65, ("evaluate", "--report", "{tmp}")),
    "nobody there": (69, ("infer", "{image}")),
    "nobody at that address": (69, ("infer", "{image}", "--address", "tcp://127.0.0.1:1")),
    "no such command": (2, ("launch",)),
    "no such option": (2, ("doctor", "--fast")),
    "wrong type": (2, ("train", "--profile", "x", "--n-timesteps", "many")),
    "wrong tier": (2, ("init", "--tier", "moon")),
}


IN_A_PROCESS = {"bad scenario", "bad bundle", "nobody there", "no such option"}
"""One case of each exit code runs in a process of its own."""


@pytest.mark.parametrize(
    "what",
    [
        pytest.param(what, marks=pytest.mark.long) if what in IN_A_PROCESS else what
        for what in CASES
    ],
)
def test_exit_codes(what: str, tmp_path: Path, bundle_path: Path, run_here: RunHere) -> None:
    """An error gives its exit code and a message on stderr, without a traceback, and nothing on
    stdout.
    """
    bad_scenario = tmp_path / "bad.toml"
    bad_scenario.write_text('name = "bad"\nspeed = 3\n')
    bad_bundle = tmp_path / "bad-bundle"
    bad_bundle.mkdir()
    (bad_bundle / "manifest.json").write_text("{}")
    places = {
        "tmp": tmp_path,
        "bad_scenario": bad_scenario,
        "bad_bundle": bad_bundle,
        "bundle": bundle_path,
        "image": tmp_path / "x.png",
    }
    code, arguments = CASES[what]
    given = [argument.format(**places) for argument in arguments]
    done = run_cli(*given) if what in IN_A_PROCESS else run_here(*given, cwd=tmp_path)
    assert done.returncode == code, done.stderr
    assert "error" in done.stderr.lower()
    assert "Traceback" not in done.stderr
    assert done.stdout == ""


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (
            ("up", "celular"),
            (
                "unknown model or scenario 'celular'; did you mean 'cellular'? There is"
                " aggregation, blocked-uplink, calm, "
            ),
        ),
        (
            ("study", "techniques", "--technique", "erly exit"),
            "unknown technique 'erly exit'; did you mean 'early exit'? There is partition, ",
        ),
        (("fit", "--architecture", "federatd"), "did you mean 'federated'? (allowed: "),
        (("fit", "--set", "fit.aggregator=fedavgg"), "did you mean 'fedavg'? There is "),
        (("models", "show", "digits-cn"), "did you mean 'digits-cnn'? There is "),
        (("models", "build", "resnt", "--data", "digits"), "did you mean 'resnet'? There is "),
    ],
)
def test_a_wrong_name_is_answered_with_the_right_one(
    arguments: tuple[str, ...], said: str, tmp_path: Path, run_here: RunHere
) -> None:
    """And with all that are allowed, before a node is started."""
    assert said in run_here(*arguments, cwd=tmp_path).stderr


def test_training_keeps_earlier_results(tmp_path: Path, run_here: RunHere) -> None:
    """A new training gets another folder, unless it may replace the result; the next complaint is
    about the profile.
    """
    (tmp_path / "runs" / "train" / "bundle").mkdir(parents=True)
    for options, said in (
        ((), "goes to runs/train-2"),
        (("--overwrite",), "nothing.json"),
        (("--resume", "--out", "runs/new"), "no training"),
    ):
        done = run_here("train", *options, "--profile", "nothing.json", cwd=tmp_path)
        assert said in done.stderr
        assert done.returncode == (2 if "--resume" in options else 65)


def test_completion_has_all_names(
    tmp_path: Path, bundle_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Scenarios, policies, models, and the bundles below runs/."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(bundle_path, tmp_path / "runs" / "train" / "bundle")
    (tmp_path / "mine.toml").touch()
    assert complete_scenario("") == [*list_shipped_scenarios(), "mine.toml"]
    assert complete_policy("le") == ["learned"]
    assert "greedy" in complete_policy("")
    assert complete_model("digits") == [
        "digits-cnn",
        "digits-compact",
        "digits-mlp",
        "digits-pretrained",
    ]
    assert complete_bundle("") == ["runs/train/bundle"]


def test_a_shell_completes_without_torch() -> None:
    """As bash asks for it."""
    asked = {
        "_DRLCTL_COMPLETE": "complete_bash",
        "COMP_WORDS": "drlctl evaluate --policy gr",
        "COMP_CWORD": "3",
    }
    done = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "drlctl"],
        env={**ENVIRONMENT, **asked},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.split() == ["greedy"]
    assert not re.search(r"\| +(torch|gymnasium|onnxruntime)$", done.stderr, re.MULTILINE)


def test_a_wrong_key_is_named_with_what_is_allowed(tmp_path: Path, run_here: RunHere) -> None:
    """The error for an unknown key in a scenario has its table and the allowed keys."""
    path = tmp_path / "bad.toml"
    path.write_text('name = "bad"\n[workload]\nrate = 3\n')
    done = run_here("up", str(path), cwd=tmp_path)
    assert done.returncode == 78
    assert "workload" in done.stderr
    assert "rate_per_s" in done.stderr


def test_an_evaluation_says_what_is_not_simulated(tmp_path: Path, run_here: RunHere) -> None:
    """An evaluation first prints which techniques the simulator does not model."""
    path = tmp_path / "batches.toml"
    keys = ('name = "batches"', 'codecs = ["int8"]', "[topology.edge.batching]", "max_batch = 4")
    path.write_text("\n".join(keys))
    output = run_here(
        "evaluate", str(path), "--profile", str(tmp_path / "none.json"), cwd=tmp_path
    ).stderr
    assert "edge.batching" not in output
    assert "not modelled by the simulator: codecs" in output


@pytest.mark.parametrize("option", ["--episodes=5", "--ray=auto"])
def test_a_live_evaluation_refuses_the_options_of_a_simulated_one(
    option: str, run_here: RunHere, tmp_path: Path
) -> None:
    done = run_here("evaluate", option, cwd=tmp_path)
    assert done.returncode == 2
    assert "need --simulated" in done.stderr


@pytest.fixture
def _without_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drlctl.workflows.doctor.run_trials", lambda _: "")


@pytest.mark.usefixtures("_without_trials")
def test_doctor_as_json(tmp_path: Path, run_here: RunHere) -> None:
    """`doctor --json` lists all checks, and its exit code is 1 if one fails."""
    done = run_here("doctor", "--json", cwd=tmp_path)
    report = json.loads(done.stdout)
    assert done.returncode == (0 if report["fit"] else 1)
    assert {check["verdict"] for check in report["checks"]} <= {"ok", "warn", "fail"}
    assert {"python", "packages", "extra report", "loopback", "cache"} <= {
        check["name"] for check in report["checks"]
    }


@pytest.mark.usefixtures("_without_trials")
def test_doctor_fails_when_the_cache_cannot_be_written(tmp_path: Path, run_here: RunHere) -> None:
    """`doctor` explains how to correct a cache folder that cannot be written."""
    (tmp_path / "file").write_text("")
    done = run_here("doctor", env={"DRLCTL_CACHE": str(tmp_path / "file" / "cache")}, cwd=tmp_path)
    assert done.returncode == 1
    assert "fail: cache: set DRLCTL_CACHE" in done.stdout


@pytest.mark.usefixtures("_without_trials")
def test_doctor_counts_builds_of_a_model(
    digits_model: Path, tmp_path: Path, run_here: RunHere
) -> None:
    """`doctor` prints one line for a model with several builds."""
    for number in range(2):
        shutil.copytree(digits_model, tmp_path / "models" / f"{digits_model.name}-{number}")
    done = run_here("doctor", env={"DRLCTL_CACHE": str(tmp_path)}, cwd=tmp_path)
    assert "(fp32, int8) in 2 builds" in done.stdout


def test_version() -> None:
    """`--version` prints the version only."""
    assert re.fullmatch(r"\d+\.\d+\.\d+(\.dev0(\+g[0-9a-f]{8})?)?\n", run_cli("--version").stdout)


def test_debug_shows_where_it_happened(tmp_path: Path) -> None:
    """DRLCTL_DEBUG=1 adds the traceback to an error."""
    done = run_cli("serve", str(tmp_path / "nothing"), env={"DRLCTL_DEBUG": "1"})
    assert done.returncode == 65
    assert "Traceback" in done.stderr


def test_status_ends_quietly_if_its_reader_has_gone() -> None:
    """As in `drlctl status | head`. Plain `status` does not run inside typer."""
    program = (
        "import sys, drlctl.cli as cli; sys.argv[1:] = ['status'];"
        " cli.status.command = lambda: print(sys.stdin.read(), flush=True); cli.run()"
    )
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", program], env=ENVIRONMENT, **pipes) as process:
        process.stdout.close()
        _, stderr = process.communicate(b"a line", timeout=60)

    assert process.returncode == 1
    assert b"BrokenPipeError" not in stderr


def test_an_interrupt_ends_with_130_and_no_traceback(tmp_path: Path) -> None:
    """Ctrl-C ends a command with exit code 130 and without a traceback."""
    pipe = tmp_path / "pipe.toml"
    os.mkfifo(pipe)
    # The signal may come between the opening of the file and its `with` block.
    command = [sys.executable, "-Wignore::ResourceWarning", "-m", "drlctl", "profile", str(pipe)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT
    ) as process:
        writer = pipe.open("w")  # opens when the command reads the scenario, which then blocks
        process.send_signal(signal.SIGINT)
        # Python handles a signal that arrives just before a read only when that read ends.
        writer.close()
        _, stderr = process.communicate(timeout=30)

    assert process.returncode == 130
    assert stderr.decode().endswith("interrupted\n")
    assert b"Traceback" not in stderr


def test_sigterm_ends_with_143(tmp_path: Path) -> None:
    """SIGTERM ends a command with exit code 143 and a message."""
    pipe = tmp_path / "pipe.toml"
    os.mkfifo(pipe)
    # The signal may come between the opening of the file and its `with` block.
    command = [sys.executable, "-Wignore::ResourceWarning", "-m", "drlctl", "profile", str(pipe)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT
    ) as process:
        writer = pipe.open("w")
        process.send_signal(signal.SIGTERM)
        # Python handles a signal that arrives just before a read only when that read ends.
        writer.close()
        _, stderr = process.communicate(timeout=30)

    assert process.returncode == 143
    assert stderr.decode().endswith("ended by SIGTERM\n")


def test_a_reader_that_leaves_is_no_error() -> None:
    """`drlctl models list | head -1` prints no message about the closed pipe."""
    command = [sys.executable, "-m", "drlctl", "models", "list"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert [line for line in process.stderr if "  working" not in line] == []


def test_a_peer_of_another_version_gets_an_error_without_a_traceback(
    run_here: RunHere, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resume(*_: object, **__: object) -> None:
        raise errors.OtherVersion("version 0.4.0", is_older=True)

    monkeypatch.setattr("drlctl.workflows.jobs.fitting.resume", resume)
    ran = run_here("fit", "--resume", "run", cwd=tmp_path)
    assert ran.returncode == errors.OtherVersion.exit_code
    assert ran.stderr.startswith("error: upgrade drlctl on the peer")
