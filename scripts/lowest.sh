#!/usr/bin/env bash
# Install the last commit from a zip archive, with the lowest versions that pyproject.toml allows, and test the installed copy.
# Usage: lowest.sh EXTRAS [arguments of pytest]. `make lowest` calls it.
set -euo pipefail
cd "$(dirname "$0")/.."
extras=$1
shift
bin=$PWD/.venv/bin
place=$PWD/.venv/lowest

"$bin/python" -m venv --clear --without-pip "$place"
install=("$bin/uv" pip install --quiet --python "$place/bin/python")
"${install[@]}" --resolution lowest-direct --only-binary :all: --requirements pyproject.toml --extra "$extras"
"${install[@]}" --constraints constraints.txt hypothesis pytest pytest-rerunfailures pytest-timeout pytest-xdist
git archive --format=zip --prefix=source/ --output "$place/drlctl.zip" HEAD
"$bin/pip" --python "$place/bin/python" install --quiet --disable-pip-version-check --no-deps "$place/drlctl.zip"

# Without the package's folders beside them, the tests can import only the installed copy.
"$bin/python" -m zipfile --extract "$place/drlctl.zip" "$place"
cd "$place/source"
rm -r drlctl agents envs experiments runtime
"$place/bin/drlctl" --version
"$place/bin/python" -m pytest "$@"
