//! A thread for each vCPU, which handles its exits on a `vm-device` bus.

use std::ffi::{c_int, c_void};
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

/// Running vCPUs. Dropping this stops them.
#[derive(Debug)]
pub struct VcpuThreads {
    threads: Vec<JoinHandle<Result<VcpuFd, Error>>>,
    is_stopping: Arc<AtomicBool>,
    irqchip: SplitIrqchip,
}

impl VcpuThreads {
    /// Starts or resumes the vCPUs. Addresses without a device read as ones, and ignore writes.
    /// Installs a handler for `SIGRTMIN`.
    ///
    /// # Errors
    ///
    /// If a thread cannot be created.
    pub fn start(
        vcpus: Vec<VcpuFd>,
        bus: &Arc<IoManager>,
        irqchip: &SplitIrqchip,
    ) -> Result<Self, Error> {
        register_signal_handler(SIGRTMIN(), ignore)
            .map_err(kvm_error_for_step("install the kick signal"))?;
        let mut running = Self {
            threads: Vec::new(),
            is_stopping: Arc::default(),
            irqchip: irqchip.clone(),
        };
        for (index, mut vcpu) in vcpus.into_iter().enumerate() {
            let (bus, irqchip) = (Arc::clone(bus), irqchip.clone());
            let is_stopping = Arc::clone(&running.is_stopping);
            let thread = thread::Builder::new()
                .name(format!("vcpu {index}"))
                .spawn(move || run(&mut vcpu, &bus, &irqchip, &is_stopping).map(|()| vcpu));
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
    vcpu: &mut VcpuFd,
    bus: &IoManager,
    irqchip: &SplitIrqchip,
    is_stopping: &AtomicBool,
) -> Result<(), Error> {
    // Unblock the kick signal. A VMM that uses a signalfd blocks signals, and this thread inherits
    // its mask.
    unblock_signal(SIGRTMIN()).expect("it is a signal");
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
            VcpuExit::Shutdown | VcpuExit::SystemEvent(..) => return Err(Error::Shutdown),
            other => return Err(Error::Exit(format!("{other:?}"))),
        }
    }
}

extern "C" fn ignore(_: c_int, _: *mut libc::siginfo_t, _: *mut c_void) {}
