"""Install this copy of drlctl into the Python that runs the script.

The other packages get the versions of constraints.txt.

On Linux, PyPI's torch brings CUDA, which drlctl does not use. So the script takes PyTorch's build
for the CPU if it can get it. A torch that is installed already stays.
"""

from __future__ import annotations

import argparse
import ast
import os
import re
import subprocess
import sys
import threading
import time
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LOCK = ROOT / "constraints.txt"
LINKS = ("agents", "envs", "experiments", "runtime")
EXTRAS_WITH_TORCH = {"train", "hub", "timm", "ci"}
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
PIP_INSTALL = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
HEARTBEAT_S = 10.0
UV_INSTALL = (
    sys.executable,
    "-m",
    "uv",
    "pip",
    "install",
    "--quiet",
    "--no-config",
    "--python",
    sys.executable,
)
UV_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
}
"""Setting of pip -> the environment variable that gives it to uv.

Unlike an option, it hides a password from other users.
"""
KEPT_UV_VARIABLES = {"UV_CACHE_DIR", "UV_NO_CACHE", "UV_LINK_MODE", "UV_HTTP_TIMEOUT"}
"""The user's other settings of uv could name other sources than pip's."""
IGNORED_SETTINGS = {
    "timeout",
    "default-timeout",
    "retries",
    "disable-pip-version-check",
    "progress-bar",
    "root-user-action",
}
"""Settings of pip that change neither what is installed nor where it comes from."""


def restore_links(root: Path) -> None:
    """Make the links in drlctl/ that are missing or text files, as in a zip archive.

    Type checkers and editors follow them.
    """
    for name in LINKS:
        link = root / "drlctl" / name
        if not link.is_dir():
            link.unlink(missing_ok=True)
            link.symlink_to(Path("..") / name)


def locked_torch() -> str:
    """The version of torch in constraints.txt."""
    return re.findall(r"^torch==(\S+)", LOCK.read_text(encoding="utf-8"), re.MULTILINE)[0]


def installed_torch() -> str:
    """The version of the installed torch, such as 2.9.1+cu126; empty without one."""
    try:
        return version("torch")
    except PackageNotFoundError:
        return ""


def install_cpu_torch(index: str, *pip_options: str) -> None:
    """Install PyTorch's build for the CPU, without its dependencies.

    Say so if the index does not give it, within about 20 s.
    """
    print("== installing torch for the CPU (0.7 GB)", flush=True)
    options = ["--no-deps", "--retries", "1", "--timeout", "10", "--index-url", index, *pip_options]
    done = subprocess.run(
        [*PIP_INSTALL, *options, f"torch=={locked_torch()}+cpu"],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2]
        print(f"note: {index} did not give it ({reason})")
        print(
            "note: taking PyPI's torch with CUDA instead, which needs about 5 GB; Ctrl-C stops"
            " this",
            flush=True,
        )


def version_options(own_torch: str) -> list[str]:
    """The options of pip that choose versions: the lock, unless it would replace `own_torch`."""
    if own_torch.partition("+")[0] in ("", locked_torch()):
        return ["--constraint", str(LOCK)]
    print(
        f"note: torch {own_torch} stays; constraints.txt is for {locked_torch()}, so pip chooses"
        " the other versions",
        flush=True,
    )
    return [f"torch=={own_torch}"]


def read_pip_settings() -> dict[str, str]:
    """The settings that `pip install` gets from configuration files and the environment."""
    listing = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    settings = {}
    for section in ("global", "install", ":env:"):  # a later one overrides
        for name, value in re.findall(rf"^{section}\.([\w-]+)=(.*)", listing, re.MULTILINE):
            settings[name] = ast.literal_eval(value)
    return {name: value for name, value in settings.items() if value}


def make_uv_environment(settings: dict[str, str]) -> dict[str, str] | None:
    """The environment in which uv uses the sources of these pip settings.

    The result is None if there is one that only pip understands.
    """
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("UV_") or name in KEPT_UV_VARIABLES
    }

    # As in pip, all indexes have the same priority.
    environment["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    for name, value in settings.items():
        if name in UV_VARIABLES:
            separator = "," if name == "find-links" else " "
            environment[UV_VARIABLES[name]] = separator.join(value.split())
        elif name not in IGNORED_SETTINGS:
            return None
    return environment


def install_with_uv(arguments: list[str]) -> bool:
    """Install uv, and run it with these arguments of `pip install`. Returns whether that worked."""
    settings = read_pip_settings()
    constraints = [f"--constraint={file}" for file in settings.pop("constraint", "").split()]
    environment = make_uv_environment(settings)
    if environment is None:
        return False

    try:
        subprocess.run([*PIP_INSTALL, "--constraint", str(LOCK), "uv"], check=True)
        subprocess.run([*UV_INSTALL, *constraints, *arguments], env=environment, check=True)
    except subprocess.CalledProcessError:
        print("note: uv failed, so pip installs the packages", flush=True)
        return False
    return True


def print_heartbeats() -> None:
    """Show that the script is alive, because pip unpacks its packages in silence."""
    started_s = time.monotonic()
    while True:
        time.sleep(HEARTBEAT_S)
        print(f"   still installing, {time.monotonic() - started_s:.0f} s", flush=True)


def main() -> int:
    """Install, and return pip's exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("extras", nargs="?", default="", help="such as train,report")
    parser.add_argument(
        "--editable", action="store_true", help="use the files of this folder in place of a copy"
    )
    parser.add_argument(
        "--torch-index",
        default=CPU_INDEX,
        help="index with torch for the CPU [default: %(default)s]",
    )
    parser.add_argument(
        "--fast",
        action="store_true",
        help="install with uv from pip's indexes, and compile modules at their first import",
    )
    arguments = parser.parse_args()
    pip_options = ["--no-compile"] if arguments.fast else []

    # Windows lets few users make links; drlctl/__init__.py does without them.
    if arguments.editable and os.name == "posix":
        restore_links(ROOT)

    own_torch = installed_torch()
    if (
        sys.platform == "linux"
        and not own_torch
        and EXTRAS_WITH_TORCH.intersection(arguments.extras.split(","))
    ):
        install_cpu_torch(arguments.torch_index, *pip_options)

    options = version_options(own_torch)
    if arguments.editable:
        options.append("--editable")

    target = f"{ROOT}[{arguments.extras}]" if arguments.extras else str(ROOT)
    print(f"== installing {target}", flush=True)
    if arguments.fast and install_with_uv([*options, target]):
        return 0
    return subprocess.run([*PIP_INSTALL, *pip_options, *options, target], check=False).returncode


if __name__ == "__main__":
    threading.Thread(target=print_heartbeats, daemon=True).start()
    sys.exit(main())
