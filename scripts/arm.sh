#!/usr/bin/env bash
# Install drlctl for an emulated aarch64 board into .venv/arm, whose `python` then runs it. `make arm` calls this.
# It needs qemu-user-static and micromamba, but no root.
set -euo pipefail
cd "$(dirname "$0")/.."
place=$PWD/.venv/arm
system=$place/root/aarch64-conda-linux-gnu/sysroot
version=$(cat .python-version)
qemu=$(command -v qemu-aarch64-static) || { echo "error: QEMU is missing; run: apt-get install qemu-user-static" >&2; exit 1; }

if [[ ! -e $system/proc/cpuinfo ]]; then
  micromamba create --quiet --yes --prefix "$place/root" --platform linux-aarch64 --channel conda-forge \
    "python=$version" "sysroot_linux-aarch64>=2.28" libstdcxx >/dev/null
  mkdir -p "$system/proc"
  # ONNX Runtime crashes if it reads the host's file. These values are those of a Raspberry Pi 4.
  for ((core = 0; core < $(nproc --all); core++)); do
    printf '%s\t: %s\n' processor $core Features "fp asimd evtstrm crc32 cpuid" "CPU implementer" 0x41 \
      "CPU architecture" 8 "CPU variant" 0x0 "CPU part" 0xd08 "CPU revision" 3
    echo
  done >"$system/proc/cpuinfo"
fi

rm -rf "$place/packages"
.venv/bin/uv pip install --quiet --python .venv --target "$place/packages" --constraints constraints.txt --reinstall-package drlctl \
  --python-platform aarch64-manylinux_2_28 --python-version "$version" .
echo "the device's packages have $(du --summarize --apparent-size --block-size MB "$place/packages" | cut -f1)"

cat >"$place/python" <<END
#!/bin/sh
export PYTHONPATH="$place/packages"
exec "$qemu" -cpu cortex-a72 -L "$system" "$place/root/bin/python$version" -P "\$@"
END
chmod +x "$place/python"
