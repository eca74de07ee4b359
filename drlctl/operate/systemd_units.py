"""The systemd units of a machine.

They start at boot, as the present user, and in a sandbox that follows from the machine's options.
"""

from __future__ import annotations

import getpass
import os
import shlex
import site
import subprocess
import sys
import time
from collections.abc import Sequence
from importlib import resources
from pathlib import Path

from drlctl.operate.services import Unit
from drlctl.runtime.config.code_files import list_code_files
from drlctl.runtime.console.output import ProgressLine, pause_progress
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.storage.files import get_user_id
from drlctl.runtime.training.access import list_allowed_names
from drlctl.site.first_boot import read_first_boot
from drlctl.site.machine import NodeOptions, read_machine

UNIT_DIR = Path("/etc/systemd/system")
HIDDEN_FOLDERS = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108
"""The sandbox replaces these folders by empty ones."""
SEARCH_PATHS = ("PYTHONPATH", "LD_LIBRARY_PATH")
VARIABLES = (*SEARCH_PATHS, "DRLCTL_ALLOW", "DRLCTL_LOG", "CUDA_VISIBLE_DEVICES")
"""The environment variables that a unit inherits from the command that installs it."""
LOAD_NVIDIA_DRIVER = (
    "ExecStartPre=-+timeout 60 nvidia-smi -L",
    "ExecStartPre=-+timeout 60 nvidia-modprobe -u -c 0",
)
"""Load the kernel modules, and create the device files of the GPUs and of unified memory.

After a reboot, CUDA does that through a setuid program, which the sandbox forbids. "+" runs a
command as root outside the sandbox, and "-" lets it fail, as on a host without the driver.
Source: nvidia-modprobe(1), and systemd.service(5), "Special executable prefixes".
"""


def format_unit(unit: Unit, user: str) -> str:
    """The text of a unit file.

    Within the home folders, the unit sees only its folders, Python, and the paths and the code that
    the machine's options name.
    """
    options = (read_machine(unit.folder) or read_first_boot(unit.folder)).options
    variables = {name: os.environ[name] for name in VARIABLES if name in os.environ}
    variables |= dict.fromkeys(("DRLCTL_CACHE", "XDG_CACHE_HOME"), f"{unit.folder}/cache")
    variables |= unit.variables

    # `Environment` also applies to the commands that run as root, which must not load these.
    command = list(unit.command)
    if libraries := variables.pop("LD_LIBRARY_PATH", ""):
        command = ["env", f"LD_LIBRARY_PATH={libraries}", *command]

    own = [
        f"User={user}",
        f"ExecStart={_quote_words(command).replace('$', '$$')}",
        *(f"Environment={_quote_words([f'{name}={value}'])}" for name, value in variables.items()),
        f"BindPaths={_quote_words([unit.folder])}",
        _format_own_folder(unit),
        *(f"BindPaths={_quote_words([path])}" for path in unit.shared),
        *(f"ReadWritePaths={_quote_words([path])}" for path in unit.shared),
        *(
            f"BindReadOnlyPaths=-{_quote_words([path])}"
            for path in _list_readable(options, unit.readable)
            if not any(map(path.is_relative_to, (unit.folder, *unit.shared)))
        ),
        *(f"InaccessiblePaths={_quote_words([f'-{path}'])}" for path in unit.hidden),
    ]

    # A node cannot have this: torch and OpenVINO generate code while they run.
    if unit.name == "controller":
        own.append("MemoryDenyWriteExecute=yes")
    if unit.name == "node" and _may_use_accelerator(options):
        own += LOAD_NVIDIA_DRIVER
    elif not unit.needs_devices:
        own += ["PrivateDevices=yes", "PrivateUsers=yes", "ProtectClock=yes"]

    template = resources.files(__package__).joinpath("unit.service").read_text(encoding="utf-8")
    return template.format(name=unit.name, own="\n".join(own))


def _format_own_folder(unit: Unit) -> str:
    """The line of a unit file that names its folder. `is_installed` looks for it."""
    return f"ReadWritePaths={_quote_words([unit.folder])}"


