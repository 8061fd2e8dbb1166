//! The VMM's interface to a stub process.

mod orders;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use crate::stubs::StubError;
use crate::stubs::commands::{
    Command, cpuid_trap_syscall, is_outside_reserved_area, rdtsc_trap_syscall,
};
use crate::stubs::context::{Context, Exit, Selectors};
use crate::stubs::control::{Control, StopReport};
use crate::stubs::frame::{Frame, has_avx512_state, selectors};
use crate::stubs::image::image;
use crate::stubs::layout::{IMAGE_END, NO_STATUS, OBEYED, REFUSED, WINDOW};
use crate::stubs::process::Process;
use crate::stubs::stops::Stops;
use crate::stubs::watchdog::Watchdog;

/// A process that contains only the mappings requested here, and runs guest code.
///
/// The stub process ends when this value is dropped, or when the thread that created it ends.
///
/// The process starts with 60 assembly instructions (`stub.s`). They map two areas of shared
/// memory, unmap and close everything else, and install signal handlers and a filter. Then each
/// system call or fault of guest code is a signal, whose frame is in shared memory (`frame.rs`).
/// The stub reports it by one system call; the VMM changes the frame and answers, and
/// `rt_sigreturn` loads the registers.
#[derive(Debug)]
pub struct Stub {
    pub(crate) process: Process,
    control: Control,
    stops: Stops,
    pub(crate) watchdog: Option<Watchdog>,
    frame: Frame,
    selectors: Selectors,
    has_lost_registers: bool,
    has_used_avx512: bool,
    files: usize,
    /// How long to wait for the stub to stop after its time limit, on a busy host.
    pub(crate) grace: Duration,
    orders: Vec<Command>,
    /// A pending change of whether CPUID traps, applied at the next entry.
    cpuid_order: Option<bool>,
    /// A pending change of whether RDTSC traps, applied at the next entry.
    rdtsc_order: Option<bool>,
}

/// Maximum number of memory files for one stub.
pub const FILES_MAX: usize = 8;
/// The default of `vm.mmap_min_addr`.
const LOWEST: u64 = 64 << 10;
/// Exit status of a process that executed an instruction that the host CPU lacks.
const ILLEGAL: i32 = 128 + libc::SIGILL;
/// The exit status of a process that a seccomp filter has killed. It does not reveal which system
/// call was denied.
const KILLED_BY_FILTER: i32 = 128 + libc::SIGSYS;
const FILTERED: &str = "prepare itself: a seccomp filter killed it, and must allow the system \
    calls prctl, arch_prctl, close_range, mseal, sigaltstack, seccomp and sendmsg";
/// The default of [`Stub::grace`].
const GRACE: Duration = Duration::from_secs(10);

