#!/bin/sh
# Runs in the guest. Flushes the disk $rounds times beside four readers. During each flush, every
# vCPU reads the configuration of the disk, and then a frame passes through the NIC and the IOMMU.
set -eu
ip address add 10.0.0.1/24 dev eth0
until grep -q up /sys/class/net/eth0/operstate; do sleep 0.1; done
# No ARP frame may end a flush.
arp -s 10.0.0.2 02:00:00:00:00:01
grep -x DMA /sys/block/vda/device/../iommu_group/type
exec 3< /dev/ttyS0

read_disk() { dd if=/dev/vda bs=16k count=64 iflag=direct status=none | md5sum; }
expected=$(read_disk)
readers=
for _ in 1 2 3 4; do
  (until [ -e /stop ]; do [ "$(read_disk)" = "$expected" ] || exit 1; done) &
  readers="$readers $!"
done

for _ in $(seq "${rounds:?}"); do
  dd if=/dev/zero of=/dev/vda bs=4k seek=256 count=1 conv=fsync status=none &
  flusher=$!
  read -r _ <&3
  for cpus in 1 2; do
    taskset $cpus grep -q 'write back' /sys/block/vda/cache_type
  done
  ping -q -c 1 -W 60 10.0.0.2 > /dev/null
  wait $flusher
done
touch /stop
for reader in $readers; do wait "$reader"; done
echo "data intact"
