//! Compares a unikernel with Linux, and across VMMs: sizes, and times to the first line.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result};
use comfy_table::{Table, presets};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::boot::{PciRoot, acpi_tables};
use machine::iommu::Capabilities;
use machine::kernel::{self, ElfEntry, Guest, KernelImage, Loader};
use machine::{Machine, MachineBuilder};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::image::Image;

/// The start of the line that each guest prints.
const GREETING: &str = "hello from";
const QEMU: &str = "qemu-system-x86_64";
const XEN: &str = "xen-hypervisor-4.17-amd64";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The symbol name prefix of each subsystem, and the subsystem's name.
const PARTS: [(&str, &str); 6] = [
    ("unikernel::heap", "heap"),
    ("unikernel::scheduler", "scheduler"),
    ("smoltcp::", "TCP/IP"),
    ("unikernel::virtio::network", "network driver"),
    ("unikernel::virtio::block", "disk driver"),
    ("shfs::", "file system"),
];

/// Lists the subsystems that are not linked into each of three images.
///
/// # Errors
///
/// When an image cannot be built.
pub fn left_out() -> Result<String> {
    let mut text = String::new();
    for name in ["hello", "threads", "kv"] {
        let symbols = Image::build_with_lto(name)?.symbols()?;
        let has = |start: &str| symbols.iter().any(|symbol| symbol.name.contains(start));
        let absent = PARTS.iter().filter(|(start, _)| !has(start));
        let absent: Vec<_> = absent.map(|(_, part)| *part).collect();
        text += &format!("left out of {name}: {}\n", absent.join(", "));
    }
    Ok(text)
}

/// A note that explains why the times in [`table`] differ from the published ones.
pub const REMARK: &str = "Times include the start of the monitor, and of Xen itself. The published \
    ones are with KVM on hardware; here the processor is emulated.";

/// The size of a guest that prints a line, and the median time of `runs` from the start of the VMM
/// to that line. QEMU runs with TCG, so it emulates the CPU as `machine` does.
///
/// # Errors
///
/// Without Debian's kernel, and when a guest prints no line.
pub fn table(runs: u16) -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["guest", "monitor", "bytes", "first line", "published"]);
    let mut row = |guest: &str, vmm: &str, bytes: usize, time: Time, published: &str| {
        let time = match time {
            Ok(time) => format!("{:.1} ms", time.as_secs_f64() * 1e3),
            Err(missing) => format!("needs {missing}"),
        };
        table.add_row([guest, vmm, &bytes.to_string(), &time, published]);
    };
    let hello = Image::build("hello")?.kernel()?;
    let bytes = hello.bytes.len();
    let time = median(runs, || {
        time_in_machine(Machine::builder(hello.clone()).memory(8 << 20))
    })?;
    row("hello", "ours", bytes, time, "Unikraft on Solo5: 3.1 ms");
    let mut file = NamedTempFile::new()?;
    file.write_all(&hello.bytes)?;
    let time = time_in_firecracker(file.path(), runs)?;
    row("hello", "Firecracker", bytes, time, "Unikraft: 3.1 ms");
    for (name, machine, published) in [
        (
            "QEMU microvm",
            "microvm,acpi=off,rtc=on",
            "Unikraft: 9.1 ms",
        ),
        ("QEMU", "pc", "Unikraft: 38.4 ms"),
    ] {
        let mut qemu = Command::new(QEMU);
        qemu.args(["-M", machine, "-kernel"]).arg(file.path());
        qemu.args(
            "-accel tcg -cpu max -m 8 -nodefaults -no-reboot -display none -serial stdio"
                .split(' '),
        );
        let time = median(runs, || time_in_vmm(&mut qemu)).context(name)?;
        row("hello", name, bytes, time, published);
    }
    row("hello", "Xen, on ours", bytes, time_in_xen(&hello)?, "");
    let files = debian::obtain(Flavour::Cloud, None)?;
    let kernel = linux_guests::kernel::read(&files.kernel)?;
    let initrd = RamDisk::new(&fs::read(&files.busybox)?, Addressing::Manual)
        .with_commands(Some("echo hello 'from' Linux"))
        .build()?;
    let bytes = usize::try_from(fs::metadata(&files.kernel)?.len())? + initrd.len();
    let linux = Machine::builder(kernel).initrd(initrd);
    let time =
        time_in_machine(linux.command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests"))?;
    let published = "Alpine Linux on Firecracker: 330 ms";
    row("Debian, busybox", "ours", bytes, time, published);
    Ok(table)
}

