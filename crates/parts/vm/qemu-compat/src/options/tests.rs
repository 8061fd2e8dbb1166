mod tools;

use std::path::Path;

use linux_guests::Net;
use machine::devices::disk_image::{Access, Format};

use super::*;
use crate::chardev_config::{Address, Socket};
use crate::{Bus, QemuSettings};

fn vm(line: &str) -> Result<VmConfig> {
    // A tilde stands for a space within a value.
    let line: Vec<OsString> = line
        .split(' ')
        .map(|word| word.replace('~', " ").into())
        .collect();
    match parse(&line)? {
        Action::Run(vm) => Ok(*vm),
        Action::Print(text) => bail!("{text}"),
        Action::ServeQmp => bail!("it only talks"),
        Action::Idle => bail!("it idles"),
    }
}

#[test]
fn parses_kunit_options() {
    let line = "-nodefaults -m 1024 -kernel K -append a=b~c -no-reboot -nographic -serial stdio -bios qboot.rom";
    let vm = vm(line).unwrap();
    assert_eq!(vm.memory_mib, 1024);
    assert_eq!(vm.kernel, Some("K".into()));
    assert_eq!(vm.cmdline, Some("a=b c".into()));
    assert_eq!(vm.qemu.serial, ChardevConfig::default());
    assert!(vm.qemu.no_reboot);
}

#[test]
fn serial_resolves_chardev_with_logfile() {
    let line = "-append x -nographic -monitor none -chardev stdio,id=char0,logfile=F,signal=off -serial chardev:char0 -no-user-config -m 4G -kernel K -initrd I";
    let log = Some(PathBuf::from("F"));
    let stream = ChardevConfig {
        log,
        ..ChardevConfig::default()
    };
    assert_eq!(vm(line).unwrap().qemu.serial, stream);
    let error = vm("-nographic -kernel K -serial chardev:no").unwrap_err();
    let error = format!("{error:#}");
    assert_eq!(error, "-serial chardev:no: there is no chardev no");
}

#[test]
fn parses_exports_and_drives() {
    let line = "-fsdev local,id=a,path=/,security_model=none,readonly=on,multidevs=remap -device virtio-9p-pci,fsdev=a,mount_tag=/dev/root \
                -virtfs local,path=/x,mount_tag=x,security_model=none -device virtio-blk-pci,drive=d,serial=data -drive if=none,id=d,file=F,,rw,format=raw \
                -snapshot -kernel K -display none -serial none -smp 200";
    let vm = vm(line).unwrap();
    let dir = |tag: &str, path: &str, read_only| SharedDir {
        tag: tag.to_owned(),
        path: path.into(),
        read_only,
    };
    assert_eq!(
        vm.qemu.dirs,
        [dir("x", "/x", false), dir("/dev/root", "/", true)]
    );
    let disk = &vm.disks[0];
    assert_eq!(
        (disk.file.as_path(), &*disk.serial),
        (Path::new("F,rw"), "data")
    );
    let how = (disk.access, disk.format);
    assert_eq!(how, (Access::Snapshot, Some(Format::Raw)));
    assert_eq!(vm.notes.len(), 1, "{:?}", vm.notes);
}

#[test]
fn parses_gpu_and_sound_devices() {
    let cards = |line: &str| {
        let vm = vm(&format!("-kernel K -m 1G -nographic {line}"));
        vm.map(|vm| (vm.gpu, vm.ac97)).unwrap()
    };
    let line = "-device virtio-gpu-pci,xres=800,yres=600 -device AC97";
    assert_eq!(cards(line), (Some((800, 600)), true));
    assert_eq!(cards("-device virtio-gpu"), (Some((1280, 800)), false));
}

#[test]
fn errors_name_unsupported_option() {
    for (line, named) in [
        ("-kernel K -nographic -qmp stdio", "-qmp"),
        ("-kernel K -nographic -device virtserialport,chardev=c", "c"),
        (
            "-kernel K -nographic -device vhost-vsock-pci",
            "vhost-vsock-pci",
        ),
        ("-kernel K -nographic -machine q35,smm=on", "smm"),
        ("-kernel K -nographic -sandbox on,spawn=no", "spawn"),
        ("-kernel K -nographic -sandbox on,fork=deny", "fork"),
        ("-kernel K -nographic -netdev stream,id=n", "addr.type"),
        ("-kernel K -nographic -netdev socket,mcast=x", "connect"),
        ("-kernel K -nographic -nic tap,script=up", "script=no"),
        ("-kernel K", "-nographic"),
        ("-nographic", "-kernel"),
        ("disk.img", "-nographic"),
        ("-kernel K -nographic -daemonize", "background"),
        ("-kernel K -nographic -S", "-s"),
        ("-kernel K -nographic -smp cores=0", "processors"),
        ("-kernel K -nographic -nic user,model=rtl8139", "e1000"),
        (
            "-kernel K -nographic -nic user,mac=01:00:00:00:00:01",
            "mac",
        ),
        ("-kernel K -nographic -netdev user,id=n,dns=10.9.0.1", "dns"),
        ("-kernel K -nographic -hda a -drive file=b,index=0", "b"),
    ] {
        let error = format!("{:#}", vm(line).unwrap_err());
        assert!(error.contains(named), "{line}: {error}");
    }
}

