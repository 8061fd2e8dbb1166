//! The `kvm` engine: KVM vCPUs with the board's devices.
//!
//! Guest time follows the host's monotonic clock. With the in-kernel irqchip, KVM emulates the PIC,
//! PIT and APICs, and with the split irqchip only the local APICs. The board emulates the rest.

mod clusters;
mod error;
mod exits;
mod ioctls;
mod irqchip;
mod memory;
mod model;
mod portable;
#[cfg(test)]
mod tests;
mod ticker;
mod vcpu;
mod vcpu_threads;

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use kvm_host::vcpu::{
    announce_pause, inject_extint, set_boot_msrs, set_start_state, with_topology,
};
use kvm_ioctls::{Kvm, VcpuFd, VmFd};
use pc_board::{Board, Chipset};
use x86_dbt::InterruptSource;

use crate::processors::board_has_nmi;
use crate::stop::{EngineError, Stop};
pub use clusters::ClusterCounters;
use clusters::Clusters;
pub use error::KvmStateError;
use guest_boot::StartState;
use guest_boot::kernel::Ram;
use irqchip::Irqchip;
use portable::PortableState;
use ticker::Ticker;
use vcpu_threads::VcpuThreads;

/// Where the irqchip and PIT are emulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controllers {
    /// In the kernel, by KVM, which is faster.
    Kernel,
    /// The board emulates the interrupt controllers in user space.
    Board,
}

/// An engine that runs its vCPUs on the host's KVM.
pub struct KvmEngine {
    /// Threads of the secondary vCPUs; dropped before `vm`.
    others: Option<VcpuThreads>,
    vcpu: VcpuFd,
    vm: VmFd,
    controllers: Controllers,
    /// A guest time in nanoseconds, and the corresponding host instant.
    started: (u64, Instant),
    /// Unused with [`Controllers::Board`].
    irqchip: Irqchip,
    /// Whether KVM may have a PIC interrupt queued. See
    /// [`may_have_queued_extint`](Self::may_have_queued_extint).
    is_extint_queued: bool,
    /// When the only vCPU last ran.
    last_run: Option<Instant>,
    /// The vCPU executed HLT and waits for the user-space irqchip.
    halted: bool,
    /// Present if the VM supports snapshots.
    portable: Option<Box<PortableState>>,
    /// Present if exit clustering is enabled.
    clusters: Option<Box<Clusters>>,
    /// Number of PIO and MMIO exits.
    accesses: u64,
    // Keeps the guest's memory mapped as long as the virtual machine uses it.
    ram: Ram,
}

/// The result of one `KVM_RUN`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitOutcome {
    /// A signal arrived, or `immediate_exit` was set.
    Interrupted,
    /// The exit was handled, and the vCPU can re-enter the guest.
    Handled,
    /// The guest terminated.
    Stopped(Stop),
}

impl fmt::Debug for KvmEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvmEngine")
            .field("controllers", &self.controllers)
            .finish_non_exhaustive()
    }
}

impl KvmEngine {
    /// Creates a VM with one vCPU in state `start`.
    ///
    /// `controllers` is a preference: [`Chipset::Legacy`], and a KVM without an in-kernel irqchip,
    /// always use the board's.
    ///
    /// # Errors
    ///
    /// If `/dev/kvm` cannot be opened or an ioctl fails.
    pub fn new(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        controllers: Controllers,
    ) -> Result<Self, EngineError> {
        Self::create(ram, start, chipset, controllers, Irqchip::FULL)
    }

    fn create(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        controllers: Controllers,
        irqchip: Irqchip,
    ) -> Result<Self, EngineError> {
        let kvm = Kvm::new().map_err(kvm_error_for_step("open /dev/kvm"))?;
        let vm = kvm
            .create_vm()
            .map_err(kvm_error_for_step("create a virtual machine"))?;
        memory::map(&vm, ram)?;
        vm.set_identity_map_address(IDENTITY_MAP)
            .map_err(kvm_error_for_step("place the identity map"))?;
        vm.set_tss_address(TSS_ADDRESS)
            .map_err(kvm_error_for_step("place the TSS"))?;
        let wanted = chipset == Chipset::Acpi && controllers == Controllers::Kernel;
        let controllers = if wanted && irqchip.create_in_kernel(&vm)? {
            Controllers::Kernel
        } else {
            Controllers::Board
        };
        let vcpu = vm
            .create_vcpu(0)
            .map_err(kvm_error_for_step("create a vCPU"))?;
        let cpuid = model::supported_cpuid(&kvm, chipset, controllers)?;
        vcpu.set_cpuid2(&cpuid)
            .map_err(kvm_error_for_step("set CPUID"))?;
        set_boot_msrs(&vcpu).map_err(kvm_error_for_step("set the boot MSRs"))?;
        set_start_state(&vcpu, start).map_err(kvm_error_for_step("set registers"))?;
        Ok(Self {
            others: None,
            vcpu,
            vm,
            controllers,
            started: (0, Instant::now()),
            irqchip,
            is_extint_queued: false,
            last_run: None,
            halted: false,
            portable: None,
            clusters: None,
            accesses: 0,
            ram: ram.clone(),
        })
    }

