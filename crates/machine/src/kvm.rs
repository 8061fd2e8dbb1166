//! The `kvm` engine: virtual processors of the host's KVM over the board's devices.
//!
//! Time is the host's monotonic clock. With an in-kernel interrupt controller the 8259A, 8254 and
//! APICs are KVM's and the board supplies the rest; without one, everything is the board's.

mod clusters;
mod error;
mod exits;
mod ioctls;
mod memory;
mod model;
mod portable;
mod registers;
#[cfg(test)]
mod tests;
mod ticker;
mod vcpu;
mod vcpu_threads;

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use kvm_bindings::{KVM_PIT_SPEAKER_DUMMY, kvm_msi, kvm_pit_config};
use kvm_ioctls::{Kvm, VcpuFd, VmFd};
use pc_board::{Board, Chipset};
use x86_dbt::InterruptSource;

use crate::stop::{EngineError, Stop};
pub use clusters::ClusterCounters;
use clusters::Clusters;
pub use error::KvmStateError;
use guest_boot::StartState;
use guest_boot::kernel::Ram;
use portable::PortableState;
use ticker::Ticker;
use vcpu_threads::VcpuThreads;

/// Whose interrupt controllers and timer the guest sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controllers {
    /// KVM's: fast, and not the board's.
    Kernel,
    /// The board's.
    Board,
}

/// A virtual machine of the host's KVM.
pub struct KvmEngine {
    /// They leave the virtual machine before it goes.
    others: Option<VcpuThreads>,
    vcpu: VcpuFd,
    vm: VmFd,
    controllers: Controllers,
    /// A time of the guest's in nanoseconds, and when that was.
    started: (u64, Instant),
    lines: u32,
    /// HLT was executed, and the board's controllers have had nothing since.
    halted: bool,
    /// Of a machine that can be saved.
    portable: Option<Box<PortableState>>,
    /// Of a machine whose exits are handled together.
    clusters: Option<Box<Clusters>>,
    /// Exits to devices.
    accesses: u64,
    // Keeps the guest's memory mapped as long as the virtual machine uses it.
    ram: Ram,
}

