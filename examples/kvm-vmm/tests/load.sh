#!/bin/sh
# Runs in the guest. Sends the first MiB of the disk through the network and writes it to the
# second, while the interrupts move between the vCPUs, until the VMM types a line.
# $transport is the driver of the disk's transport.
set -eu
ip address add 10.0.0.1/24 dev eth0
until grep -q up /sys/class/net/eth0/operstate; do sleep 0.1; done
grep -x DMA /sys/class/net/eth0/device/iommu_group/type
nic=$(awk '/IR-IO-APIC.*eth0/ { print $1 + 0 }' /proc/interrupts)
driver=/sys/bus/virtio/drivers/virtio_blk
readlink /sys/block/vda/device/../driver | grep "/${transport:?}$"
if [ "$transport" = virtio-pci ]; then
  grep -x DMA /sys/block/vda/device/../iommu_group/type
  grep 'IR-PCI-MSI.*virtio0-req' /proc/interrupts
fi

read_disk() { dd if=/dev/vda bs=16k skip="$1" count=64 iflag=direct status=none; }
expected=$(read_disk 0 | md5sum)
(read -r _ < /dev/ttyS0 && touch /stop) &
(until [ -e /stop ]; do [ "$(read_disk 0 | md5sum)" = "$expected" ] || exit 1; done) &
reader=$!
# The asynchronous device has requests in flight during the pauses. Random bytes do not compress.
grep virtio_rng /sys/class/misc/hw_random/rng_current
(until [ -e /stop ]; do [ "$(head -c 2048 /dev/hwrng | gzip | wc -c)" -gt 2048 ] || exit 1; done) &
entropy=$!

round=0
until [ -e /stop ] && [ $round -ge 2 ]; do
  round=$((round + 1))
  echo $((round % 2)) > "/proc/irq/$nic/smp_affinity_list"
  dd if=/dev/zero of=/dev/vda bs=1M seek=1 count=1 oflag=direct status=none
  port=$((5000 + round))
  nc -l -p $port -e dd of=/dev/vda bs=64k seek=16 iflag=fullblock oflag=direct status=none &
  server=$!
  until read_disk 0 | nc 10.0.0.2 $port 2> /dev/null; do sleep 0.1; done
  wait $server
  [ "$(read_disk 64 | md5sum)" = "$expected" ]
done
wait $reader
wait $entropy

# Taking a vCPU offline moves the queue's interrupt, whose affinity the kernel manages.
echo 0 > /sys/devices/system/cpu/cpu1/online
[ "$(read_disk 64 | md5sum)" = "$expected" ]
echo 1 > /sys/devices/system/cpu/cpu1/online
awk '/eth0|virtio0-req/ { print; if (!$2 || !$3) exit 1 }' /proc/interrupts

# Binding the driver again resets the device, and sets its queue up anew.
echo virtio0 > $driver/unbind
echo virtio0 > $driver/bind
[ "$(read_disk 64 | md5sum)" = "$expected" ]
echo "data intact after $round transfers"
