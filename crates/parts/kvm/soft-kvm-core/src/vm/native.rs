//! Native execution of the guest's user-mode code.

use std::ops::Range;
use std::sync::{LazyLock, Once, OnceLock};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use native_programs::{HugePages, NativePrograms};
use vm_memory::GuestMemoryMmap;
use x86_dbt::internal::native::UserStops;
use x86_dbt::{Cpu, ExitReason, InterruptSource, NativeTime};

use crate::sys::clock::now;
use crate::sys::seccomp::has_seccomp;
use crate::vm::platform::VcpuPlatform;

/// Sets the milliseconds of computation after which a program runs natively, or `off`.
const THRESHOLD_VARIABLE: &str = "SOFT_KVM_NATIVE";
const DEFAULT_THRESHOLD_MS: u64 = 2;
/// The assumed speed of translated code.
const INSTRUCTIONS_PER_MS: u64 = 1_000_000;
/// The number of instructions after reset during which programs are not profiled, because the
/// firmware and kernel are booting. This does not apply with a threshold of 0.
const BOOT_INSTRUCTIONS: u64 = 100 * INSTRUCTIONS_PER_MS;
/// The longest native run, which bounds the wait of other VMM threads for the vCPU.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Returns the number of instructions after which a program runs natively, or `None` if native
/// execution is turned off.
fn threshold() -> Option<u64> {
    static THRESHOLD: LazyLock<Option<u64>> = LazyLock::new(|| {
        let choice = std::env::var(THRESHOLD_VARIABLE);
        let milliseconds = match choice.as_deref() {
            Ok("off") => return None,
            Ok(number) => number.parse().unwrap_or(DEFAULT_THRESHOLD_MS),
            Err(_) => DEFAULT_THRESHOLD_MS,
        };
        // Disable native execution under a file size limit, which would also apply to the memfd
        // that holds guest memory.
        let mut limit = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: the limit is written before the call returns.
        let failed = unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) };
        if failed != 0 || limit.rlim_cur != libc::RLIM_INFINITY {
            disable("file sizes are limited; run `ulimit -f unlimited`");
        }
        Some(milliseconds.saturating_mul(INSTRUCTIONS_PER_MS))
    });
    *THRESHOLD
}

/// Whether the guest's memory should be in a file, for programs that run natively.
pub fn needs_files() -> bool {
    threshold().is_some() && native_execution_blocker().is_none()
}

static DISABLED: OnceLock<&str> = OnceLock::new();

/// Turns native execution off in this process. `reason` is printed when a guest would first use it.
pub fn disable(reason: &'static str) {
    DISABLED.get_or_init(|| reason);
}

/// Reads and caches the host's properties. Call before the process loses access to files.
pub fn probe_host() {
    let _ = native_programs::stubs::hides_cpuid();
}

fn native_execution_blocker() -> Option<&'static str> {
    let filter = "the VMM uses a seccomp filter; set SOFT_KVM_TRANSPORT=server";
    has_seccomp()
        .then_some(filter)
        .or_else(|| DISABLED.get().copied())
}

/// The native execution state of one vCPU.
#[derive(Debug, Default)]
pub(crate) struct NativeExecution {
    running: Option<Running>,
    /// Whether the hook that allocates huge pages on first write has been set up.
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

impl NativeExecution {
    /// Terminates the stub processes. Required when the guest's memory map changes.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Like [`Cpu::resume`], but runs programs natively where profitable. `memory` returns the
    /// file-backed part of guest memory.
    pub(crate) fn run(
        &mut self,
        cpu: &mut Cpu,
        platform: &mut VcpuPlatform<'_>,
        length: u64,
        memory: impl Fn() -> Result<GuestMemoryMmap, &'static str>,
    ) -> ExitReason {
        let Some(threshold) = threshold().filter(|_| !self.is_disabled) else {
            return cpu.resume(platform, length);
        };
        if !std::mem::replace(&mut self.has_huge_pages, true)
            && let Ok(memory) = memory()
        {
            use_huge_pages(cpu, &memory);
        }
        if threshold != 0 && cpu.ticks() < BOOT_INSTRUCTIONS {
            return cpu.resume(platform, length);
        }
        match self.ensure_started(cpu, platform.id == 0, threshold, &memory) {
            Ok(programs) => programs.resume(cpu, platform, length),
            Err(reason) => {
                static REPORTED: Once = Once::new();
                REPORTED.call_once(|| log::warn!("native execution is off: {reason}"));
                self.is_disabled = true;
                cpu.native_mut().set_address_spaces(UserStops::Never);
                cpu.resume(platform, length)
            }
        }
    }

    /// Sets up native execution for this thread, unless that is done.
    fn ensure_started(
        &mut self,
        cpu: &Cpu,
        is_first: bool,
        threshold: u64,
        memory: &dyn Fn() -> Result<GuestMemoryMmap, &'static str>,
    ) -> Result<&mut NativePrograms, String> {
        if let Some(reason) = native_execution_blocker() {
            // Leak the stubs: terminating them needs system calls that a filter may forbid.
            std::mem::forget(self.running.take());
            return Err(reason.into());
        }
        let thread = thread::current().id();
        self.running.take_if(|running| running.thread != thread);
        match &mut self.running {
            Some(running) => Ok(&mut running.programs),
            none => {
                let has_v3 = cpu.vector_state().is_some();
                let programs = NativePrograms::over(&memory()?, has_v3, threshold, is_first)
                    .map_err(|error| error.to_string())?;
                Ok(&mut none.insert(Running { programs, thread }).programs)
            }
        }
    }
}

/// Makes `cpu` allocate a huge page before its first write to a page. Otherwise each small page of
/// the memfd costs a fault now and a copy later.
fn use_huge_pages(cpu: &mut Cpu, memory: &GuestMemoryMmap) {
    /// The range into which the VMM copies the kernel at the firmware's request. Those writes
    /// bypass the first-write hook.
    const LOADED: Range<u64> = 0..16 << 20;
    const CR0_PE: u64 = 1;
    let mut pages = HugePages::new(memory, Instant::now());
    let starts_firmware = cpu.state().cr0 & CR0_PE == 0;
    if starts_firmware && !has_seccomp() {
        pages.prepare(&LOADED);
    }
    cpu.mmu_mut().on_first_writes(move |gpa| {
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