#[test]
fn bios_option_is_accepted_without_a_disk() {
    assert_eq!(vm("-nographic -bios B").unwrap().bios, Some("B".into()));
}

#[test]
fn disk_boots_through_bios() {
    // This is the command line that autopkgtest uses.
    let line = "-m 1024 -smp 1 -nographic -net nic,model=virtio -net user,hostfwd=tcp:127.0.0.1:10022-:22 -serial unix:A,server=on,wait=off \
                -serial unix:B,server=on,wait=off -drive index=0,file=F,format=qcow2,cache=unsafe,if=virtio,discard=unmap";
    let parsed = vm(line).unwrap();
    assert!(parsed.bios.is_none() && parsed.qemu.serials.len() == 1);
    assert_eq!(parsed.nic, Some(Net::Virtio));
    // This is how libguestfs attaches its disks.
    let line = "-nographic -bios B -device virtio-scsi-pci,id=scsi -drive file=F,format=raw,id=hd0,if=none -device scsi-hd,drive=hd0";
    let parsed = vm(line).unwrap();
    assert_eq!(
        (parsed.disks[0].bus, parsed.bios),
        (Bus::Scsi, Some("B".into()))
    );
}

#[test]
fn ide_disks_are_sorted_by_index() {
    let line = "-nographic -kernel K -hdb b,c -drive file=d,if=ide,index=3 -hda a -drive file=c -drive if=none,file=e,id=e -device ide-hd,bus=ide.2,drive=e,model=disk,serial=root";
    let disks = vm(line).unwrap().disks;
    let disks = disks.iter();
    let disks: Vec<_> = disks
        .map(|disk| (disk.file.to_str().unwrap(), &*disk.model, &*disk.serial))
        .collect();
    let parsed = |file, serial| (file, "QEMU HARDDISK", serial);
    let named = [
        parsed("a", "QM00001"),
        parsed("b,c", "QM00002"),
        parsed("c", "QM00003"),
        parsed("d", "QM00004"),
        ("e", "disk", "root"),
    ];
    assert_eq!(disks, named);
}

#[test]
fn recognizes_capability_probes() {
    // This is the command line with which libguestfs probes QEMU.
    let line = "-display none -machine accel=kvm:tcg -qmp stdio";
    assert!(vm(line).unwrap_err().to_string().contains("talks"));
    let devices = vm("-display none -device ?").unwrap_err().to_string();
    assert!(devices.contains("name \"virtio-scsi-pci\"\n"));
}

#[test]
fn parses_port_and_monitor_backends() {
    // This is the command line that vmtest uses.
    let line = "-nodefaults -display none -serial mon:stdio -cpu qemu64 -qmp unix:Q,server=on,wait=off \
                -chardev socket,path=A,server=on,wait=off,id=qga0 -device virtio-serial \
                -device virtserialport,chardev=qga0,name=org.qemu.guest_agent.0 \
                -device virtio-serial,id=two -device virtserialport,chardev=cmd,name=out,bus=two.0 \
                -device virtconsole,chardev=cmd -chardev pipe,id=cmd,path=/dev/fdset/1 -add-fd fd=7,set=1 \
                -kernel K -no-reboot";
    let qemu = vm(line).unwrap().qemu;
    assert!(qemu.serial.to == Backend::Stdio && qemu.serial.is_multiplexed);
    let socket = |path: &str| {
        Backend::Socket(Socket {
            address: Address::Unix(path.into()),
            is_server: true,
            waits: false,
            is_insecure: false,
        })
    };
    assert_eq!(
        qemu.monitors,
        [(MonitorMode::Qmp, ChardevConfig::for_backend(socket("Q")))]
    );
    let ports = qemu.ports.iter().flat_map(|device| &device.lines);
    let ports: Vec<_> = ports
        .map(|port| (port.number, &*port.name, &port.stream.to))
        .collect();
    let descriptor = Backend::Pipe("/proc/self/fd/7".into());
    let named = [
        (1, "org.qemu.guest_agent.0", &socket("A")),
        (1, "out", &descriptor),
        (0, "", &descriptor),
    ];
    assert_eq!(ports, named);
}