    /// Like [`new`](Self::new), but with `count` vCPUs, one thread each. The board must have the
    /// same vCPU count. The guest starts the APs with INIT and SIPI.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new), or if KVM has no in-kernel irqchip.
    pub fn with_processors(
        count: u8,
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
    ) -> Result<Self, KvmStateError> {
        Self::create_smp(count, ram, start, chipset, Irqchip::FULL)
    }

    /// Like [`with_processors`](Self::with_processors), for a board with an IOMMU: KVM emulates
    /// only the local APICs, so that the interrupts of the board's I/O APIC can be remapped.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new), or if KVM has no split irqchip.
    pub fn with_split_irqchip(
        count: u8,
        ram: &Ram,
        start: &StartState,
    ) -> Result<Self, KvmStateError> {
        Self::create_smp(count, ram, start, Chipset::Acpi, Irqchip::SPLIT)
    }

    fn create_smp(
        count: u8,
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        irqchip: Irqchip,
    ) -> Result<Self, KvmStateError> {
        let mut engine = Self::create(ram, start, chipset, Controllers::Kernel, irqchip)?;
        if count <= 1 {
            return Ok(engine);
        }
        if engine.controllers != Controllers::Kernel {
            return Err(KvmStateError::Controllers);
        }
        let kvm = Kvm::new().map_err(kvm_error_for_step("open /dev/kvm"))?;
        let common = model::supported_cpuid(&kvm, chipset, Controllers::Kernel)?;
        let set_cpuid = |vcpu: &VcpuFd, number| {
            let own = with_topology(&common, number, count);
            vcpu.set_cpuid2(&own)
                .map_err(kvm_error_for_step("set CPUID"))
        };
        set_cpuid(&engine.vcpu, 0)?;
        let mut others = Vec::new();
        for number in 1..count {
            let vcpu = engine.vm.create_vcpu(number.into());
            let vcpu = vcpu.map_err(kvm_error_for_step("create a vCPU"))?;
            set_cpuid(&vcpu, number)?;
            set_boot_msrs(&vcpu).map_err(kvm_error_for_step("set the boot MSRs"))?;
            others.push(vcpu);
        }
        engine.others = Some(VcpuThreads::start(others)?);
        Ok(engine)
    }

    /// The guest's memory.
    pub(crate) fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Where the irqchip is emulated.
    #[must_use]
    pub fn controllers(&self) -> Controllers {
        self.controllers
    }

    /// Runs until the guest stops the machine, or for `limit`.
    ///
    /// # Errors
    ///
    /// If KVM cannot run the guest.
    pub fn run(&mut self, board: &mut Board, limit: Duration) -> Result<Stop, EngineError> {
        let end = Instant::now() + limit;
        board.set_port_time(0);
        board.forget_written();
        if self.controllers == Controllers::Kernel {
            self.irqchip.attach(board);
        }
        if let Some(mut others) = self.others.take() {
            let stop = others.run(self, board, end);
            self.others = Some(others);
            return stop;
        }
        announce_if_paused(&self.vcpu, self.last_run)?;
        // Kick the vCPU periodically to service timers and input.
        let _ticker = Ticker::start(TICK).map_err(EngineError::Signal)?;
        loop {
            self.last_run = Some(Instant::now());
            board.skip_idle_to(self.now());
            if let Some(outcome) = board.outcome() {
                return Ok(Stop::Outcome(outcome));
            }
            let grace = if self.may_have_queued_extint() {
                EXTINT_GRACE
            } else {
                Duration::ZERO
            };
            if Instant::now() >= end + grace {
                return Ok(Stop::TimeLimit);
            }
            if self.halted && !board_has_nmi(board) {
                if !self.is_interruptible()? {
                    return Ok(Stop::Halted);
                }
                if !board.interrupt_pending() {
                    self.sleep(board);
                    continue;
                }
            }
            self.halted = false;
            self.deliver_interrupts(board)?;
            if let ExitOutcome::Stopped(stop) = self.enter(board)? {
                return Ok(stop);
            }
        }
    }

