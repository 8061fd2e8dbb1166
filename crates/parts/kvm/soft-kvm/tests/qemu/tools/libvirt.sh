#!/bin/sh
set -eu
export LIBVIRT_DEFAULT_URI=qemu:///session
initrd.sh 'echo READY; exec /busybox sh' > initrd
mkfifo console.in console.out
exec 3<> console.in 4<> console.out
cat > domain.xml << END
<domain type="kvm">
  <name>guest</name>
  <memory unit="MiB">256</memory>
  <os>
    <type machine="q35">hvm</type>
    <kernel>$(realpath /vmlinuz)</kernel>
    <initrd>$PWD/initrd</initrd>
    <cmdline>console=ttyS0 quiet</cmdline>
  </os>
  <features><acpi/></features>
  <devices><serial type="pipe"><source path="$PWD/console"/></serial></devices>
</domain>
END
virsh create domain.xml
sed /READY/q <&4
virsh save guest state
virsh restore state
echo "echo restored \$((6 * 7))" >&3
sed '/restored 42/q' <&4
virsh destroy guest
