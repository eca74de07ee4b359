#!/usr/bin/env bash
# Make .venv/bin/python-intel, which has OpenVINO's plugin and runs on an emulated Intel CPU. `make providers` calls this.
# The plugin offers no device on the processors of other makers.
set -euo pipefail
cd "$(dirname "$0")/.."
bin=$PWD/.venv/bin
plugin=$PWD/.venv/openvino
qemu=$(command -v qemu-x86_64-static) || { echo "error: QEMU is missing; run: apt-get install qemu-user-static" >&2; exit 1; }

"$bin/uv" pip install --quiet --python "$bin/python" --target "$plugin" --constraints constraints.txt --no-deps onnxruntime-ep-openvino

# With -0, Python takes this script for its executable, so its child processes are emulated too.
cat >"$bin/python-intel" <<END
#!/bin/sh
export PYTHONPATH="$plugin"
exec "$qemu" -cpu Haswell-noTSX,check=off -0 "$bin/python-intel" "$bin/python" "\$@"
END
chmod +x "$bin/python-intel"
