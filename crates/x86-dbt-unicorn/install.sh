#!/usr/bin/env bash
# usage: install.sh PREFIX
# Builds the library, and installs it in PREFIX/lib under Unicorn's names.
#
# UNICORN_INCLUDE  the directory that contains Unicorn's unicorn/unicorn.h, for the pkg-config file
#                  (default: that of the Python package, if python3 finds it)
# PROFILE          cargo's profile (default: release)
set -euo pipefail

if [ $# != 1 ] || [[ $1 == -* ]]; then
  sed -n '2,7s/^# \?//p' "$0" >&2
  exit 2
fi
mkdir -p "$1/lib/pkgconfig"
prefix=$(realpath "$1")
profile=${PROFILE:-release}
manifest=$(dirname "$0")/Cargo.toml

include=${UNICORN_INCLUDE:-$(python3 -c 'import unicorn; print(unicorn.__path__[0] + "/include")' \
  2> /dev/null || true)}
if [ -e "$include/unicorn/unicorn.h" ]; then
  cflags="-I\"$(realpath "$include")\""
elif [ -n "${UNICORN_INCLUDE:-}" ]; then
  echo "$include has no unicorn/unicorn.h: correct UNICORN_INCLUDE" >&2
  exit 1
else
  cflags=""
  echo "C programs need Unicorn's headers: install them, or set UNICORN_INCLUDE and run again" >&2
fi

shared=$(cargo rustc --manifest-path "$manifest" --profile "$profile" --lib \
  --crate-type cdylib,staticlib --message-format json-render-diagnostics \
  -- -C link-arg=-Wl,-soname,libunicorn.so.2 | grep -o '[^"]*/libx86_dbt_unicorn\.so')
install -m 755 "$shared" "$prefix/lib/libunicorn.so.2"
install -m 644 "${shared%.so}.a" "$prefix/lib/libunicorn.a"
ln -sf libunicorn.so.2 "$prefix/lib/libunicorn.so"
cat > "$prefix/lib/pkgconfig/unicorn.pc" << EOF
libdir=$prefix/lib

Name: unicorn
Description: Unicorn's interface for x86, on x86-dbt
Version: 2.1.4
Cflags: $cflags
Libs: -L"\${libdir}" -lunicorn
Libs.private: -lpthread -lm -ldl
EOF

printf 'for Python: export LIBUNICORN_PATH=%q\n' "$prefix/lib"
printf 'for C:      export PKG_CONFIG_PATH=%q LD_LIBRARY_PATH=%q\n' \
  "$prefix/lib/pkgconfig" "$prefix/lib"
