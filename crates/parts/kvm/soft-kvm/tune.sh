#!/bin/sh
# Builds softmetal-kvm and its library in target/tuned, optimized with a profile of two guests.
# Decoding, translating and interpreting are spread over many functions, which the compiler then
# inlines and places by their use.
# usage: tune.sh; exits with 3 if llvm-profdata is missing.
set -eu
if [ $# -gt 0 ]; then
    echo "usage: tune.sh" >&2
    exit 2
fi
cd "$(dirname "$0")"

# Profiles have the format of the compiler's own LLVM.
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
PATH=$(rustc --print target-libdir)/../bin:$PATH
for merge in "llvm-profdata-$llvm" llvm-profdata ''; do
    if [ -z "$merge" ]; then
        echo "llvm-profdata $llvm is missing:" \
            "run 'rustup component add llvm-tools', or install the package llvm-$llvm" >&2
        exit 3
    fi
    ! "$merge" --version 2> /dev/null | grep -q "LLVM version $llvm\." || break
done

target=$(cargo metadata --format-version 1 --no-deps |
    sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
counts=$target/tuned/counts
profile=$target/tuned/guests.profdata

# Builds with these options of the compiler, which may contain spaces.
build() {
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$(printf '\037') && echo "$*") \
        cargo build --locked --profile tuned -p soft-kvm
}

# Boots Debian with these options of `softmetal run`, and runs short programs and pipes.
# -xdev avoids tracefs, whose pipes block their reader.
# A confined VMM could not write the profile, nor start native execution.
train() {
    SOFT_KVM=soft "$target/tuned/softmetal-kvm" "$target/release/softmetal" run --engine kvm "$@" \
        --no-sandbox --timeout 1200 --run '
        for f in $(find /sys/kernel -xdev -type f | head -n 150); do wc -c $f; done > /tmp/log 2>&1
        for round in 1 2 3 4; do cat /proc/kallsyms; done | md5sum
        sort /proc/kallsyms | bzip2 | wc -c' < /dev/null >&2
}

cargo build --locked --release -p softmetal --no-default-features
# Download the guest first. Under the library, apt's processes would write to the profile too, and
# one that is killed while it writes would leave it truncated.
"$target/release/softmetal" run --engine dbt --run true < /dev/null >&2
build "-Cprofile-generate=$counts"
# Build scripts have left counts of their own.
rm -rf "$counts"
train --cpus 2
# Like QEMU's default processor.
train --append 'nopcid noxsave'
"$merge" merge --sparse --output "$profile" "$counts"
build "-Cprofile-use=$profile" -Clink-arg=-Wl,-z,keep-text-section-prefix
echo "$target/tuned"