#[test]
fn user_networking_is_default() {
    let network = |line: &str| {
        let vm = vm(&format!("-kernel K -nographic {line}")).unwrap();
        ((vm.nic, vm.outbound, vm.forwards), vm.qemu)
    };
    let usual = (Some(Net::E1000), true, vec![]);
    assert_eq!(network("").0, usual);
    assert_eq!(network("-device e1000").0, usual);
    // These options come from syzkaller's guide.
    let line = "-net user,host=10.0.2.10,hostfwd=tcp:127.0.0.1:10021-:22 -net nic,model=e1000 -pidfile vm.pid";
    let (nic, qemu) = network(line);
    assert_eq!(nic, (Some(Net::E1000), true, vec![(10021, 22)]));
    assert_eq!(qemu.addresses.router().octets(), [10, 0, 2, 10]);
    for none in ["-nodefaults", "-nic none", "-net none", "-netdev user,id=n"] {
        assert_eq!(network(none).0, (None, false, vec![]), "{none}");
    }
    let line = "-nic user,model=virtio,restrict=on,hostfwd=tcp::2222-:22";
    assert_eq!(
        network(line).0,
        (Some(Net::Virtio), false, vec![(2222, 22)])
    );
    let names = |qemu: &QemuSettings| qemu.addresses.names().octets();
    assert_eq!(names(&network("").1), [10, 0, 2, 3]);
    let line = "-netdev user,id=n,net=10.1.0.0/16,dns=10.1.0.9,dhcpstart=0.0.0.20 -device virtio-net-pci,netdev=n,mac=52:54:0:12:35:2";
    let qemu = network(line).1;
    assert_eq!(
        (names(&qemu), qemu.mac),
        ([10, 1, 0, 9], Some([0x52, 0x54, 0, 0x12, 0x35, 2]))
    );
    assert_eq!(qemu.addresses.guest().octets(), [10, 1, 0, 20]);
    assert_eq!(qemu.addresses.router().octets(), [10, 1, 2, 2]);
}

#[test]
fn smp_accepts_count_or_topology() {
    for (line, count) in [
        ("2", "2"),
        ("cores=2", "2"),
        ("cpus=3,maxcpus=4", "3"),
        ("sockets=2,cores=2,threads=1", "4"),
        ("4,cores=2,threads=2", "4"),
    ] {
        let parsed = vm(&format!("-kernel K -nographic -smp {line}")).unwrap();
        assert_eq!(parsed.vcpus.to_string(), count, "{line}");
    }
}

#[test]
fn thread_multi_enables_vcpu_threads() {
    for (line, has_threads) in [("tcg,thread=multi", true), ("tcg", false)] {
        let parsed = vm(&format!("-kernel K -nographic -smp 2 -accel {line}")).unwrap();
        assert_eq!(parsed.vcpu_threads, has_threads);
    }
}

#[test]
fn boot_order_prefers_bootable_disk() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, starts: bool| {
        let mut sector = [0; 1024];
        sector[510..512].copy_from_slice(if starts { &[0x55, 0xaa] } else { &[0, 0] });
        let path = dir.path().join(name);
        std::fs::write(&path, sector).unwrap();
        path.display().to_string()
    };
    let (blank, iso, system) = (
        file("blank", false),
        file("iso", true),
        file("system", true),
    );
    let order = |line: String| vm(&line).unwrap().qemu.boot_order;
    let second = Some("/pci@i0cf8/ide@1,1/drive@0/disk@1\n\0".to_owned());
    assert_eq!(
        order(format!("-nographic -hda {blank} -cdrom {iso}")),
        second
    );
    assert_eq!(
        order(format!("-nographic -hda {system} -cdrom {iso}")),
        None
    );
    assert_eq!(
        order(format!("-nographic -boot d {system} -cdrom {iso}")),
        second
    );
    // A hybrid ISO is also attached as a disk.
    for (file, disks) in [(blank, &[Bus::Cdrom][..]), (iso, &[Bus::Cdrom, Bus::Ata])] {
        for line in [
            format!("-cdrom {file}"),
            format!("-drive file={file},media=cdrom"),
            format!("-drive file={file},media=cdrom,if=none,id=d -device ide-cd,drive=d"),
        ] {
            let parsed = vm(&format!("-nographic {line}")).unwrap();
            let buses: Vec<_> = parsed.disks.iter().map(|disk| disk.bus).collect();
            assert_eq!(buses, disks, "{line}");
            assert!(parsed.disks.iter().all(|disk| disk.access != Access::Write));
            let with_kernel = vm(&format!("-nographic -kernel K {line}")).unwrap();
            assert_eq!(with_kernel.disks.len(), 1, "{line}");
        }
    }
}