/// Why the processor has left the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitOutcome {
    /// A signal came, or KVM was told not to enter.
    Interrupted,
    /// For something that is answered now.
    Handled,
    /// For good.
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
    /// Creates the virtual machine over `ram` with its processor in `start`.
    ///
    /// `controllers` is what is wanted: [`Chipset::Legacy`] and a KVM without interrupt controllers
    /// always get the board's.
    ///
    /// # Errors
    ///
    /// When `/dev/kvm` cannot be opened or refuses a step.
    pub fn new(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        controllers: Controllers,
    ) -> Result<Self, EngineError> {
        let kvm = Kvm::new().map_err(failed("open /dev/kvm"))?;
        let vm = kvm
            .create_vm()
            .map_err(failed("create a virtual machine"))?;
        memory::map(&vm, ram)?;
        vm.set_identity_map_address(IDENTITY_MAP)
            .map_err(failed("place the identity map"))?;
        vm.set_tss_address(TSS_ADDRESS)
            .map_err(failed("place the TSS"))?;
        let wanted = chipset == Chipset::Acpi && controllers == Controllers::Kernel;
        let controllers = if wanted && create_irqchip(&vm)? {
            Controllers::Kernel
        } else {
            Controllers::Board
        };
        let vcpu = vm.create_vcpu(0).map_err(failed("create a processor"))?;
        let cpuid = model::cpuid(&kvm, chipset, controllers)?;
        vcpu.set_cpuid2(&cpuid).map_err(failed("set CPUID"))?;
        registers::set(&vcpu, start)?;
        Ok(Self {
            others: None,
            vcpu,
            vm,
            controllers,
            started: (0, Instant::now()),
            lines: 0,
            halted: false,
            portable: None,
            clusters: None,
            accesses: 0,
            ram: ram.clone(),
        })
    }

    /// The same with `count` processors, each on a thread of its own, for a board with as many. The
    /// guest starts them as on any PC.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new), and where KVM has no interrupt controllers of its own.
    pub fn with_processors(
        count: u8,
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
    ) -> Result<Self, KvmStateError> {
        let mut engine = Self::new(ram, start, chipset, Controllers::Kernel)?;
        if count <= 1 {
            return Ok(engine);
        }
        if engine.controllers != Controllers::Kernel {
            return Err(KvmStateError::Controllers);
        }
        let kvm = Kvm::new().map_err(failed("open /dev/kvm"))?;
        let common = model::cpuid(&kvm, chipset, Controllers::Kernel)?;
        let set_cpuid = |vcpu: &VcpuFd, number| {
            let own = model::with_topology(&common, number, count);
            vcpu.set_cpuid2(&own).map_err(failed("set CPUID"))
        };
        set_cpuid(&engine.vcpu, 0)?;
        let mut others = Vec::new();
        for number in 1..count {
            let vcpu = engine.vm.create_vcpu(number.into());
            let vcpu = vcpu.map_err(failed("create a processor"))?;
            set_cpuid(&vcpu, number)?;
            others.push(vcpu);
        }
        engine.others = Some(VcpuThreads::start(others)?);
        Ok(engine)
    }

    /// The guest's memory.
    pub(crate) fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Whose controllers the guest sees.
    #[must_use]
    pub fn controllers(&self) -> Controllers {
        self.controllers
    }

    /// Runs until the guest stops the machine, or for `limit`.
    ///
    /// # Errors
    ///
    /// When KVM cannot run the guest.
    pub fn run(&mut self, board: &mut Board, limit: Duration) -> Result<Stop, EngineError> {
        let end = Instant::now() + limit;
        board.set_port_time(0);
        board.forget_written();
        if self.controllers == Controllers::Kernel {
            board.divert_messages();
        }
        if let Some(mut others) = self.others.take() {
            let stop = others.run(self, board, end);
            self.others = Some(others);
            return stop;
        }
        // Brings the processor out of the guest often enough for timers and input.
        let _ticker = Ticker::start(TICK).map_err(EngineError::Signal)?;
        loop {
            board.skip_idle_to(self.now());
            if let Some(outcome) = board.outcome() {
                return Ok(Stop::Outcome(outcome));
            }
            if Instant::now() >= end {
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
        time_since(self.started)
    }

    /// The guest's time is `ns` now, and passes as the host's does.
    fn set_clock(&mut self, ns: u64) {
        self.started = (ns, Instant::now());
    }

    fn deliver_interrupts(&mut self, board: &mut Board) -> Result<(), EngineError> {
        match self.controllers {
            Controllers::Kernel => {
                signal_msis(&self.vm, board)?;
                update_irq_lines(&self.vm, &mut self.lines, board.lines())
            }
            Controllers::Board => self.inject(board),
        }
    }

    /// Injects what the board's controllers ask for, or asks to be told when that is possible.
    fn inject(&mut self, board: &mut Board) -> Result<(), EngineError> {
        let run = self.vcpu.get_kvm_run();
        board.set_task_priority(u8::try_from(run.cr8 & 0xf).expect("four bits"));
        let ready = run.ready_for_interrupt_injection != 0 && run.if_flag != 0;
        let has_interrupt = board.interrupt_pending();
        run.request_interrupt_window = u8::from(has_interrupt && !ready);
        if board.take_nmi() {
            self.vcpu.nmi().map_err(failed("inject an NMI"))?;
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
            .map_err(failed("read pending events"))?;
        events.interrupt.injected = 1;
        events.interrupt.nr = vector;
        events.interrupt.soft = 0;
        self.vcpu
            .set_vcpu_events(&events)
            .map_err(failed("inject an interrupt"))
    }

    fn is_interruptible(&self) -> Result<bool, EngineError> {
        let registers = self.vcpu.get_regs().map_err(failed("read registers"))?;
        Ok(registers.rflags & RFLAGS_IF != 0)
    }

    /// HLT with the board's controllers: waits for the next deadline, a tick at most.
    fn sleep(&self, board: &Board) {
        let left = board.next_deadline().map_or(TICK, |at| {
            Duration::from_nanos(at.saturating_sub(self.now()))
        });
        thread::sleep(left.min(TICK));
    }
}

/// Passes interrupt messages to KVM's local APICs.
fn signal_msis(vm: &VmFd, board: &mut Board) -> Result<(), EngineError> {
    for message in board.take_messages() {
        let [a, b, c, d, e, f, g, h] = message.address.to_le_bytes();
        let message = kvm_msi {
            address_lo: u32::from_le_bytes([a, b, c, d]),
            address_hi: u32::from_le_bytes([e, f, g, h]),
            data: message.data,
            ..kvm_msi::default()
        };
        let sent = vm.signal_msi(message);
        sent.map_err(failed("signal an interrupt message"))?;
    }
    Ok(())
}

/// Passes interrupt lines that have changed since they were `known` to KVM's controllers. KVM
/// routes each to the 8259A and to the I/O APIC.
fn update_irq_lines(vm: &VmFd, known: &mut u32, lines: u32) -> Result<(), EngineError> {
    // The timer is KVM's own.
    let lines = lines & !1;
    let changed = *known ^ lines;
    for irq in (0..24u32).filter(|irq| changed & 1 << irq != 0) {
        let level = lines & 1 << irq != 0;
        let driven = vm.set_irq_line(irq, level);
        driven.map_err(failed("drive an interrupt line"))?;
    }
    *known = lines;
    Ok(())
}

/// Whether something waits that ends HLT whatever the guest has masked.
fn board_has_nmi(board: &Board) -> bool {
    board.chipset() == Chipset::Acpi && board.lapic(0).has_nmi()
}

fn create_irqchip(vm: &VmFd) -> Result<bool, EngineError> {
    if vm.create_irq_chip().is_err() {
        return Ok(false);
    }
    // The dummy speaker lets the kernel answer port 0x61 as well.
    let pit = kvm_pit_config {
        flags: KVM_PIT_SPEAKER_DUMMY,
        ..kvm_pit_config::default()
    };
    vm.create_pit2(pit).map_err(failed("create the timer"))?;
    ioctls::set_gsi_routing(vm)?;
    Ok(true)
}

fn failed(step: &'static str) -> impl Fn(kvm_ioctls::Error) -> EngineError {
    move |source| EngineError::Kvm { step, source }
}

/// The time in nanoseconds, of a clock that had `ns` at a moment.
fn time_since((ns, at): (u64, Instant)) -> u64 {
    ns.saturating_add(nanoseconds(at.elapsed()))
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

const TICK: Duration = Duration::from_millis(4);
/// A page and three more that Intel processors without "unrestricted guest" need, where no memory
/// is: below the largest ROM (KVM API, 4.36 and 4.40).
const IDENTITY_MAP: u64 = 0xfeff_c000;
const TSS_ADDRESS: usize = 0xfeff_d000;
const RFLAGS_IF: u64 = 1 << 9;
