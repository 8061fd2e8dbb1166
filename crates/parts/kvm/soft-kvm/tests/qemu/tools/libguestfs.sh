#!/bin/sh
set -eu
guestfish -N fs:ext4:32M -m /dev/sda1 << 'END'
write /file "written by the appliance"
debug sh "cat /sys/devices/system/clocksource/*/available_clocksource"
umount /
mount /dev/sda1 /
cat /file
END