/// The figures for other systems' `hello`, as Kuenzer et al. measured them (Unikraft, `EuroSys`
/// 2021).
#[must_use]
pub fn published() -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "published by Unikraft",
        "bytes of hello",
        "boot, without the monitor",
    ]);
    table.add_rows([
        ["Unikraft", "212992", "at most 1 ms"],
        ["Mirage", "3330048", "1 to 2 ms"],
        ["OSv", "4521984", "4 to 5 ms"],
        ["Rump", "2809856", "14 to 15 ms"],
        ["HermiTux", "1290240", "30 to 32 ms"],
        ["Lupine", "1716224", "70 ms"],
    ]);
    table
}

/// The time to the first line, or the name of a missing prerequisite.
type Time = Result<Duration, String>;

fn time_in_firecracker(kernel: &Path, runs: u16) -> Result<Time> {
    let mut file = NamedTempFile::new()?;
    let settings = json!({
        "boot-source": { "kernel_image_path": kernel.to_string_lossy(), "boot_args": "console=ttyS0" },
        "drives": [],
        "machine-config": { "vcpu_count": 1, "mem_size_mib": 8 },
    });
    serde_json::to_writer(&mut file, &settings)?;
    let mut command = Command::new("firecracker");
    // Turn off seccomp, which would block soft-kvm's system calls, and the log, which would
    // interleave with the console.
    command.args([
        "--no-api",
        "--no-seccomp",
        "--level",
        "off",
        "--config-file",
    ]);
    command.arg(file.path());
    match median(runs, || time_in_vmm(&mut command)) {
        Err(_) if fs::File::open("/dev/kvm").is_err() => Ok(Err("/dev/kvm".into())),
        time => time.context("Firecracker"),
    }
}

/// Boots `guest` as Xen's dom0, which gets the serial port if Xen has no console.
fn time_in_xen(guest: &KernelImage) -> Result<Time> {
    let Ok(package) = debian::package(XEN) else {
        return Ok(Err(XEN.into()));
    };
    let xen = KernelImage::read(&package.join("boot/xen-4.17-amd64.gz"))?.decompressed()?;
    // Xen refuses a PVH dom0 without an IOMMU.
    let iommu = Capabilities::legacy();
    let ram = kernel::allocate_ram(128 << 20)?;
    let start = Loader::new(Guest {
        kernel: &xen,
        initrd: None,
        command_line: "console=none dom0=pvh dom0_mem=16M",
        entry: ElfEntry::Auto,
        acpi: Some(&acpi_tables(1, PciRoot::Shown, Some(&iommu))),
    })
    .with_module(&guest.bytes, "hello")
    .load(&ram)?;
    time_in_machine(Machine::loaded(ram, start).svm().iommu(iommu))
}

fn median(runs: u16, mut run: impl FnMut() -> Result<Time>) -> Result<Time> {
    let mut times = (0..runs).map(|_| run()).collect::<Result<Vec<_>>>()?;
    times.sort_unstable();
    times.get(times.len() / 2).cloned().context("no runs")
}

fn time_in_machine(builder: MachineBuilder) -> Result<Time> {
    let began = Instant::now();
    builder.build()?.run_until(GREETING)?;
    Ok(Ok(began.elapsed()))
}

fn time_in_vmm(vmm: &mut Command) -> Result<Time> {
    let began = Instant::now();
    let started = vmm.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child = match started {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(Err(vmm.get_program().to_string_lossy().into_owned()));
        }
        started => started?,
    };
    let output = child.stdout.take().context("its output")?;
    let (sender, time) = mpsc::channel();
    thread::spawn(move || {
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        if lines.any(|line| line.contains(GREETING)) {
            // Ignore send errors, because the receiver is dropped after a timeout.
            let _ = sender.send(began.elapsed());
        }
    });
    let time = time.recv_timeout(TIMEOUT);
    child.kill()?;
    child.wait()?;
    Ok(Ok(time.context("the guest printed no line")?))
}