impl Stub {
    /// Starts a process that can map only these memory files, such as memfds.
    ///
    /// # Errors
    ///
    /// [`StubError::Unsupported`] with the rejected operation, if the host does not support stubs.
    ///
    /// # Panics
    ///
    /// If there are more than [`FILES_MAX`] files.
    pub fn new(memory: &[BorrowedFd<'_>]) -> Result<Self, StubError> {
        assert!(memory.len() <= FILES_MAX, "a stub has {FILES_MAX} files");
        let image = image(std::process::id(), memory.len());
        let program = executable_file()?;
        let mut rest = &image.bytes[..];
        while !rest.is_empty() {
            let written = rustix::io::write(&program, rest).map_err(io::Error::from)?;
            rest = &rest[written..];
        }
        let (control, shared) = Control::new()?;
        let kind = (AddressFamily::UNIX, SocketType::STREAM);
        let pair = socketpair(kind.0, kind.1, SocketFlags::CLOEXEC, None);
        let step = "reach its monitor (system call socketpair)";
        let (ours, its) = pair.map_err(|error| StubError::for_failed_step(step, error.into()))?;
        let mut files = vec![its.as_fd(), shared.as_fd()];
        files.extend_from_slice(memory);
        let process = Process::start(program.as_fd(), &files);
        let step = "start from memory (system calls clone and execve of /proc/self/fd)";
        let mut process = process.map_err(|error| StubError::for_failed_step(step, error))?;
        let end = Instant::now() + GRACE;
        let mut stops = None;
        loop {
            match &mut stops {
                None => stops = Stops::receive(&ours, STEP)?,
                Some(stops) => {
                    if stops.wait(STEP)? {
                        break;
                    }
                }
            }
            let step = match process.exit_code_if_ended() {
                Some(ILLEGAL) => {
                    Some(&"set the bases of FS and GS by itself (FSGSBASE, Linux 5.9)")
                }
                Some(KILLED_BY_FILTER) => Some(&FILTERED),
                Some(code) => usize::try_from(code - 1)
                    .ok()
                    .and_then(|at| image.steps.get(at)),
                None if Instant::now() < end => continue,
                None => None,
            };
            let step = step.copied().unwrap_or("run a program from memory");
            return Err(StubError::Unsupported { step });
        }
        let frame = control.first_frame(control.stop_report().frame);
        let step = "tell where it keeps registers";
        let (Some(stops), Some(frame)) = (stops, frame) else {
            return Err(StubError::Unsupported { step });
        };
        Ok(Self {
            watchdog: Watchdog::start(process.remote()),
            process,
            stops,
            frame,
            selectors: Selectors::default(),
            has_lost_registers: false,
            has_used_avx512: false,
            control,
            files: memory.len(),
            grace: GRACE,
            orders: Vec::new(),
            cpuid_order: None,
            rdtsc_order: None,
        })
    }

    /// Returns whether `length` bytes can be mapped at the address `at`. Guest code cannot use the
    /// first 64 KiB, which the host reserves, or any address within 4 GiB of the stub's own pages.
    #[must_use]
    pub fn has_room(at: u64, length: u64) -> bool {
        at >= LOWEST && is_outside_reserved_area(at, length)
    }

    /// CPU time used by the stub process: for guest code, and a little for each stop and command.
    ///
    /// # Errors
    ///
    /// The host's error, for instance if the process has ended.
    pub fn processor_time(&self) -> io::Result<Duration> {
        self.process.cpu_time()
    }

    /// Carries out all pending [mappings](Self::map) and [unmappings](Self::unmap) now, without
    /// running guest code; returns whether there were any.
    ///
    /// # Errors
    ///
    /// Like [`enter`](Self::enter).
    pub fn settle(&mut self) -> Result<bool, StubError> {
        let has_orders = !self.orders.is_empty();
        if has_orders {
            self.run_commands()?;
        }
        Ok(has_orders)
    }

    /// Carries out the commands without running guest code.
    fn run_commands(&mut self) -> Result<(), StubError> {
        self.control.skip_guest_entry();
        match self.run_until_stop(Self::expect_stop)?.signal {
            OBEYED => Ok(()),
            REFUSED => Err(self.kill_with_error(StubError::Refused)),
            // Any other status means that a signal was raised because guest code had entered the
            // stub's own code.
            _ => Err(self.kill_with_error(StubError::Trespass)),
        }
    }

    /// Runs guest code until it makes a system call or causes an exception, or until `limit` has
    /// passed.
    ///
    /// # Errors
    ///
    /// After an error, the process and its mappings are gone, and the stub cannot be entered again.
    /// With [`StubError::Refused`], no guest code has run and `context` is unchanged. With
    /// [`StubError::Trespass`], `context` shows where the guest code was. For other errors, see
    /// [`has_lost_registers`](Self::has_lost_registers).
    pub fn enter(&mut self, context: &mut Context, limit: Duration) -> Result<Exit, StubError> {
        self.enter_unless(context, limit, None)
    }

    /// Like `enter`, but stops guest code early with [`Exit::Time`] once `bell` is readable. `bell`
    /// is an eventfd through which other threads interrupt the program. Using an
    /// [`interrupter`](Self::interrupter) instead makes each stop cheaper.
    ///
    /// # Errors
    ///
    /// Like [`enter`](Self::enter).
    pub fn enter_unless(
        &mut self,
        context: &mut Context,
        limit: Duration,
        bell: Option<BorrowedFd<'_>>,
    ) -> Result<Exit, StubError> {
        self.frame.write_context(context);
        self.control.enter(&self.frame, context);
        let mut deadline = None;
        let told = self.run_until_stop(|stub| {
            stub.has_lost_registers = true;
            // Start the time limit only once the stub has been resumed, because it may have been
            // suspended until now.
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + limit);
            if !stub.wait(deadline, bell)? {
                stub.process.send_alarm();
                stub.expect_stop()?;
            }
            Ok(())
        })?;
        if told.signal == REFUSED {
            self.has_lost_registers = false;
            return Err(self.kill_with_error(StubError::Refused));
        }
        if told.frame != self.frame.at {
            return Err(self.kill_with_error(StubError::Ended));
        }
        let (frame, vectors) = self.control.read_signal_frame(&self.frame);
        let exit = self.frame.read_context(&frame, &vectors, &told, context);
        self.has_lost_registers = false;
        self.has_used_avx512 = has_avx512_state(&vectors);
        self.selectors = selectors(&frame, &told);
        if (WINDOW..WINDOW + IMAGE_END).contains(&context.rip) {
            return Err(self.kill_with_error(StubError::Trespass));
        }
        Ok(exit)
    }

    /// Waits for the stub to stop. Returns `false` if it is still running and must be interrupted.
    fn wait(&mut self, deadline: Instant, bell: Option<BorrowedFd<'_>>) -> io::Result<bool> {
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let Some(watchdog) = self.watchdog.as_ref().filter(|_| bell.is_none()) else {
            return self.stops.wait_unless(remaining(), bell);
        };
        watchdog.arm(deadline, self.grace);
        let has_stopped = self.stops.wait_without_timeout();
        watchdog.disarm();
        Ok(has_stopped? || self.stops.wait(remaining())?)
    }

