//! A thread for each vCPU, which handles its exits on a `vm-device` bus.

use std::ffi::{c_int, c_void};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvm_ioctls::{VcpuExit, VcpuFd};
use vm_device::bus::{MmioAddress, PioAddress};
use vm_device::device_manager::{IoManager, MmioManager, PioManager};
use vmm_sys_util::signal::{Killable, SIGRTMIN, register_signal_handler, unblock_signal};

use crate::{Error, SplitIrqchip, kvm_error_for_step, vcpu};

/// The interval between repeated kicks. A thread that is about to enter `KVM_RUN` misses a signal.
const KICK_INTERVAL: Duration = Duration::from_millis(1);

/// A VMM's own code on the vCPU threads. `index` is the vCPU's position in the list that was passed
/// to [`VcpuThreads::start_with_hooks`].
pub trait VcpuHooks: Send + Sync {
    /// Runs on each new thread before its first `KVM_RUN`, for example to install a seccomp filter
    /// or to set the thread's affinity. Resuming creates new threads.
    ///
    /// # Errors
    ///
    /// An error ends the thread with [`Error::Hook`] before the guest has run on it.
    fn before_run(&self, _index: usize, _vcpu: &mut VcpuFd) -> io::Result<()> {
        Ok(())
    }

    /// Handles an exit other than port I/O, MMIO, an end of interrupt or a signal. The vCPU then
    /// continues.
    ///
    /// # Errors
    ///
    /// An error ends the thread. The default returns [`Error::unhandled`] for every exit.
    fn handle_exit(&self, _index: usize, exit: VcpuExit<'_>) -> Result<(), Error> {
        Err(Error::unhandled(&exit))
    }
}

struct NoHooks;

impl VcpuHooks for NoHooks {}

impl Error {
    /// Returns the error for an exit that nothing handles: [`Shutdown`](Self::Shutdown) if the
    /// guest has ended the vCPU, and otherwise [`Exit`](Self::Exit).
    #[must_use]
    pub fn unhandled(exit: &VcpuExit<'_>) -> Self {
        match exit {
            VcpuExit::Shutdown | VcpuExit::SystemEvent(..) => Self::Shutdown,
            other => Self::Exit(format!("{other:?}")),
        }
    }
}

/// Running vCPUs. Dropping this stops them.
#[derive(Debug)]
pub struct VcpuThreads {
    threads: Vec<JoinHandle<Result<VcpuFd, Error>>>,
    is_stopping: Arc<AtomicBool>,
    irqchip: SplitIrqchip,
}

impl VcpuThreads {
    /// Starts or resumes the vCPUs. Addresses without a device read as ones, and ignore writes.
    /// Installs a handler for `SIGRTMIN`, and [tells the guest](vcpu::announce_pause) that it was
    /// paused.
    ///
    /// # Errors
    ///
    /// If a thread cannot be created.
    pub fn start(
        vcpus: Vec<VcpuFd>,
        bus: &Arc<IoManager>,
        irqchip: &SplitIrqchip,
    ) -> Result<Self, Error> {
        Self::start_with_hooks(vcpus, bus, irqchip, &(Arc::new(NoHooks) as _))
    }

    /// Like [`start`](Self::start), and calls `hooks` on each thread.
    ///
    /// # Errors
    ///
    /// As `start`.
    pub fn start_with_hooks(
        vcpus: Vec<VcpuFd>,
        bus: &Arc<IoManager>,
        irqchip: &SplitIrqchip,
        hooks: &Arc<dyn VcpuHooks>,
    ) -> Result<Self, Error> {
        register_signal_handler(SIGRTMIN(), ignore)
            .map_err(kvm_error_for_step("install the kick signal"))?;
        let mut running = Self {
            threads: Vec::new(),
            is_stopping: Arc::default(),
            irqchip: irqchip.clone(),
        };
        for (index, mut vcpu) in vcpus.into_iter().enumerate() {
            vcpu::announce_pause(&vcpu).map_err(kvm_error_for_step("announce a pause"))?;
            let (bus, irqchip, hooks) = (Arc::clone(bus), irqchip.clone(), Arc::clone(hooks));
            let is_stopping = Arc::clone(&running.is_stopping);
            let thread = thread::Builder::new()
                .name(format!("vcpu {index}"))
                .spawn(move || {
                    run(index, &mut vcpu, &bus, &irqchip, &*hooks, &is_stopping).map(|()| vcpu)
                });
            running
                .threads
                .push(thread.map_err(kvm_error_for_step("start a vCPU thread"))?);
        }
        Ok(running)
    }

