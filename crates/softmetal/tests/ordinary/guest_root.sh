#!/bin/sh
# Uses the privileges of the guest's root.
set -e
unshare -Ur id -u
stat -f -c %T /sys/fs/cgroup /sys/fs/bpf /sys/kernel/debug /sys/kernel/tracing /dev/mqueue
: > /run/lock/test
# One module for an alias, with dependencies, and one for a device.
/proc/1/root/bin/busybox ip link add test type bridge
: < /dev/net/tun
ls -d /sys/class/net/test /sys/module/tun
mkdir given
chown 999:998 given
setpriv --reuid 999 --regid 998 --clear-groups sh -c ': > given/file; ln -s file given/link'
stat -c %u:%g given given/file given/link
rm -r given