def _list_readable(options: NodeOptions, more: Sequence[Path]) -> list[Path]:
    names = [
        *map(str, more),
        sys.prefix,
        sys.base_prefix,
        site.getusersitepackages(),
        str(Path(__file__).parents[2]),
        *list_allowed_names(),
    ]
    names += [
        folder for name in SEARCH_PATHS for folder in os.environ.get(name, "").split(os.pathsep)
    ]
    names += (options.data or {}).values()
    for target in options.allowed_code:
        names += map(str, list_code_files(target, options.code_dir))
    if options.backend is not None:
        names += [options.backend.token_file, options.backend.ca_file]

    paths = {
        path for name in names if os.path.isabs(name) for path in (Path(name), Path(name).resolve())
    }
    return sorted(path for path in paths if any(map(path.is_relative_to, HIDDEN_FOLDERS)))


def _may_use_accelerator(options: NodeOptions) -> bool:
    # `drlctl status` needs this module, also where ONNX Runtime cannot be imported.
    from drlctl.runtime.inference.accelerators import list_accelerators

    train_on = options.train_on or ("cuda" if options.data else "cpu")
    if not train_on.startswith("cpu"):
        return True
    if options.providers:
        return options.providers != ("cpu",)
    return bool(list_accelerators())


def install(units: Sequence[Unit], *, starts: bool = True) -> None:
    """Install and enable the units, with sudo if needed.

    With `starts`, also start them and wait until they run. Raises SystemFailure.
    """
    for unit in units:
        _run_as_root(
            "install",
            "--mode=644",
            "/dev/stdin",
            str(UNIT_DIR / unit.file_name),
            text=format_unit(unit, getpass.getuser()),
        )
        _run_as_root("systemctl", "enable", "--quiet", unit.file_name)

    if starts:
        _run_as_root("systemctl", "daemon-reload")
        for unit in units:
            _restart(unit.file_name)


def is_installed(unit: Unit) -> bool:
    """Whether this host has the unit, and for the same folder."""
    path = UNIT_DIR / unit.file_name
    if not path.exists():
        return False
    return _format_own_folder(unit) in path.read_text(encoding="utf-8").splitlines()


def is_enabled(unit: Unit) -> bool:
    """Whether this host has the unit for the same folder, and starts it at boot."""
    return is_installed(unit) and (UNIT_DIR / "multi-user.target.wants" / unit.file_name).exists()


def disable(unit: Unit) -> None:
    """Stop a unit, and keep it from starting at boot. Raises SystemFailure."""
    _run_as_root("systemctl", "disable", "--now", "--quiet", unit.file_name)


def uninstall(unit: Unit) -> None:
    """Delete the file of a disabled unit. Raises SystemFailure."""
    _run_as_root("rm", "--", str(UNIT_DIR / unit.file_name))
    _run_as_root("systemctl", "daemon-reload")


def _restart(name: str) -> None:
    """Restart a unit. If it does not start, show its log, which has the reason."""
    began_s = time.time()
    try:
        _run_as_root("systemctl", "restart", "--quiet", name, step=f"starting {name}")
    except SystemFailure as exc:
        _run_as_root(
            "journalctl",
            "--no-pager",
            "--output=cat",
            "--lines=20",
            f"--since=@{began_s:.3f}",
            f"--unit={name}",
        )
        raise SystemFailure(
            f"{name} has not started; its log is above. systemd tries again every 2 s, until you"
            " run `drlctl down`"
        ) from exc


def _run_as_root(*command: str, text: str = "", step: str = "") -> None:
    """Run a command with `text` as its input.

    `step` is shown as progress. Give it only just after another command, because sudo may otherwise
    ask for a password.
    """
    command = command if get_user_id() == 0 else ("sudo", *command)
    try:
        with ProgressLine(step) if step else pause_progress():
            subprocess.run(command, input=text, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as exc:
        raise SystemFailure(f"`{shlex.join(command)}` has failed") from exc


def _quote_words(words: Sequence[object]) -> str:
    """Quote words for a unit file.

    Source: systemd.syntax(7), "Quoting", and systemd.unit(5), "Specifiers".
    """
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "%": "%%", "\n": "\\n"})
    return " ".join(f'"{str(word).translate(escapes)}"' for word in words)
