//! Measures a KVM guest on a host without virtualization hardware. The emulator runs a Debian with
//! `kvm-amd` (L1), in which this program runs again as the VMM of a nested guest (L2).

use std::fs;
use std::io::{Write, stdin, stdout};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::engines::MachineEngine;
use machine::kernel::KernelImage;
use machine::{Machine, MachineBuilder};

/// Printed by the nested guest before its measured commands.
pub const BEGIN: &str = "measured: begin";
/// Printed by the nested guest after its measured commands.
pub const END: &str = "measured: end";
/// The kernel command line of both guests.
pub const COMMAND_LINE: &str = "console=ttyS0 quiet panic=-1 cryptomgr.notests";

const PROMPT: &str = "/# ";
/// Printed by the VMM in L1 before it waits for a line of input.
const WAITS: &str = "the monitor waits";
const ENDED: &str = "\nended with ";
const LIMIT: Duration = Duration::from_secs(900);

/// A script that runs `commands` between [`BEGIN`] and [`END`]. It waits for input after each
/// marker, because KVM keeps running the guest until the VMM polls the console.
pub fn marked(commands: &str) -> String {
    // In two parts, so that the echo of the command is not mistaken for its output.
    format!("echo measured: 'begin'\nread -r _\n{commands}\necho measured: 'end'\nread -r _\n")
}

/// The L1 guest: a Debian that runs KVM.
#[derive(Debug)]
pub struct Outer(pub Machine);

impl Outer {
    /// Boots L1 with a copy of this program, and with the kernel and initramfs of L2.
    pub fn boot(kernel: &KernelImage, initrd: &[u8]) -> Result<Self> {
        let files = debian::obtain(Flavour::Cloud, None)?;
        let busybox = fs::read(&files.busybox).context("busybox")?;
        let mut programs = this_program().context("cannot copy this program for the guest")?;
        programs.push(("inner/kernel".to_owned(), kernel.bytes.clone()));
        programs.push(("inner/initrd".to_owned(), initrd.to_vec()));
        let initrd = RamDisk::new(&busybox, Addressing::Manual)
            .with_disk(&files.modules(&["kvm-amd"])?)
            .with_programs(&programs)
            .build()?;
        let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel)?)
            .svm()
            .command_line(COMMAND_LINE)
            .initrd(initrd)
            .memory(1 << 30)
            .time_limit(LIMIT)
            .build()?;
        machine.run_until(PROMPT)?;
        Ok(Self(machine))
    }

    /// Runs this program in L1 with `arguments`, which must make it call [`measure`]. Returns the
    /// values of `count` before and after the measured commands, and the remaining output.
    pub fn run<T>(
        &mut self,
        arguments: &str,
        count: impl Fn(&Machine) -> T,
    ) -> Result<([T; 2], String)> {
        let machine = &mut self.0;
        machine.type_text(&format!(
            "/inner/ld-linux* --library-path /inner /inner/program {arguments}; s=$?; \
             [ $s = 0 ] || poweroff -f; echo; echo ended with $s\n"
        ));
        let mut at_mark = || -> Result<T> {
            machine.run_until(WAITS)?;
            let counted = count(machine);
            machine.type_text("\n");
            Ok(counted)
        };
        let counts = [at_mark()?, at_mark()?];
        let printed = machine.read_until(ENDED)?;
        machine.run_until(PROMPT)?;
        Ok((counts, printed))
    }
}

/// The files of this process: its program, its loader and its libraries.
fn this_program() -> Result<Vec<(String, Vec<u8>)>> {
    let mut files = vec![("inner/program".to_owned(), fs::read("/proc/self/exe")?)];
    let maps = fs::read_to_string("/proc/self/maps")?;
    let paths = maps
        .lines()
        .filter_map(|line| Some(&line[line.find('/')?..]));
    for path in paths {
        let name = path.rsplit('/').next().unwrap_or(path);
        let inner = format!("inner/{name}");
        if name.contains(".so") && files.iter().all(|(other, _)| *other != inner) {
            files.push((inner, fs::read(path).with_context(|| path.to_owned())?));
        }
    }
    let has_loader = files
        .iter()
        .any(|(name, _)| name.starts_with("inner/ld-linux"));
    ensure!(
        has_loader,
        "it must be linked dynamically with glibc 2.34 or later"
    );
    Ok(files)
}

/// Called in L1: returns the builder of L2, with no engine selected.
pub fn inner() -> Result<MachineBuilder> {
    let read = |path: &str| fs::read(path).with_context(|| path.to_owned());
    let kernel = KernelImage {
        name: "the inner kernel".to_owned(),
        bytes: read("/inner/kernel")?,
    };
    let builder = Machine::builder(kernel).initrd(read("/inner/initrd")?);
    Ok(builder.command_line(COMMAND_LINE).time_limit(LIMIT))
}

/// Called in L1: runs L2 to the end of its measured commands. Returns the values of `count` before
/// and after them.
pub fn measure<E: MachineEngine, T>(
    machine: &mut Machine<E>,
    count: impl Fn(&Machine<E>) -> T,
) -> Result<[T; 2]> {
    let mut at = |mark| -> Result<T> {
        machine.run_until(mark)?;
        writeln!(stdout(), "{WAITS}")?;
        stdin().read_line(&mut String::new())?;
        let counted = count(machine);
        machine.type_text("\n");
        Ok(counted)
    };
    Ok([at(BEGIN)?, at(END)?])
}