    /// The guest's time in nanoseconds.
    fn now(&self) -> u64 {
        current_guest_ns(self.started)
    }

    /// Maps the current host time to guest time `ns`.
    fn set_clock(&mut self, ns: u64) {
        self.started = (ns, Instant::now());
    }

    fn deliver_interrupts(&mut self, board: &mut Board) -> Result<(), EngineError> {
        match self.controllers {
            Controllers::Kernel => {
                self.irqchip.forward_interrupts(&self.vm, board)?;
                let is_pending = self.irqchip.has_extint(board);
                let was_queued = self.may_have_queued_extint();
                let queued = inject_extint(&mut self.vcpu, is_pending, || board.acknowledge_pic());
                self.is_extint_queued =
                    queued.map_err(kvm_error_for_step("inject an interrupt"))? || was_queued;
                self.vcpu.get_kvm_run().request_interrupt_window |= u8::from(was_queued);
                Ok(())
            }
            Controllers::Board => self.inject(board),
        }
    }

    /// Whether KVM may still have an interrupt vector from the board's PIC queued. No ioctl reads
    /// or clears that queue, so we infer delivery from a vCPU exit, a cleared IF, or KVM being
    /// ready for another interrupt.
    fn may_have_queued_extint(&mut self) -> bool {
        let run = self.vcpu.get_kvm_run();
        self.is_extint_queued &= run.ready_for_interrupt_injection == 0 && run.if_flag != 0;
        self.is_extint_queued
    }

    /// Injects the user-space irqchip's pending interrupt, or requests an interrupt window.
    fn inject(&mut self, board: &mut Board) -> Result<(), EngineError> {
        let run = self.vcpu.get_kvm_run();
        board.set_task_priority(u8::try_from(run.cr8 & 0xf).expect("four bits"));
        let ready = run.ready_for_interrupt_injection != 0 && run.if_flag != 0;
        let has_interrupt = board.interrupt_pending();
        run.request_interrupt_window = u8::from(has_interrupt && !ready);
        if board.take_nmi() {
            self.vcpu
                .nmi()
                .map_err(kvm_error_for_step("inject an NMI"))?;
        }
        let Some(vector) = (has_interrupt && ready)
            .then(|| board.acknowledge())
            .flatten()
        else {
            return Ok(());
        };
        let mut events = self
            .vcpu
            .get_vcpu_events()
            .map_err(kvm_error_for_step("read pending events"))?;
        events.interrupt.injected = 1;
        events.interrupt.nr = vector;
        events.interrupt.soft = 0;
        self.vcpu
            .set_vcpu_events(&events)
            .map_err(kvm_error_for_step("inject an interrupt"))
    }

    fn is_interruptible(&self) -> Result<bool, EngineError> {
        let registers = self
            .vcpu
            .get_regs()
            .map_err(kvm_error_for_step("read registers"))?;
        Ok(registers.rflags & RFLAGS_IF != 0)
    }

    /// Emulates HLT: sleeps until the next device deadline, for one tick at most.
    fn sleep(&self, board: &Board) {
        let left = board.next_deadline().map_or(TICK, |at| {
            Duration::from_nanos(at.saturating_sub(self.now()))
        });
        thread::sleep(left.min(TICK));
    }
}

fn kvm_error_for_step(step: &'static str) -> impl Fn(kvm_ioctls::Error) -> EngineError {
    move |source| EngineError::Kvm { step, source }
}

/// The current value of a clock that read `ns` at instant `at`.
fn current_guest_ns((ns, at): (u64, Instant)) -> u64 {
    ns.saturating_add(saturating_nanos(at.elapsed()))
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Tells the guest if its vCPU has not run for a second, or not in this process. Announcing the gap
/// between any two runs would hide real lockups.
fn announce_if_paused(vcpu: &VcpuFd, last_run: Option<Instant>) -> Result<(), EngineError> {
    if last_run.is_none_or(|at| at.elapsed() >= Duration::from_secs(1)) {
        announce_pause(vcpu).map_err(kvm_error_for_step("announce a pause"))?;
    }
    Ok(())
}

const TICK: Duration = Duration::from_millis(4);
/// The identity map (one page) and TSS (three) for Intel CPUs without "unrestricted guest". They
/// lie in unused space below the largest ROM (KVM API, 4.36 and 4.40).
const IDENTITY_MAP: u64 = 0xfeff_c000;
const TSS_ADDRESS: usize = 0xfeff_d000;
const RFLAGS_IF: u64 = 1 << 9;
/// How long a run may exceed its limit, so that KVM can deliver a queued PIC vector. No snapshot
/// can be restored while one is queued.
const EXTINT_GRACE: Duration = Duration::from_millis(100);
