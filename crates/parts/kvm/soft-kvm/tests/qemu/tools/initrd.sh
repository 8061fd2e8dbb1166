#!/bin/sh
# usage: initrd.sh COMMANDS
# Writes a RAM disk that prints its clock sources and runs COMMANDS to standard output.
set -eu
cd "$(mktemp -d)"
mkdir sys
cp /usr/bin/busybox .
cat > init << END
#!/busybox sh
/busybox mount -t sysfs none /sys
/busybox cat /sys/devices/system/clocksource/*/available_clocksource
$1
END
chmod +x init
find . | cpio --quiet -o -H newc
