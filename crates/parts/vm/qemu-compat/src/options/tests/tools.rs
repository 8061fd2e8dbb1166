//! Tests the command lines that sandboxes and build systems pass to QEMU.

use super::*;

fn parse_valid_options(line: &str) -> VmConfig {
    vm(line).unwrap()
}

fn netdev(vm: &VmConfig) -> &Socket {
    &vm.qemu.netdev.as_ref().unwrap().socket
}

#[test]
fn parses_gondolin_options() {
    let vm = parse_valid_options(
        "-nodefaults -no-reboot -m 1G -smp 2 -kernel K -initrd I -append a -nographic \
         -drive file=R,format=qcow2,if=none,id=d,snapshot=on -device virtio-blk-pci,drive=d \
         -machine q35 -accel tcg -cpu max -serial stdio -object rng-random,id=r \
         -device virtio-rng-pci,rng=r -chardev socket,id=c,path=C,server=off \
         -device virtio-serial-pci,id=s -device virtserialport,chardev=c,name=p,bus=s.0 \
         -netdev stream,id=n,server=off,addr.type=unix,addr.path=N \
         -device virtio-net-pci,netdev=n,mac=02:00:00:00:00:01",
    );
    assert_eq!(netdev(&vm).address, Address::Unix("N".into()));
    assert!(!netdev(&vm).is_server && vm.notes.is_empty());
    assert!(vm.nic.is_some() && !vm.outbound && vm.forwards.is_empty());
}

#[test]
fn parses_exec_sandbox_options() {
    let vm = parse_valid_options(
        "-name guest=g -nodefaults -no-user-config -accel tcg,thread=single,tb-size=32 \
         -cpu SapphireRapids-v2 -M microvm,acpi=off,isa-serial=off -no-reboot -m 256M \
         -smp 1,maxcpus=1 -kernel K -initrd I -append a -object iothread,id=t \
         -sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny \
         -drive file=R,format=qcow2,if=none,id=d,cache=unsafe,bps=9,file.locking=off \
         -device virtio-blk-device,drive=d,serial=base,iothread=t -nographic -monitor none \
         -chardev stdio,id=c,signal=off -serial none -device virtio-serial-device,max_ports=3 \
         -device virtconsole,chardev=c,nr=0 -device virtio-balloon-device,deflate-on-oom=on \
         -device virtio-rng-device -netdev stream,id=n,addr.type=unix,addr.path=N,reconnect=1 \
         -device virtio-net-device,netdev=n,mq=off -chardev socket,id=q,fd=7,server=on,wait=off \
         -mon chardev=q,mode=control",
    );
    assert!(vm.sandbox.unwrap().denies_programs());
    assert_eq!(vm.disks[0].bus, Bus::Virtio);
    assert!(vm.rng && vm.balloon);
    let [(MonitorMode::Qmp, monitor)] = &vm.qemu.monitors[..] else {
        panic!("{:?}", vm.qemu.monitors);
    };
    assert!(
        matches!(&monitor.to, Backend::Socket(parsed) if parsed.address == Address::Inherited(7))
    );
    assert!(vm.notes.concat().contains("CONFIG_VIRTIO_PCI"));
    let probe = |line| super::vm(line).unwrap_err().to_string();
    assert_eq!(
        probe("-machine none -sandbox on -S -display none"),
        "it idles"
    );
    assert!(probe("-accel help").contains("\ntcg\n"));
}

#[test]
fn parses_quicksand_options() {
    let vm = parse_valid_options(
        "-nodefaults -machine q35 -m 512M -smp 1 -L D -object iothread,id=t -serial stdio \
         -drive file=R,format=qcow2,if=none,id=d,aio=io_uring -device virtio-blk-pci,drive=d \
         -device virtio-gpu-pci -display vnc=127.0.0.1:1 -device usb-ehci,id=e \
         -device usb-tablet,bus=e.0 -device virtio-keyboard-pci -global virtio-net-pci.romfile= \
         -accel tcg -qmp tcp:127.0.0.1:4444,server,nowait -kernel K -append a \
         -netdev user,id=n,restrict=on,hostfwd=tcp:127.0.0.1:80-:80,guestfwd=tcp:10.0.2.100:445-cmd:x \
         -device virtio-net-pci,netdev=n",
    );
    assert!(!vm.outbound && vm.forwards.len() == 1);
    let server = ("10.0.2.100:445".parse().unwrap(), "x".to_owned());
    assert_eq!(vm.qemu.services, [server]);
    assert!(vm.notes.concat().contains("VNC"));
}

#[test]
fn parses_syzkaller_options() {
    let vm = parse_valid_options(
        "-m 2G -smp 2 -kernel K -append a -drive file=R,format=raw -net nic,model=e1000 \
         -net user,host=10.0.2.10,hostfwd=tcp:127.0.0.1:10021-:22 -enable-kvm -nographic -pidfile P",
    );
    assert_eq!(vm.qemu.addresses.router().octets(), [10, 0, 2, 10]);
    assert_eq!(vm.forwards[0].0, 10021);
}

#[test]
fn parses_runqemu_options() {
    let vm = parse_valid_options(
        "-device virtio-net-pci,netdev=n,mac=52:54:00:12:34:02 -object rng-random,id=r \
         -netdev tap,id=n,ifname=tap0,script=no,downscript=no -device virtio-rng-pci,rng=r \
         -drive file=R,if=virtio,format=raw -usb -device usb-tablet -usb -device usb-kbd \
         -cpu Skylake-Client -machine q35,i8042=off -smp 4 -m 256 -serial mon:vc -serial null \
         -display none -kernel K -append a",
    );
    assert_eq!(vm.tap.as_deref(), Some("tap0"));
    assert_eq!(vm.x86_64_v3, is_x86_feature_detected!("avx2"));
    assert_eq!(vm.qemu.serial.to, Backend::Null);
}
