"""Imitates macOS in each process that has this folder in its PYTHONPATH, by hiding from drlctl what
only Linux has.

Libraries keep everything, and the kernel is still Linux.
"""

import os
import sys
import types

LINUX_ONLY = (
    "sched_getaffinity",
    "sched_setaffinity",
    "sched_setscheduler",
    "SCHED_IDLE",
    "memfd_create",
    "eventfd",
    "pidfd_open",
)


def is_asked_by_drlctl():
    frame = sys._getframe(1).f_back
    while frame and frame.f_globals.get("__name__", "").startswith("pathlib"):
        frame = frame.f_back
    return frame and frame.f_globals.get("__name__", "").startswith("drlctl.")


def hide(name):
    def get(module):
        if is_asked_by_drlctl():
            raise AttributeError(name)
        return vars(module)[name]

    return property(get)


def hide_proc(event, arguments):
    if (
        event == "open"
        and str(arguments[0]).startswith(("/proc/", "/sys/"))
        and is_asked_by_drlctl()
    ):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


class MacSys(types.ModuleType):
    @property
    def platform(self):
        """Later modules get this class too, because importlib creates them with `type(sys)`."""
        return "darwin" if self is sys and is_asked_by_drlctl() else vars(self)["platform"]


sys.__class__ = MacSys
os.__class__ = type(
    "MacOs", (types.ModuleType,), {name: hide(name) for name in LINUX_ONLY if hasattr(os, name)}
)
sys.addaudithook(hide_proc)
