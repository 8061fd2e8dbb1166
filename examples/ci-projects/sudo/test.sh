#!/bin/sh
# Changes the system's accounts and mounts, so run it in a guest.
set -eu
spool=/var/lib/spooler

check() {
  claim=$1
  shift
  "$@" || { echo "FAILED: $claim" >&2; exit 1; }
  echo "ok: $claim"
}
fails() { ! "$@" > /dev/null 2>&1; }

sudo ./install.sh
check 'the service can write to its spool' sudo -u spooler touch $spool/job
check 'other users cannot read the spool' fails sudo -u nobody ls $spool
check 'the spool is limited to 1 MiB' fails sudo -u spooler fallocate -l 2M $spool/job
