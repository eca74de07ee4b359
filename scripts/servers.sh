#!/usr/bin/env bash
# Install NVIDIA's Triton for tests/support/live/triton.py, into a folder of its own (280 MB).
# Usage: servers.sh BIN, with the folder of uv. `make servers` calls it.
set -euo pipefail
cd "$(dirname "$0")/.."
bin=$1
place=${DRLCTL_TEST_SERVERS:-.venv/servers}/triton
# Triton's Python backend has no build for drlctl's Python, so it takes that of the system.
python=/usr/bin/python3
version=$("$python" -c 'import sysconfig; print(sysconfig.get_python_version())')

if [[ "$(uname -sm) $version" != "Linux x86_64 3.1"[12] ]]; then
  echo "Triton needs Linux x86_64 with Python 3.11 or 3.12 as $python, got $(uname -sm) with $version. Its tests will be skipped."
  exit
fi

# This package has Triton 2.51 with only the Python backend, which needs numpy 1.
"$bin/uv" pip install --quiet --no-config --python "$python" --target "$place" --no-deps --only-binary :all: \
  nvidia-pytriton==0.7.0 numpy==1.26.4 "$(grep '^onnxruntime==' constraints.txt)"
cd "$place/pytriton/tritonserver"
cp --force "python_backend_stubs/$version/triton_python_backend_stub" backends/python/
