#!/bin/sh
# Packages softmetal and softmetal-kvm for hosts without Rust: an archive with install.sh, and a
# Debian package.
# usage: package.sh [DIR [BUILT]]; BUILT is a directory with programs that are already built.
set -eu
here=$(dirname "$(readlink -f "$0")")
into=${1:-.}
mkdir -p "$into"
into=$(cd "$into" && pwd)

if [ $# -ge 2 ]; then
    built=$(cd "$2" && pwd)
    program=$built/softmetal
    cd "$here"
else
    cd "$here"
    # Linked statically, so that they run on any distribution.
    target=x86_64-unknown-linux-gnu
    RUSTFLAGS='-C target-feature=+crt-static' cargo build --release --locked --target $target \
        --no-default-features -p softmetal
    built=$(cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
    program=$built/$target/release/softmetal
    # The preloaded library must share the VMM's libc, so it is built separately.
    if ../parts/kvm/soft-kvm/tune.sh >&2; then
        built=$built/tuned
    elif [ $? = 3 ]; then
        echo "softmetal-kvm is built without a profile, and needs more processor time" >&2
        cargo build --release --locked -p soft-kvm
        built=$built/release
    else
        exit 1
    fi
fi
library=$built/libsoft_kvm.so
glibc=$(grep -ao 'GLIBC_2\.[0-9]*' "$library" | sort -uV | tail -n 1 | cut -d _ -f 2)
version=$("$program" --version | cut -d ' ' -f 2)

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
name=softmetal-$version
mkdir -p "$work/$name/doc" "$work/$name/qemu"
cp "$program" "$work/$name/softmetal"
cp "$built/softmetal-kvm" "$library" install.sh "$work/$name"
strip "$work/$name/softmetal" "$work/$name/softmetal-kvm" "$work/$name/libsoft_kvm.so" 2> /dev/null || true
share=$work/$name/share
mkdir -p "$share/bash-completion/completions" "$share/zsh/site-functions" \
    "$share/fish/vendor_completions.d"
"$program" man "$share/man/man1"
"$program" completions bash > "$share/bash-completion/completions/softmetal"
"$program" completions zsh > "$share/zsh/site-functions/_softmetal"
"$program" completions fish > "$share/fish/vendor_completions.d/softmetal.fish"
# Tools that start QEMU find it with this directory in PATH.
ln -s ../softmetal "$work/$name/qemu/qemu-system-x86_64"
cp -r README.md doc "$work/$name/doc"
mkdir "$work/$name/doc/softmetal-kvm"
cp -r ../parts/kvm/soft-kvm/README.md ../parts/kvm/soft-kvm/doc "$work/$name/doc/softmetal-kvm"
cp ../../LICENSE* "$work/$name/doc"
tar -C "$work" --owner 0 --group 0 -cJf "$into/$name-x86_64.tar.xz" "$name"
echo "$into/$name-x86_64.tar.xz"
[ "$into" = "$here" ] || cp install.sh "$into"

if ! command -v dpkg-deb > /dev/null; then
    echo "no Debian package: dpkg-deb is not here" >&2
    exit 0
fi
root=$work/deb
mkdir -p "$root/DEBIAN" "$root/usr/bin" "$root/usr/lib/softmetal" "$root/usr/share/doc/softmetal"
cp "$work/$name/softmetal" "$root/usr/bin/softmetal"
cp -r "$share" "$root/usr"
# Debian's zsh searches this directory instead.
mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
ln -s ../../bin/softmetal "$root/usr/lib/softmetal/qemu-system-x86_64"
cp "$work/$name/softmetal-kvm" "$root/usr/bin/softmetal-kvm"
cp "$work/$name/libsoft_kvm.so" "$root/usr/lib/softmetal/libsoft_kvm.so"
cp -r "$work/$name/doc/"* "$root/usr/share/doc/softmetal"
cat > "$root/DEBIAN/control" << END
Package: softmetal
Conflicts: softmetal-boot
Replaces: softmetal-boot
Version: $version
Architecture: amd64
Maintainer: softmetal
Depends: libc6 (>= $glibc)
Recommends: apt
Description: unmodified Linux in a virtual machine, without virtualization hardware
 Runs commands and tests on other kernels, in containers as well, and takes
 the place of QEMU for tools that start it: /usr/lib/softmetal in PATH.
 softmetal-kvm runs VMMs that need /dev/kvm where there is none.
END
dpkg-deb --root-owner-group --build "$root" "$into/softmetal_${version}_amd64.deb" > /dev/null
echo "$into/softmetal_${version}_amd64.deb"
