#!/bin/sh
# usage: enter.sh ROOT SOFTMETAL_KVM SCRIPT, in new mount and PID namespaces
# Runs a script of this directory under softmetal-kvm, as the user `tester` of ROOT.
set -eu
[ $$ = 1 ] || { echo "enter.sh: start it with unshare --mount --pid --fork" >&2; exit 2; }
scripts=$(realpath "$(dirname "$0")")
mount --bind "$1" "$1"
cd "$1"
for directory in dev run tmp var/tmp usr/local/bin; do mount -t tmpfs none "$directory"; done
mount -t proc none proc
mount -t sysfs -o ro none sys
for device in null zero full random urandom tty; do
  touch "dev/$device"
  mount --bind "/dev/$device" "dev/$device"
done
mkdir -m 1777 dev/pts dev/shm
mount -t devpts -o ptmxmode=666 none dev/pts
ln -s pts/ptmx /proc/self/fd dev
cp -P /dev/stdin /dev/stdout /dev/stderr dev
install "$2" "$scripts"/* usr/local/bin
# Other users cannot read the copy that the launcher extracts.
install "$("$2" printenv LD_PRELOAD)" usr/local/bin/libsoft_kvm.so
install -d -o 1000 -g 1000 -m 700 tmp/home run/user/1000
# After chroot, the tools could not create user namespaces.
pivot_root . mnt
umount -l /mnt
cd /tmp/home
# Tools reopen their output, which needs a pipe that the user owns.
# shellcheck disable=SC2016
env -i PATH=/usr/local/bin:/usr/bin:/usr/sbin HOME=/tmp/home XDG_RUNTIME_DIR=/run/user/1000 \
  setpriv --reuid 1000 --regid 1000 --clear-groups \
  timeout 400 bash -o pipefail -c ': | softmetal-kvm "$0" 2>&1 | cat' "$3"
