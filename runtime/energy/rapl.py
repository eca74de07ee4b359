"""Measured energy of the host, from the RAPL counters of its processor packages.

    /sys/class/powercap/intel-rapl:0/name                  package-0
                                    /energy_uj             microjoules, wraps around
                                    /max_energy_range_uj   value at which it wraps

AMD processors have the same names. A counter covers a whole package, with all processes and idle power. Virtual machines and other
processors have no counters, and since Linux 5.10 only root may read them (CVE-2020-8694).
Source: Linux kernel documentation, "Power Capping Framework", and Documentation/ABI/testing/sysfs-class-powercap.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from drlctl.runtime.energy.meter import EnergyCounter, EnergyMeter, HostEnergy

POWERCAP = Path("/sys/class/powercap")


def rapl_meter(root: Path = POWERCAP) -> EnergyMeter:
    """Start to measure the energy of the host's processor packages."""
    return EnergyMeter(partial(_find_packages, root), "RAPL ({names}): the whole host with all processes and idle power")


def _find_packages(root: Path) -> list[EnergyCounter]:
    """The processor packages by name. Their parts (cores, memory) and the whole platform are left out, because they would count twice.

    Raises OSError or ValueError if there is none, or if one cannot be read.
    """
    zones = []
    for directory in sorted(root.glob("intel-rapl:*")):
        name_file = directory / "name"
        if directory.name.count(":") == 1 and name_file.is_file():
            name = name_file.read_text(encoding="ascii").strip()
            if name.startswith("package"):
                read_joules = partial(_read_micro, directory / "energy_uj")
                zones.append(EnergyCounter(name, read_joules, _read_micro(directory / "max_energy_range_uj")))
    if not zones:
        raise OSError(f"no RAPL packages in {root}, as on most virtual machines")
    return zones


def energy_difference(modelled_joules: float, measured: HostEnergy) -> str:
    """A comparison of the measured with the modelled energy, as one sentence."""
    if measured.joules is None:
        return f"host energy: {measured}"
    return f"host energy: {measured}; {measured.joules - modelled_joules:+.2f} J compared with the model of the device alone"


def _read_micro(path: Path) -> float:
    """The number in a file, in millionths."""
    return int(path.read_text(encoding="ascii")) / 1e6
