//! Tests of the QEMU command line, which the program accepts when it is started under QEMU's name.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use iced_x86::code_asm::*;
use linux_guests::{Flavour, debian};
use test_support::require;

use crate::common::{RunOutput, SOFTMETAL, TempFile, boot, kernel, print, run};

/// Prints B on COM1, and exits with code 3.
const PRINTS_B: [u8; 11] = [
    0xba, 0xf8, 0x03, 0xb0, b'B', 0xee, 0xb0, 0x03, 0xe6, 0xf4, 0xf4,
];
/// The exit device at the port that test kernels use.
const EXIT: [&str; 2] = ["-device", "isa-debug-exit,iobase=0xf4,iosize=0x04"];

fn qemu(given: &TempFile, arguments: &[&str]) -> RunOutput {
    let output = command_under_qemu_name(given.dir(), arguments).output();
    output.expect("it starts").into()
}

/// Runs `softmetal` through a link with QEMU's name.
fn command_under_qemu_name(dir: &Path, arguments: &[&str]) -> Command {
    let name = dir.join("qemu-system-x86_64");
    if !name.exists() {
        symlink(SOFTMETAL, &name).unwrap();
    }
    let mut command = Command::new(name);
    command.args(arguments).current_dir(dir);
    command.stdin(Stdio::null());
    command
}

/// Connects to a socket of the VM, once it listens.
fn connect(to: &Path, machine: &mut Child) -> BufReader<UnixStream> {
    loop {
        if let Ok(stream) = UnixStream::connect(to) {
            return BufReader::new(stream);
        }
        assert_eq!(machine.try_wait().unwrap(), None, "it runs");
        std::thread::yield_now();
    }
}

