#!/bin/sh
set -eu
vng --run "$(realpath /vmlinuz)" --cpus 1 --memory 512M \
  --exec 'cat /sys/devices/system/clocksource/*/available_clocksource /proc/mounts'
