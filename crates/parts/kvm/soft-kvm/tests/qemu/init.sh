#!/bin/busybox sh
# shellcheck shell=sh
# The guest's first process: runs each line from the console.
/bin/busybox --install -s /bin
mkdir -p /dev /proc /sys
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
for module in /*.ko*; do insmod "$module"; done
stty -echo

# Keeps moving data to new pages, so that a lost write changes its checksum.
start_load() {
  head -c 2000000 /dev/urandom > /data
  md5sum /data > /sum
  rm -f /stop
  while [ ! -e /stop ] && md5sum -cs /sum; do cp /data /copy && mv /copy /data; done &
}

check_load() {
  touch /stop
  wait
  md5sum -c /sum
  dmesg | grep -E 'BUG: [^s]|Oops|segfault|general protection'
}

echo READY
while read -r line; do
  eval "$line"
  echo DONE
done
