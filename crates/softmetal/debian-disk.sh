#!/bin/sh
# Makes the disk of a whole Debian with systemd, from packages by name:
# debian-disk.sh IMAGE [SIZE [PACKAGE...]]
# It needs mmdebstrap, fakeroot and e2fsprogs, and no root. Packages come from where this machine's
# apt gets them. The root password is empty.
# shellcheck disable=SC1091,SC2016 # Inner shells expand the quoted variables.
set -eu
[ $# -ge 1 ] || { echo "usage: $0 IMAGE [SIZE [PACKAGE...]], such as $0 debian.img 1G nginx" >&2; exit 2; }
image=$(realpath -m "$1")
size=${2:-1G}
shift; [ $# -eq 0 ] || shift
packages=$(printf ',%s' systemd-sysv udev dbus iproute2 login "$@")
for sources in /etc/apt/sources.list.d/debian.sources /etc/apt/sources.list; do
  [ -s "$sources" ] && break
done
suite=$(. /etc/os-release && echo "$VERSION_CODENAME")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mmdebstrap --variant=apt --include="${packages#,}" \
  --customize-hook='sed -i "s/^root:[^:]*:/root::/" "$1/etc/shadow"' \
  --customize-hook='echo guest > "$1/etc/hostname"' \
  --customize-hook='printf "127.0.0.1 localhost guest\n::1 localhost ip6-localhost ip6-loopback\n" > "$1/etc/hosts"' \
  "$suite" "$work/root.tar" "$sources"
# The tree has owners and device nodes that only root could make; in the image they are what they
# are in the archive.
export work image size
fakeroot sh -c 'mkdir "$work/root" && tar -C "$work/root" -xf "$work/root.tar" && rm -f "$image" &&
  mke2fs -q -t ext4 -d "$work/root" "$image" "$size"'
echo "$image is ready: softmetal run --disk $image,rw --root /dev/vda"
