#!/usr/bin/env bash
# Jobs on CSV files beside Polars and DuckDB, which are installed into DIRECTORY. See tables.py.
set -euo pipefail
directory=${1:?"usage: $0 DIRECTORY [--rounds N] [--percent P]"}
shift
here=$(cd "$(dirname "$0")" && pwd)
[ -x "$directory/venv/bin/python" ] || python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install --quiet polars==2.2.0 duckdb==2.0.1
target=${CARGO_TARGET_DIR:-$here/../../../target}
cargo build --quiet --release --manifest-path "$here/../../Cargo.toml" --target-dir "$target" \
  --no-default-features --features rdd-tables
exec "$directory/venv/bin/python" "$here/tables.py" "$target/release/rdd-tables" "$@"