    /// Whether [`stop`](Self::stop) has an error to report.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished) || self.irqchip.check().is_err()
    }

    /// Stops the vCPUs with no I/O pending, so that their state can be saved, and returns them.
    ///
    /// # Errors
    ///
    /// If a vCPU or the irqchip has failed, or [`Error::Shutdown`] if the guest has ended a vCPU.
    ///
    /// # Panics
    ///
    /// If a device has panicked.
    pub fn stop(mut self) -> Result<Vec<VcpuFd>, Error> {
        self.kick();
        self.irqchip.check()?;
        let joined = self.threads.drain(..).map(JoinHandle::join);
        joined
            .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    }

    fn kick(&self) {
        self.is_stopping.store(true, Ordering::Release);
        while !self.threads.iter().all(JoinHandle::is_finished) {
            for thread in &self.threads {
                // This fails only for a thread that has ended.
                let _ = thread.kill(SIGRTMIN());
            }
            thread::sleep(KICK_INTERVAL);
        }
    }
}

impl Drop for VcpuThreads {
    fn drop(&mut self) {
        self.kick();
    }
}

fn run(
    index: usize,
    vcpu: &mut VcpuFd,
    bus: &IoManager,
    irqchip: &SplitIrqchip,
    hooks: &dyn VcpuHooks,
    is_stopping: &AtomicBool,
) -> Result<(), Error> {
    // Unblock the kick signal. A VMM that uses a signalfd blocks signals, and this thread inherits
    // its mask.
    unblock_signal(SIGRTMIN()).expect("it is a signal");
    let prepared = hooks.before_run(index, vcpu);
    prepared.map_err(|error| Error::Hook(error.to_string()))?;
    loop {
        // When stopping, enter `KVM_RUN` once more with `immediate_exit`. That completes the
        // instruction of a pending I/O exit without running the guest any further.
        let is_last = is_stopping.load(Ordering::Acquire);
        vcpu.set_kvm_immediate_exit(is_last.into());
        let (exit, width) = match vcpu::run(vcpu) {
            Ok(exit) => exit,
            Err(error) if error.errno() == libc::EINTR && is_last => {
                vcpu.set_kvm_immediate_exit(0);
                return Ok(());
            }
            // EAGAIN: the guest has just started this vCPU.
            Err(error) if matches!(error.errno(), libc::EINTR | libc::EAGAIN) => continue,
            Err(error) => return Err(kvm_error_for_step("run a vCPU")(error)),
        };
        match exit {
            VcpuExit::IoIn(port, data) => {
                data.fill(0xff);
                for access in data.chunks_exact_mut(width) {
                    let _ = bus.pio_read(PioAddress(port), access);
                }
            }
            VcpuExit::IoOut(port, data) => {
                for access in data.chunks_exact(width) {
                    let _ = bus.pio_write(PioAddress(port), access);
                }
            }
            VcpuExit::MmioRead(address, data) => {
                data.fill(0xff);
                let _ = bus.mmio_read(MmioAddress(address), data);
            }
            VcpuExit::MmioWrite(address, data) => {
                let _ = bus.mmio_write(MmioAddress(address), data);
            }
            VcpuExit::IoapicEoi(vector) => irqchip.end_of_interrupt(vector),
            VcpuExit::Intr => {}
            other => hooks.handle_exit(index, other)?,
        }
    }
}

extern "C" fn ignore(_: c_int, _: *mut libc::siginfo_t, _: *mut c_void) {}
