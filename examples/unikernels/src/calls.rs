//! Compares the cost of a Linux system call with that of a unikernel's function call.

use std::fs;
use std::hint::black_box;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use comfy_table::{Table, presets};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::Machine;
use rustix::process::getppid;
use rustix::time::{ClockId, clock_gettime};

use crate::image::Image;

/// Builds a table of the cost of a system call and of a function call, on the host CPU and on the
/// `dbt` engine.
///
/// # Errors
///
/// When a guest cannot be built or run.
pub fn table() -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["call", "this processor", "dbt engine", "published"]);
    let ns = |time: f64| format!("{time:.1} ns");
    let system = nanos_per_call(NATIVE, || {
        black_box(getppid());
    });
    let function = black_box(function as fn(u64) -> u64);
    let function = nanos_per_call(NATIVE, || {
        black_box(function(7));
    });
    table.add_row([
        "system call of Linux".to_owned(),
        ns(system),
        ns(measure_system_call()?),
        "61 ns".to_owned(),
    ]);
    let name = "function call: what a unikernel has in its place".to_owned();
    table.add_row([name, ns(function), ns(function_call()?), "1 ns".to_owned()]);
    let [registers, everything] = measure_thread_switches()?;
    let name = "thread switch in a unikernel, saving only what a call preserves".to_owned();
    table.add_row([name, String::new(), ns(registers)]);
    let name = "the same, and the floating-point state".to_owned();
    table.add_row([name, String::new(), ns(everything)]);
    Ok(table)
}

/// Describes the host kernel's CPU vulnerability mitigations that slow down each system call.
/// Returns `None` if the files in `directory` list none.
#[must_use]
pub fn mitigations(directory: &Path) -> Option<String> {
    let files = fs::read_dir(directory).ok()?;
    let texts = files.filter_map(|file| fs::read_to_string(file.ok()?.path()).ok());
    let mut found: Vec<_> = texts
        .filter_map(|text| syscall_mitigation(&text).map(str::to_owned))
        .collect();
    found.sort();
    found.dedup();
    (!found.is_empty()).then(|| {
        format!(
            "this kernel mitigates faults of the processor in each system call, which takes time: {}",
            found.join("; ")
        )
    })
}

/// The sysfs directory in which Linux lists its mitigations.
pub const MITIGATIONS: &str = "/sys/devices/system/cpu/vulnerabilities";

/// Returns the mitigation in `text`, if it runs on kernel entry or exit.
fn syscall_mitigation(text: &str) -> Option<&str> {
    // Without updated microcode, the kernel reports "Vulnerable" but still uses Safe RET.
    if text.starts_with("Vulnerable: Safe RET") {
        return Some("Safe RET");
    }
    let mitigation = text.trim().strip_prefix("Mitigation: ")?;
    [
        "PTI",
        "Clear CPU buffers",
        "Safe RET",
        "untrained return thunk",
    ]
    .iter()
    .any(|name| mitigation.contains(name))
    .then_some(mitigation)
}

#[inline(never)]
fn function(number: u64) -> u64 {
    number + 1
}

fn nanos_per_call(count: u32, mut call: impl FnMut()) -> f64 {
    let began = processor_time();
    for _ in 0..count {
        call();
    }
    (processor_time() - began).as_secs_f64() * 1e9 / f64::from(count)
}

/// Nanoseconds per system call in a Debian guest: `dd` makes two per byte, and little else.
fn measure_system_call() -> Result<f64> {
    const BYTES: u32 = 200_000;
    let files = debian::obtain(Flavour::Cloud, None)?;
    let busybox = fs::read(&files.busybox)?;
    let script = format!(
        "echo begin\ndd if=/dev/zero of=/dev/null bs=1 count={BYTES} 2>/dev/null\necho end"
    );
    let initrd = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(Some(&script))
        .build()?;
    let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel)?)
        .initrd(initrd)
        .build()?;
    time_per_call(&mut machine, 2 * BYTES)
}

/// Nanoseconds per call in the image `calls`, which reads the clock.
fn function_call() -> Result<f64> {
    let image = Image::build("calls")?;
    let mut machine = Machine::builder(image.kernel()?).memory(8 << 20).build()?;
    time_per_call(&mut machine, 2_000_000)
}

/// Nanoseconds per thread switch, without and with the floating-point state.
fn measure_thread_switches() -> Result<[f64; 2]> {
    let image = Image::build("switches")?;
    let mut machine = Machine::builder(image.kernel()?).memory(8 << 20).build()?;
    // The count of 200,000 includes the context switches of both threads.
    Ok([
        time_per_call(&mut machine, 200_000)?,
        time_per_call(&mut machine, 200_000)?,
    ])
}

/// The host's CPU time between the guest's "begin" and "end", in nanoseconds per call.
fn time_per_call(machine: &mut Machine, count: u32) -> Result<f64> {
    machine.run_until("begin\r\n")?;
    let began = processor_time();
    machine.run_until("end\r\n")?;
    Ok((processor_time() - began).as_secs_f64() * 1e9 / f64::from(count))
}

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

const NATIVE: u32 = 10_000_000;
