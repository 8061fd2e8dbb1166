#!/bin/sh
set -eu
# In place of `mkosi build`, which needs a network.
initrd.sh '/busybox poweroff -f' > image.cpio
ln -s image.cpio image
mkosi --format=cpio --compress-output=no --linux="$(realpath /vmlinuz)" --firmware=linux \
  --kvm=yes --vsock=no --tpm=no --ram=256M --runtime-network=none --runtime-scratch=no \
  --console=native --register=no vm
