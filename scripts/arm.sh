#!/usr/bin/env bash
# Install drlctl for an emulated aarch64 board into .venv/arm, whose `python` then runs it. `make arm` calls this.
# It needs Debian 12 with qemu-user-static, but neither root nor a second architecture in dpkg.
set -euo pipefail
cd "$(dirname "$0")/.."
place=$PWD/.venv/arm
qemu=$(command -v qemu-aarch64-static) || { echo "error: QEMU is missing; run: apt-get install qemu-user-static" >&2; exit 1; }

if [[ ! -e $place/root/proc/cpuinfo ]]; then
  mkdir -p "$place"/{lists/partial,archives/partial,root/proc}
  touch "$place/status"
  apt=(apt-get -qq -o "Dir::State::Lists=$place/lists" -o "Dir::State::status=$place/status" -o "Dir::Cache=$place")
  apt+=(-o APT::Architecture=arm64 -o APT::Architectures=arm64)
  "${apt[@]}" update
  "${apt[@]}" install --yes --download-only --no-install-recommends python3.11 libstdc++6
  for package in "$place"/archives/*.deb; do
    dpkg --extract "$package" "$place/root"
  done
  # ONNX Runtime crashes if it reads the host's file. These values are those of a Raspberry Pi 4.
  for ((core = 0; core < $(nproc --all); core++)); do
    printf '%s\t: %s\n' processor $core Features "fp asimd evtstrm crc32 cpuid" "CPU implementer" 0x41 \
      "CPU architecture" 8 "CPU variant" 0x0 "CPU part" 0xd08 "CPU revision" 3
    echo
  done >"$place/root/proc/cpuinfo"
fi

rm -rf "$place/packages"
.venv/bin/uv pip install --quiet --python .venv --target "$place/packages" --constraints constraints.txt --reinstall-package drlctl \
  --python-platform aarch64-manylinux_2_28 --python-version 3.11 .
echo "the device's packages have $(du --summarize --apparent-size --block-size MB "$place/packages" | cut -f1)"

cat >"$place/python" <<END
#!/bin/sh
export PYTHONHOME="$place/root/usr" PYTHONPATH="$place/packages"
exec "$qemu" -cpu cortex-a72 -L "$place/root" "$place/root/usr/bin/python3.11" -P "\$@"
END
chmod +x "$place/python"
