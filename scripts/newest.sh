#!/usr/bin/env bash
# Install the last commit as a user does, outside the checkout and without constraints.txt, and send requests to it:
# once its wheel with pip, and once its git URL with uv. `make newest` calls it.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
bin=$root/.venv/bin
commit=$(git rev-parse HEAD)
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT

install_wheel() {
  git clone --quiet "$root" source
  git -C source checkout --quiet "$commit"
  # uv takes the same newest dependencies as pip, a minute sooner. pip checks them, and builds and installs the wheel.
  "$bin/uv" pip install --quiet --python venv --requirements source/pyproject.toml --extra site --extra video
  "$bin/pip" --python venv/bin/python install --quiet --disable-pip-version-check --no-compile './source[site,video]'
  rm -rf source
}

install_git() {
  "$bin/uv" pip install --quiet --python venv "drlctl[site,video] @ git+file://$root@$commit"
}

check() {
  mkdir "$place/$1"
  cd "$place/$1"
  "$bin/python" -m venv --without-pip venv
  "install_$1"
  # Neither the user's models, site and keys, nor the checkout can be found from here.
  env -i PATH="$PATH" HOME="$PWD" venv/bin/python "$root/tests/installed/check.py" | sed "s/^/$1: /"
}

check wheel &
wheel=$!
check git &
git=$!
status=0
wait "$wheel" || status=$?
wait "$git" || status=$?
exit "$status"
