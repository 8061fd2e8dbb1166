#!/usr/bin/env bash
# usage: compare.sh PREFIX [c] [python] [old_python] [qiling] [speakeasy] [angr] [dumpulator]
#        [sequences]
# Runs programs on Unicorn and on the library in PREFIX, and requires the same output.
# `.ci/run long unicorn` installs what they need. The old Python, angr and dumpulator have
# environments of their own in PREFIX, with the wheel.
# shellcheck disable=SC2317 # The comparisons are called by name.
set -euo pipefail
prefix=$(realpath "$1")
ours=$prefix/lib
shift
cd "$(dirname "$0")"
theirs=$(python3 -c 'import unicorn; print(unicorn.__path__[0])')/lib
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
export PYTHONDONTWRITEBYTECODE=1 PKG_CONFIG_PATH=$ours/pkgconfig

# Only Debian 12's GCC 12 has 32-bit libraries and targets Windows. It knows C23 only under the name
# of its draft.
debian_gcc() { "/usr/bin/$1" -std=gnu2x "${@:2}"; }

with() { LIBUNICORN_PATH=$1 LD_LIBRARY_PATH=$1 "${@:2}"; }

compare() {
  with "$theirs" "$@" > "$work/unicorn.txt"
  with "$ours" "$@" > "$work/ours.txt"
  require_equal "$@"
}

# Runs a script in the environment $1, without and with the wheel's library.
compare_wheel() {
  "$prefix/$1/bin/python" "${@:2}" > "$work/unicorn.txt"
  "$prefix/$1/bin/python" -m x86_dbt_unicorn "${@:2}" > "$work/ours.txt"
  require_equal "${@:2}"
}

require_equal() {
  diff -u "$work/unicorn.txt" "$work/ours.txt"
  echo "$(wc -l < "$work/ours.txt") equal lines: ${*##*/}"
}

compare_c() {
  pkg-config --cflags --libs unicorn | xargs cc -std=gnu23 -Wall -Werror -o "$work/shared" linked.c
  pkg-config --static --cflags --libs unicorn |
    xargs cc -std=gnu23 -static -o "$work/static" linked.c
  compare "$work/shared"
  # Fuzzers limit the address space.
  (ulimit -v $((4 << 20)) && "$work/static") | diff -u "$work/unicorn.txt" -
  diff -u <(exports "$theirs") <(exports "$ours")
}

# The functions of Unicorn's header that the library in $1 defines.
exports() {
  nm -D --defined-only --format=just-symbols "$1/libunicorn.so.2" |
    grep -Fxf <(grep -oP '\buc_\w+(?=\()' "$theirs/../include/unicorn/unicorn.h")
}

compare_python() {
  compare python3 interface.py
  compare python3 processes.py
}

compare_old_python() { compare_wheel old-python interface.py; }

compare_sequences() {
  python3 sequences.py "$theirs/libunicorn.so.2" "$ours/libunicorn.so.2"
}

compare_qiling() {
  local bits linking program
  for bits in 32 64; do
    for linking in static pie; do
      program=$work/linux-$bits-$linking
      debian_gcc gcc -O2 -m$bits -$linking -o "$program" linux.c -lm
      compare python3 run_qiling.py "$program"
      "$program" | diff -u - "$work/ours.txt"
    done
  done
  # The first run fills the store, and the second loads from it.
  for _ in 1 2; do
    X86_DBT_STORE=$work/store compare python3 run_qiling.py "$program"
  done
  # A limit on the size of files makes the store read-only, also for root.
  (ulimit -f $((1 << 20)) && X86_DBT_STORE=$work/store compare python3 run_qiling.py "$program")
  find "$work/store" -type f -size +0 | grep -q .
}

compare_speakeasy() {
  local target
  for target in i686 x86_64; do
    debian_gcc $target-w64-mingw32-gcc -O2 -nostdlib -o "$work/$target.exe" windows.c \
      -lkernel32 -luser32
    compare python3 run_speakeasy.py "$work/$target.exe"
    grep -q '1229 primes' "$work/ours.txt"
  done
}

compare_angr() {
  local bits python=$prefix/angr/bin/python
  # The README's example needs AVX2, and so proves that the import selects our library.
  awk '/^```/ { is_python = /python/; next } is_python' ../../README.md | "$python"
  "$python" -c 'import unicorn; assert unicorn.uc_arch_supported(unicorn.UC_ARCH_ARM)'
  ("$python" -c 'import unicorn, x86_dbt_unicorn' 2>&1 || true) | grep -q '^ImportError: .*before'
  for bits in 32 64; do
    cc -std=gnu23 -O1 -m$bits -static -nostdlib -fno-pie -e mix \
      -o "$work/functions-$bits" functions.c
    compare_wheel angr run_angr.py "$work/functions-$bits"
    grep -q '^<Unicorn' "$work/ours.txt"
  done
}

compare_dumpulator() {
  local target
  for target in i686 x86_64; do
    debian_gcc $target-w64-mingw32-gcc -O1 -shared -nostdlib \
      -Wl,--entry=0,--image-base=0x10000000 -o "$work/$target.dll" ntdll.c
    compare_wheel dumpulator run_dumpulator.py "$work/$target.dll"
    grep -q 'gives 333833500' "$work/ours.txt"
  done
}

[ $# -gt 0 ] || set -- c python old_python qiling speakeasy angr dumpulator sequences
for part; do "compare_$part"; done