/// Sends a QMP command on a new connection, and returns the response.
fn send_qmp_command(at: &Path, machine: &mut Child, question: &str) -> String {
    let mut monitor = connect(at, machine);
    let asked = format!(r#"{{"execute": "qmp_capabilities"}} {question}"#);
    monitor.get_mut().write_all(asked.as_bytes()).unwrap();
    let mut lines = [(); 3].map(|()| {
        let mut line = String::new();
        monitor.read_line(&mut line).unwrap();
        line
    });
    assert!(lines[2].contains("return"), "{lines:?}");
    std::mem::take(&mut lines[2])
}

#[test]
fn exit_codes_match_qemu() {
    let image = kernel(|a| {
        a.mov(eax, u32::from(b'K')).unwrap();
        print(a);
        a.mov(eax, 3).unwrap();
        a.out(0xf4, al).unwrap();
    });
    let given = TempFile::new("kernel", &image);
    let log = given.dir().join("log");
    let stream = format!("stdio,id=c,logfile={}", log.display());
    let machine = ["-kernel", given.path(), "-nographic", "-no-reboot"];
    // Without the `isa-debug-exit` device, the guest's write to port 0xf4 has no effect.
    assert_eq!(qemu(&given, &machine).code, Some(0));
    let machine = [&machine[..], &EXIT].concat();
    let serial = ["-chardev", &stream, "-serial", "chardev:c"];
    let ended = qemu(&given, &[&machine[..], &serial].concat());
    // When the guest writes n to the exit device, QEMU exits with 2n+1. Otherwise it exits with 0.
    assert_eq!((ended.code, &ended.out[..]), (Some(7), "K"), "{ended:?}");
    assert_eq!(fs::read(log).unwrap(), b"K");
    assert_eq!(
        ended.errors.lines().count(),
        1,
        "the engine: {}",
        ended.errors
    );
    let ended = qemu(
        &given,
        &["-kernel", given.path(), "-nographic", "-qmp", "stdio"],
    );
    assert_eq!(ended.code, Some(1));
    assert!(ended.errors.contains("-qmp"), "{}", ended.errors);
    assert!(qemu(&given, &["--version"]).out.contains("version 7.2"));
    // An unwritable log fails the run.
    let full = ["-display", "none", "-serial", "file:/dev/full"];
    let ended = qemu(&given, &[&["-kernel", given.path()], &full[..]].concat());
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(ended.errors.contains("No space left"), "{ended:?}");
}

#[test]
fn tcp_server_beyond_loopback_needs_insecure() {
    // An address of its own in a new namespace reaches nobody else.
    let setup = "ip link set lo up && ip address add 10.9.0.1/24 dev lo";
    test_support::run_in_namespaces("--net", setup, || {
        let given = TempFile::new("kernel", &kernel(|_| {}));
        let start = |option: &str, value: &str| {
            qemu(
                &given,
                &[
                    "-kernel",
                    given.path(),
                    "-display",
                    "none",
                    "-no-reboot",
                    option,
                    value,
                ],
            )
        };
        for [option, value] in [
            ["-serial", "tcp:10.9.0.1:4000,server=on,wait=off"],
            ["-qmp", "tcp:0.0.0.0:4001,server=on,wait=off"],
            ["-nic", "socket,listen=10.9.0.1:4002"],
        ] {
            let refused = start(option, value);
            assert_eq!(refused.code, Some(1), "{refused:?}");
            assert!(refused.errors.contains("insecure=on"), "{refused:?}");
            for value in [
                format!("{value},insecure=on"),
                value
                    .replace("10.9.0.1", "127.0.0.1")
                    .replace("0.0.0.0", "localhost"),
            ] {
                let ended = start(option, &value);
                assert_eq!(ended.code, Some(0), "{value}: {ended:?}");
            }
        }
    });
}

#[test]
#[ignore = "system test"]
fn init_of_a_shared_root_gets_its_words_as_text() {
    require!(program "apt-get");
    let files = debian::obtain(Flavour::Full, None).unwrap();
    let given = TempFile::new(
        "my $(init)",
        b"#!/busybox sh\nprintf '<%s>' \"$@\"; /busybox stty cs8; /busybox poweroff -f\n",
    );
    fs::set_permissions(given.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(&files.busybox, given.dir().join("busybox")).unwrap();
    fs::create_dir(given.dir().join("dev")).unwrap();
    let line = "-nodefaults -m 256M -no-reboot -serial stdio \
                -virtfs local,path=.,mount_tag=/dev/root,security_model=none";
    let append = r#"console=ttyS0 quiet panic=-1 rootfstype=9p init="/my $(init)" -- "a b" c;d $e"#;
    let mut line: Vec<_> = line.split(' ').collect();
    line.extend(["-kernel", files.kernel.to_str().unwrap(), "-append", append]);
    let ended = qemu(&given, &line);
    assert!(ended.out.contains("<a b><c;d><$e>"), "{ended:?}");
}

/// xv6 and other kernels stop if the cursor position is off the screen.
#[test]
fn vga_cursor_registers_work() {
    let image = kernel(|a| {
        // Register 14 is the high byte of the cursor position.
        a.mov(edx, 0x3d4).unwrap();
        a.mov(eax, 0x050e).unwrap();
        a.out(dx, ax).unwrap();
        a.xor(eax, eax).unwrap();
        a.inc(edx).unwrap();
        a.in_(al, dx).unwrap();
        a.out(0xf4, al).unwrap();
    });
    let given = TempFile::new("kernel", &image);
    let machine = ["-kernel", given.path(), "-nographic"];
    let ended = qemu(&given, &[&machine[..], &EXIT].concat());
    assert_eq!(ended.code, Some(11), "{ended:?}");
}

/// SeaBIOS has a driver for each bus.
#[test]
#[ignore = "system test"]
fn bios_boots_disk_on_each_bus() {
    require!(program "apt-get");
    let mut sector = PRINTS_B.to_vec();
    sector.resize(1 << 20, 0);
    sector[510..512].copy_from_slice(&[0x55, 0xaa]);
    let given = TempFile::new("disk", &sector);
    for (bus, device) in [
        ("ide", None),
        ("virtio", None),
        ("none,id=d", Some("scsi-hd,drive=d")),
    ] {
        let drive = format!("file={},format=raw,snapshot=on,if={bus}", given.path());
        let device = device.map(|device| ["-device", "virtio-scsi-pci", "-device", device]);
        let line = ["-nographic", "-drive", &drive, EXIT[0], EXIT[1]];
        let ended = qemu(
            &given,
            &[&line[..], device.as_ref().map_or(&[], |d| d)].concat(),
        );
        assert_eq!(ended.code, Some(7), "{bus}: {ended:?}");
        assert!(ended.out.ends_with('B'), "{bus}: {ended:?}");
    }
}

/// A non-hybrid ISO 9660 image, which boots through its El Torito 1.0 record.
#[test]
#[ignore = "system test"]
fn bios_boots_cdrom() {
    require!(program "apt-get");
    const BLOCK: usize = 2048;
    let mut disc = vec![0; 32 * BLOCK];
    let mut put = |at: usize, bytes: &[u8]| disc[at..at + bytes.len()].copy_from_slice(bytes);
    put(16 * BLOCK, b"\x01CD001\x01");
    put(17 * BLOCK, b"\x00CD001\x01EL TORITO SPECIFICATION");
    put(17 * BLOCK + 0x47, &[20]);
    // The boot catalog: the validation entry, then a program of four sectors in block 21.
    put(20 * BLOCK, &[1]);
    put(20 * BLOCK + 0x1c, &[0xaa, 0x55, 0x55, 0xaa]);
    put(20 * BLOCK + 0x20, &[0x88, 0, 0, 0, 0, 0, 4, 0, 21]);
    put(21 * BLOCK, &PRINTS_B);
    let given = TempFile::new("disc.iso", &disc);
    let ended = qemu(
        &given,
        &["-nographic", "-cdrom", given.path(), EXIT[0], EXIT[1]],
    );
    assert_eq!(ended.code, Some(7), "{ended:?}");
    assert!(ended.out.ends_with('B'), "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn socket_ports_and_qmp_quit_work() {
    require!(program "apt-get");
    let kernel = debian::obtain(Flavour::Cloud, None).unwrap().kernel;
    let dir = tempfile::tempdir().unwrap();
    let initrd = dir.path().join("initrd");
    let initrd = initrd.to_str().unwrap();
    // The guest keeps the port open as descriptor 3, because Linux discards a port's input when the
    // port is closed.
    let commands = "exec 3<> /dev/$(ls /sys/class/virtio-ports)
        cat /sys/class/virtio-ports/*/name >&3
        read line <&3
        echo \"heard $line\" >&3
        cat /sys/block/sda/device/model >&3
        head -n 1 /dev/sr0 >&3
        cd /sys/class/scsi_disk/*
        echo write through > cache_type
        cat cache_type >&3
        dd if=/dev/sda of=/dev/sda bs=512 skip=1 seek=2 count=1 conv=fsync 2> /dev/null
        head -n 1 < /dev/ttyS1 > /dev/ttyS1
        sleep 1000";
    let made = run(&[
        "--console=virtio",
        "--load=virtio_scsi",
        "--load=sd_mod",
        "--load=sr_mod",
        "--balloon",
        "--run",
        commands,
        "--write-initrd",
        initrd,
    ]);
    assert_eq!(made.code, Some(0), "{made:?}");
    let line = "-nodefaults -display none -m 256 -append quiet -initrd initrd -qmp unix:qmp,server=on,wait=off \
                -chardev socket,path=line,id=a,server=on,wait=off -device virtio-serial -device virtserialport,name=org.test,chardev=a \
                -device virtio-scsi-pci -drive file=disk,format=raw,if=none,id=d -device scsi-hd,drive=d -cdrom disc -serial null -serial unix:second,server=on,wait=off \
                -device virtio-balloon-pci";
    let disk = dir.path().join("disk");
    fs::write(&disk, [[0; 512], [7; 512], [0; 512]].concat()).unwrap();
    let disc = [&b"read from a disc\n"[..], &[0; 2031]].concat();
    fs::write(dir.path().join("disc"), disc).unwrap();
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let kernel = ["-kernel", kernel.to_str().unwrap()];
    let mut machine = command_under_qemu_name(dir.path(), &[&arguments[..], &kernel].concat());
    let mut machine = machine.spawn().unwrap();
    let mut port = connect(&dir.path().join("line"), &mut machine);
    let mut said = String::new();
    port.read_line(&mut said).unwrap();
    port.get_mut().write_all(b"this host\n").unwrap();
    for _ in 0..4 {
        port.read_line(&mut said).unwrap();
    }
    let said: Vec<_> = said.lines().map(str::trim).collect();
    let expected = [
        "org.test",
        "heard this host",
        "QEMU HARDDISK",
        "read from a disc",
        "write through",
    ];
    assert_eq!(said, expected);
    let mut line = connect(&dir.path().join("second"), &mut machine);
    line.get_mut().write_all(b"by COM2\n").unwrap();
    let mut said = String::new();
    while !said.contains("by COM2") {
        line.read_line(&mut said).unwrap();
    }
    let mut ask = |asked: &str| send_qmp_command(&dir.path().join("qmp"), &mut machine, asked);
    // The guest releases 56 of its 256 MiB, and reports its free memory.
    ask(r#"{"execute": "balloon", "arguments": {"value": 209715200}}"#);
    ask(
        r#"{"execute": "qom-set", "arguments": {"path": "b", "property": "guest-stats-polling-interval", "value": 1}}"#,
    );
    while !ask(r#"{"execute": "query-balloon"}"#).contains("\"actual\":209715200") {}
    let statistics =
        r#"{"execute": "qom-get", "arguments": {"path": "b", "property": "guest-stats"}}"#;
    while ask(statistics).contains("\"last-update\":0") {}
    let said = ask(statistics);
    assert!(
        !said.contains("\"stat-free-memory\":18446744073709551615"),
        "{said}"
    );
    ask(r#"{"execute": "quit"}"#);
    assert_eq!(machine.wait().unwrap().code(), Some(0));
    assert_eq!(fs::read(disk).unwrap()[1024..], [7; 512]);
    assert!(
        !dir.path().join("line").exists(),
        "it goes with the program"
    );
}

/// Linux's PS/2 driver reads the keys, and its console receives the text.
#[test]
#[ignore = "system test"]
fn send_key_reaches_guest() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let monitor = dir.path().join("monitor");
    let mut machine = boot(&[
        "--qmp",
        monitor.to_str().unwrap(),
        "--run",
        "echo ready; read -r line < /dev/tty1; echo \"typed $line\"",
    ]);
    machine.stdout(Stdio::piped()).stderr(Stdio::null());
    let mut machine = machine.spawn().unwrap();
    let mut out = BufReader::new(machine.stdout.take().unwrap()).lines();
    assert_eq!(out.next().unwrap().unwrap(), "ready");
    for keys in [&["shift", "h"][..], &["i"], &["kp_add"], &["ret"]] {
        let keys = keys
            .iter()
            .map(|key| format!(r#"{{"type": "qcode", "data": "{key}"}}"#));
        let keys = keys.collect::<Vec<_>>().join(", ");
        let press = format!(r#"{{"execute": "send-key", "arguments": {{"keys": [{keys}]}}}}"#);
        send_qmp_command(&monitor, &mut machine, &press);
    }
    assert_eq!(out.next().unwrap().unwrap(), "typed Hi+");
    assert!(machine.wait().unwrap().success());
}

/// Builds an initramfs that runs `commands`. Its network interface has no address yet.
fn build_initramfs(commands: &str) -> TempFile {
    let given = TempFile::new("initrd", b"");
    let tap = ["--net", "virtio", "--net-tap", "unused", "--run", commands];
    let written = run(&[&tap[..], &["--write-initrd", given.path()]].concat());
    assert_eq!(written.code, Some(0), "{written:?}");
    given
}

/// Boots Debian's kernel with the initramfs `given` and the extra QEMU `options`.
fn linux(given: &TempFile, options: &str) -> RunOutput {
    let kernel = debian::obtain(Flavour::Cloud, None).unwrap().kernel;
    let usual = "-nodefaults -m 256M -no-reboot -serial stdio -initrd initrd";
    let mut line: Vec<_> = usual.split(' ').chain(options.split(' ')).collect();
    line.extend(["-kernel", kernel.to_str().unwrap()]);
    line.extend(["-append", "console=ttyS0 quiet cryptomgr.notests panic=-1"]);
    qemu(given, &line)
}

#[test]
#[ignore = "system test"]
fn guestfwd_works_on_restricted_network() {
    require!(program "apt-get");
    let given =
        build_initramfs("ip address add 10.0.2.15/24 dev eth0; echo 12345 | nc 10.0.2.100 445");
    let line = "-nic user,model=virtio,restrict=on,guestfwd=tcp:10.0.2.100:445-cmd:md5sum";
    let ended = linux(&given, line);
    assert!(
        ended.out.contains("d577273ff885c3f84dadb8578bb41399"),
        "{ended:?}"
    );
}

/// Uses the command line that sandboxing tools use: a microvm under a seccomp filter, with a socket
/// as its network backend.
#[test]
#[ignore = "system test"]
fn stream_netdev_works_in_sandbox() {
    require!(program "apt-get");
    let given = build_initramfs("ip address add 10.9.0.2/24 dev eth0; arping -f -w 60 10.9.0.1");
    let listener = UnixListener::bind(given.dir().join("cable")).unwrap();
    let peer = std::thread::spawn(move || {
        let (mut guest, _) = listener.accept().unwrap();
        let mut length = [0; 4];
        while guest.read_exact(&mut length).is_ok() {
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            guest.read_exact(&mut frame).unwrap();
            if frame[12..14] == [8, 6] {
                let (own, asker) = ([2, 0, 0, 0, 0, 9], &frame[22..32]);
                let arp = [&frame[12..21], &[2], &own, &frame[38..42], asker].concat();
                let reply = [&42_u32.to_be_bytes(), &asker[..6], &own, &arp].concat();
                guest.write_all(&reply).unwrap();
            }
        }
    });
    let line = "-M microvm -sandbox on,spawn=deny,elevateprivileges=deny,resourcecontrol=deny \
        -netdev stream,id=n,addr.type=unix,addr.path=cable -device virtio-net-device,netdev=n";
    let ended = linux(&given, line);
    assert!(
        ended.out.contains("from 10.9.0.1 [02:00:00:00:00:09]"),
        "{ended:?}"
    );
    peer.join().unwrap();
}
