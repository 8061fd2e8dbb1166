#!/bin/sh
# Runs in the guest. The trace shows which check failed.
set -eux
nic=/sys/bus/pci/devices/0000:00:06.0
rng=/sys/bus/pci/devices/0000:00:07.0
ram_end=$((256 << 20))

# usage: register DEVICE OFFSET [VALUE]   reads or writes 32 bits of BAR 0
register() {
    read -r bar _ < "$1/resource"
    devmem $((bar + $2)) 32 ${3:+"$3"}
}

# The virtio device fills its buffers: random bytes do not compress.
grep virtio_rng /sys/class/misc/hw_random/rng_current
head -c 16384 /dev/hwrng > /tmp/random
[ "$(gzip < /tmp/random | wc -c)" -gt 16384 ]

# The NIC sends and receives them intact.
httpd -h /tmp
wget -q -O - http://10.0.0.2/random | cmp - /tmp/random
[ "$(cat /sys/class/net/eth0/statistics/rx_bytes)" -gt 16384 ]

# Both rings (TDBAL, queue_desc) have addresses beyond RAM, so their DMA was translated.
[ $(($(register $nic 0x3800))) -gt $ram_end ]
[ $(($(register $rng 0x20))) -gt $ram_end ]
if dmesg | grep 'fault addr'; then exit 1; fi

# The IOMMU blocks and reports DMA to an address that is in RAM, but not mapped for the NIC.
register $nic 0x3800 0x100000
if ping -c 1 -W 1 10.0.0.2; then exit 1; fi
dmesg | grep 'Request device \[00:06.0\] fault addr 0x100000 '
