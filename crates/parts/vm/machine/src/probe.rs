//! Detects whether the host's KVM uses hardware virtualization or emulates ring 0.
//!
//! Hardware runs a ring-0 loop at thousands of MIPS; a KVM without VT-x or SVM reaches one or two.

use std::fmt;
use std::fs;
use std::io;
use std::time::Duration;

use pc_board::{Board, BoardConfig, Chipset};
use rustix::time::{ClockId, clock_gettime};
use vm_memory::{Bytes, GuestAddress};

use crate::kvm::{Controllers, KvmEngine};
use crate::stop::Stop;
use guest_boot::StartState;
use guest_boot::kernel::{allocate_ram, write_boot_tables};

/// The result of a short benchmark that measures how fast KVM runs kernel code.
#[derive(Clone, Debug, PartialEq)]
pub enum Probe {
    /// The benchmark could not be run on KVM.
    Absent {
        /// The error message.
        reason: String,
    },
    /// A loop in ring 0 ran at this rate.
    Measured {
        /// Million instructions a second.
        mips: f64,
    },
}

impl Probe {
    /// Below this rate, KVM is assumed to emulate. The two cases differ by three orders of
    /// magnitude.
    pub const HARDWARE_MIPS: f64 = 50.0;

    /// Times 20,000 ring-0 instructions. This takes about 15 ms if KVM emulates them, plus as much
    /// to create the VM.
    #[must_use]
    pub fn run() -> Self {
        match measure_mips() {
            Ok(mips) => Self::Measured { mips },
            Err(reason) => Self::Absent { reason },
        }
    }

    /// Whether KVM runs kernel code at hardware speed.
    #[must_use]
    pub fn is_hardware(&self) -> bool {
        matches!(self, Self::Measured { mips } if *mips >= Self::HARDWARE_MIPS)
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent { reason } => write!(f, "KVM cannot be used here: {reason}"),
            Self::Measured { mips } if self.is_hardware() => {
                write!(f, "KVM runs kernel code at {mips:.0} MIPS here")
            }
            Self::Measured { mips } => write!(
                f,
                "KVM runs kernel code at {mips:.1} MIPS here: no hardware virtualization behind it"
            ),
        }
    }
}

/// Returns an explanation if the host's CPU flags show that KVM must emulate kernel code. Takes
/// under 1 ms, against up to 100 ms for [`Probe::run`]. Returns `None` if a probe is needed or KVM
/// cannot be opened.
pub(crate) fn detect_emulation_from_cpu_flags() -> Option<&'static str> {
    if cfg!(not(feature = "kvm")) {
        return None;
    }
    let processors = fs::read_to_string("/proc/cpuinfo").ok()?;
    let device = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/kvm");
    (device.is_ok() && lacks_virtualization(&processors))
        .then_some("KVM emulates kernel code here: the processor offers neither VMX nor SVM")
}

/// Whether `/proc/cpuinfo` has a flags line with neither `vmx` nor `svm`.
fn lacks_virtualization(processors: &str) -> bool {
    let mut lines = processors.lines().filter_map(|line| line.split_once(':'));
    let flags = lines.find(|(name, _)| name.trim_end() == "flags");
    flags.is_some_and(|(_, flags)| {
        let mut flags = flags.split_ascii_whitespace();
        flags.all(|flag| !matches!(flag, "vmx" | "svm"))
    })
}

/// Times the probe loop up to three times, and returns the best rate in MIPS. The loop is repeated
/// only if the rate is so close to the threshold that warm-up effects could explain it.
fn measure_mips() -> Result<f64, String> {
    let mut best = 0.0f64;
    for _ in 0..3 {
        let seconds = time_probe_loop()
            .map_err(|error| format_error_chain(error.as_ref()))?
            .as_secs_f64();
        best = best.max(f64::from(LOOPS * INSTRUCTIONS_PER_LOOP) / seconds / 1e6);
        if !(Probe::HARDWARE_MIPS / 10.0..Probe::HARDWARE_MIPS).contains(&best) {
            break;
        }
    }
    Ok(best)
}

/// Returns this thread's CPU time, including time in guest mode. Unlike wall-clock time, it
/// excludes other load on the host.
pub(crate) fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

fn time_probe_loop() -> Result<Duration, Box<dyn std::error::Error>> {
    let ram = allocate_ram(SIZE)?;
    write_boot_tables(&ram)?;
    ram.write_slice(&probe_loop_code(), GuestAddress(CODE))?;
    let start = StartState::linux_64(CODE);
    let mut engine = KvmEngine::new(&ram, &start, Chipset::Legacy, Controllers::Board)?;
    let mut board = Board::new(BoardConfig {
        chipset: Chipset::Legacy,
        ..BoardConfig::new(SIZE, Box::new(io::sink()))
    });
    let began = thread_cpu_time();
    match engine.run(&mut board, Duration::from_secs(1))? {
        Stop::Halted => Ok(thread_cpu_time().saturating_sub(began)),
        stop => Err(format!("the probe's guest ended with {stop:?}").into()),
    }
}

/// `mov ecx, LOOPS; again: nop; nop; dec ecx; jnz again; hlt`
fn probe_loop_code() -> Vec<u8> {
    let mut code = vec![0xb9];
    code.extend(LOOPS.to_le_bytes());
    code.extend([0x90, 0x90, 0xff, 0xc9, 0x75, 0xfa, 0xf4]);
    code
}

/// Formats an error and its chain of causes on one line.
fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}

const SIZE: u64 = 1 << 20;
const CODE: u64 = 0x1_0000;
const LOOPS: u32 = 5_000;
const INSTRUCTIONS_PER_LOOP: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpuinfo_flags_show_missing_virtualization() {
        let list =
            |flags| format!("processor\t: 0\nvmx flags\t: ept\nflags\t\t: {flags}\nbugs\t: svm\n");
        assert!(lacks_virtualization(&list("fpu svm_lock lm")));
        for flags in ["fpu svm lm", "vmx"] {
            assert!(!lacks_virtualization(&list(flags)), "{flags}");
        }
        // If the flags are missing, as in some sandboxes, KVM must be probed.
        assert!(!lacks_virtualization("processor\t: 0\n"));
    }

    #[test]
    fn kvm_probe_reports_rate_or_error() {
        let probe = Probe::run();
        eprintln!("{probe}");
        match probe {
            Probe::Absent { reason } => test_support::skip("kvm", reason),
            Probe::Measured { mips } => assert!(mips > 0.01, "{mips}"),
        }
    }
}