    /// Returns a function that any thread can call to stop guest code with [`Exit::Time`]. The stop
    /// happens immediately if guest code is running, and otherwise at the next entry. The function
    /// never blocks, and does nothing after the process has ended.
    pub fn interrupter(&self) -> impl Fn() + Send + Sync + use<> {
        self.process.remote_alarm()
    }

    /// The segment selectors of guest code when it last stopped. If they differ from the defaults
    /// that [`enter`](Self::enter) loads, the caller must run the code outside the stub, because
    /// the next entry would overwrite them and CS may select 32-bit code.
    #[must_use]
    pub fn selectors(&self) -> Selectors {
        self.selectors
    }

    /// Whether the process ended while guest code ran. The program cannot continue then: its memory
    /// may be newer than its last [`Context`].
    #[must_use]
    pub fn has_lost_registers(&self) -> bool {
        self.has_lost_registers
    }

    /// Whether guest code had AVX-512 registers in use when it last stopped. The next entry clears
    /// them.
    #[must_use]
    pub fn has_used_avx512(&self) -> bool {
        self.has_used_avx512
    }

    /// Resumes the stub with the pending commands, and calls `wait` to wait for its next stop.
    fn run_until_stop(
        &mut self,
        mut wait: impl FnMut(&mut Self) -> Result<(), StubError>,
    ) -> Result<StopReport, StubError> {
        if self.process.has_ended() {
            return Err(StubError::Ended);
        }
        let mappings = self.orders.drain(..).map(|order| order.to_syscall());
        let cpuid = self.cpuid_order.take().map(cpuid_trap_syscall);
        let rdtsc = self.rdtsc_order.take().map(rdtsc_trap_syscall);
        self.control
            .write_commands(mappings.chain(cpuid).chain(rdtsc));
        self.control.clear_status();
        for _ in 0..RESUME_ATTEMPTS {
            // SIGSTOP and the cgroup freezer interrupt the system call in which the stub waits. The
            // stub then repeats the call, so wait for that and try again.
            while !self.stops.resume()? {
                self.expect_stop()?;
            }
            wait(self)?;
            // Linux can accept the response to an interrupted call and then discard it (see
            // `seccomp_do_user_notification`). The restarted call looks like the next stop, except
            // that the stub has written no status. Resume the stub again in that case.
            let told = self.control.stop_report();
            if told.signal != NO_STATUS {
                return Ok(told);
            }
        }
        Err(self.kill_with_error(StubError::Ended))
    }

    /// Waits for a stub that is about to stop without running any more guest code.
    fn expect_stop(&mut self) -> Result<(), StubError> {
        // Count the grace period down in steps instead of using a deadline, so that it does not
        // expire while the VMM itself is frozen.
        let mut grace = self.grace;
        let computed = self.process.user_time();
        while !self.stops.wait(SHORT_STEP)? {
            grace = grace.saturating_sub(SHORT_STEP);
            let blocks_signal =
                self.process.user_time().saturating_sub(computed) > BLOCKED_SIGNAL_CPU_TIME;
            if blocks_signal || self.process.exit_code_if_ended().is_some() || grace.is_zero() {
                return Err(self.kill_with_error(StubError::Ended));
            }
        }
        Ok(())
    }

    fn kill_with_error(&mut self, error: StubError) -> StubError {
        self.process.end();
        error
    }
}

/// Creates an empty, executable memfd. This works even if `vm.memfd_noexec` is 1.
fn executable_file() -> Result<OwnedFd, StubError> {
    let create = |flags| memfd_create("user-stub", MemfdFlags::CLOEXEC | flags);
    let file = match create(MemfdFlags::EXEC) {
        // Kernels before Linux 6.3 reject `MFD_EXEC`, so retry without it.
        Err(Errno::INVAL) => create(MemfdFlags::empty()),
        file => file,
    };
    file.map_err(|error| {
        let step = match error {
            Errno::ACCESS => {
                "start from memory (system call memfd_create: set vm.memfd_noexec to 0 or 1)"
            }
            _ => "have a file in memory (system call memfd_create)",
        };
        StubError::for_failed_step(step, error.into())
    })
}

/// The maximum number of times to resume a stub that stops without a status. Guest code could
/// otherwise fake such stops forever.
const RESUME_ATTEMPTS: usize = 64;
/// Interval for checking a starting process.
const STEP: Duration = Duration::from_millis(20);
/// The polling interval while waiting for a stub that is expected to stop.
const SHORT_STEP: Duration = Duration::from_millis(2);
/// If a program uses more CPU time than this after being signalled, it must have blocked the
/// signal. The value allows for hosts that account CPU time in ticks of up to 10 ms.
pub(crate) const BLOCKED_SIGNAL_CPU_TIME: Duration = Duration::from_millis(10);
