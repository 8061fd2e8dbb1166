//! Programs of the guest that run natively on the host's processor.

use std::ops::Range;
use std::sync::LazyLock;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use native_programs::{HugePages, NativePrograms};
use vm_memory::GuestMemoryMmap;
use x86_dbt::{Cpu, Exit, InterruptSource, NativeTime, UserStops};

use crate::sys::clock::now;
use crate::sys::seccomp::has_seccomp;
use crate::vm::platform::VcpuPlatform;

/// After how many milliseconds of work a program runs natively; `off` for never.
const THRESHOLD_VARIABLE: &str = "SOFT_KVM_NATIVE";
const DEFAULT_THRESHOLD_MS: u64 = 2;
/// Instructions in a millisecond.
const INSTRUCTIONS_PER_MS: u64 = 1_000_000;
/// Instructions that a guest executes before its programs are looked at, unless all are to run
/// natively: its firmware's and its kernel's.
const BOOT_INSTRUCTIONS: u64 = 100 * INSTRUCTIONS_PER_MS;
/// How long native code runs before other threads of the VMM can reach the machine.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// After how many instructions programs run natively; `None` if none may.
fn threshold() -> Option<u64> {
    static THRESHOLD: LazyLock<Option<u64>> = LazyLock::new(|| {
        let choice = std::env::var(THRESHOLD_VARIABLE);
        let milliseconds = match choice.as_deref() {
            Ok("off") => return None,
            Ok(number) => number.parse().unwrap_or(DEFAULT_THRESHOLD_MS),
            Err(_) => DEFAULT_THRESHOLD_MS,
        };
        // It would hold for the guest's memory as well.
        let mut limit = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: the limit is written before the call returns.
        let failed = unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) };
        let has_limit = failed != 0 || limit.rlim_cur != libc::RLIM_INFINITY;
        (!has_limit).then(|| milliseconds.saturating_mul(INSTRUCTIONS_PER_MS))
    });
    *THRESHOLD
}

/// Whether the guest's memory should be in a file, for programs that run natively.
pub(crate) fn needs_files() -> bool {
    threshold().is_some() && !has_seccomp()
}

/// What runs natively of one processor's programs.
#[derive(Debug, Default)]
pub(crate) struct NativeExecution {
    running: Option<Running>,
    /// The processor allocates huge pages before it writes.
    has_huge_pages: bool,
    /// The host or the guest's memory does not allow it.
    is_disabled: bool,
}

#[derive(Debug)]
struct Running {
    programs: NativePrograms,
    /// Processes of programs end with the thread that started them.
    thread: ThreadId,
}

impl Running {
    fn new(memory: &GuestMemoryMmap, has_v3: bool, threshold: u64, is_first: bool) -> Option<Self> {
        Some(Self {
            programs: NativePrograms::over(memory, has_v3, threshold, is_first).ok()?,
            thread: thread::current().id(),
        })
    }
}

impl NativeExecution {
    /// Ends native programs: the guest has other memory, or another processor, from now on.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Like [`Cpu::run`], with programs running natively where that pays. `memory` returns the part
    /// of the guest's memory that is in files.
    pub(crate) fn run(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut VcpuPlatform<'_>,
        length: u64,
        memory: impl Fn() -> Option<GuestMemoryMmap>,
    ) -> Exit {
        let Some(threshold) = threshold().filter(|_| !self.is_disabled) else {
            return cpu.run(platform, length);
        };
        if !std::mem::replace(&mut self.has_huge_pages, true)
            && let Some(memory) = memory()
        {
            use_huge_pages(cpu, &memory);
        }
        if threshold != 0 && cpu.ticks() < BOOT_INSTRUCTIONS {
            return cpu.run(platform, length);
        }
        if has_seccomp() {
            // To end the processes takes system calls, too.
            std::mem::forget(self.running.take());
            self.is_disabled = true;
            cpu.set_user_stops(UserStops::Never);
            return cpu.run(platform, length);
        }
        let current_thread = thread::current().id();
        self.running
            .take_if(|running| running.thread != current_thread);
        if self.running.is_none() {
            let has_v3 = cpu.vector_state().is_some();
            let is_first = platform.id == 0;
            self.running =
                memory().and_then(|memory| Running::new(&memory, has_v3, threshold, is_first));
        }
        let Some(running) = &mut self.running else {
            self.is_disabled = true;
            cpu.set_user_stops(UserStops::Never);
            return cpu.run(platform, length);
        };
        running.programs.run(cpu, platform, length)
    }
}

/// Has `cpu` allocate a huge page before it writes to new memory: each small page of a file costs a
/// fault, and a copy later.
fn use_huge_pages(cpu: &mut Cpu, memory: &GuestMemoryMmap) {
    /// Firmware has the VMM copy a kernel there, which the processor does not see.
    const LOADED: Range<u64> = 0..16 << 20;
    const CR0_PE: u64 = 1;
    let mut pages = HugePages::new(memory, Instant::now());
    let starts_firmware = cpu.state().cr0 & CR0_PE == 0;
    if starts_firmware && !has_seccomp() {
        pages.prepare(&LOADED);
    }
    cpu.on_first_writes(move |gpa| {
        if !has_seccomp() {
            pages.prepare(&(gpa..gpa + 1));
        }
    });
}

impl NativeTime for VcpuPlatform<'_> {
    fn time_left(&mut self) -> Option<Duration> {
        let deadline = self.irqchip().and_then(|irqchip| irqchip.deadline(self.id));
        let left = deadline.map(|due| Duration::from_nanos(due.saturating_sub(now())));
        Some(left.map_or(TIME_SLICE, |left| left.min(TIME_SLICE)))
    }

    fn pass(&mut self, _: Duration) {
        if let Some(mut irqchip) = self.irqchip() {
            irqchip.advance(self.id);
        }
    }

    fn is_interrupted(&mut self) -> bool {
        self.context.nmis > 0 || self.interrupt_pending()
    }

    fn is_over(&mut self) -> bool {
        self.context.exit_requested || self.context.has_exit()
    }
}
