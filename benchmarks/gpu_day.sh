#!/bin/sh
# Every measurement that needs a GPU, in at most nine minutes after installation. `--help` says more.
set -eu
root=$(cd "$(dirname "$0")/.." && pwd)
[ -n "${PYTHON:-}" ] || make --silent -C "$root" .venv/.ready
exec "${PYTHON:-$root/.venv/bin/python}" "$root/benchmarks/speed/gpu_day.py" "$@"
