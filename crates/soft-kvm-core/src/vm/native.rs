//! Native execution of the guest's user-mode code.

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

/// Sets the milliseconds of computation after which a program runs natively, or `off`.
const THRESHOLD_VARIABLE: &str = "SOFT_KVM_NATIVE";
const DEFAULT_THRESHOLD_MS: u64 = 2;
/// The assumed speed of translated code.
const INSTRUCTIONS_PER_MS: u64 = 1_000_000;
/// Programs are not profiled during the first instructions, which belong to the firmware and
/// kernel. Does not apply with a threshold of 0.
const BOOT_INSTRUCTIONS: u64 = 100 * INSTRUCTIONS_PER_MS;
/// The longest native run, which bounds the wait of other VMM threads for the vCPU.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The instruction count after which a program runs natively; `None` if that is disabled.
fn threshold() -> Option<u64> {
    static THRESHOLD: LazyLock<Option<u64>> = LazyLock::new(|| {
        let choice = std::env::var(THRESHOLD_VARIABLE);
        let milliseconds = match choice.as_deref() {
            Ok("off") => return None,
            Ok(number) => number.parse().unwrap_or(DEFAULT_THRESHOLD_MS),
            Err(_) => DEFAULT_THRESHOLD_MS,
        };
        // A file size limit would also apply to the memfd with guest memory.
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

/// The native execution state of one vCPU.
#[derive(Debug, Default)]
pub(crate) struct NativeExecution {
    running: Option<Running>,
    /// The hook that allocates huge pages on first write has been set up.
    has_huge_pages: bool,
    /// The host or the guest's memory does not support native execution.
    is_disabled: bool,
}

#[derive(Debug)]
struct Running {
    programs: NativePrograms,
    /// The thread that spawned the stub processes; they die when it exits.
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
    /// Terminates the stub processes. Required when the guest's memory map changes.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Like [`Cpu::run`], but runs programs natively where profitable. `memory` returns the
    /// file-backed part of guest memory.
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
            // Leak the stubs: terminating them needs system calls that the filter may forbid.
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

/// Makes `cpu` allocate a huge page before its first write to a page. Otherwise each small page of
/// the memfd costs a fault now and a copy later.
fn use_huge_pages(cpu: &mut Cpu, memory: &GuestMemoryMmap) {
    /// The VMM copies the kernel here at the firmware's request, bypassing the first-write hook.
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
