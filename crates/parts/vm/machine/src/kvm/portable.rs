//! Saving and restoring KVM state in the emulator's snapshot format.

use guest_boot::StartState;
use guest_boot::kernel::Ram;
use kvm_bindings::KVM_MAX_CPUID_ENTRIES;
use kvm_ioctls::{Cap, Kvm};
use pc_board::{
    Board, Chipset, DeviceKind, SavedBoard, SavedInterrupts, Section, StateError, TSC_HZ,
    layout::IOAPIC_ID,
};
use pc_devices::I8259Pair;
use rustix::time::{ClockId, clock_gettime};
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::cpuid::RandomSource;
use x86_dbt::{Cpuid, Msr, SavedCpu};

use apic::{IoApic, IoApicVersion};

use super::error::KvmStateError;
use super::ticker::Ticker;
use super::{
    Controllers, ExitOutcome, Irqchip, KvmEngine, TICK, ioctls, kvm_error_for_step, model, vcpu,
};
use crate::dbt::{CpuModel, DbtEngine, V3Error};
use crate::snapshot::{MachineStateError, SavedState};
use crate::stop::Stop;
use kvm_state::controllers::{
    LapicSurroundings, ioapic_from_kvm, ioapic_to_kvm, lapic_from_kvm, lapic_to_kvm, pic_from_kvm,
    pic_to_kvm, pit_from_kvm, pit_to_kvm,
};
use kvm_state::processor::{VcpuState, from_kvm, has_pdptes, is_delivering, to_kvm};

/// Snapshot support for a KVM VM. Its emulator instance never runs; it only validates and
/// serializes vCPU state.
#[derive(Debug)]
pub(super) struct PortableState {
    pub(super) engine: DbtEngine,
    /// The I/O APIC version that the guest has seen.
    ioapic: IoApicVersion,
    /// Virtual time per port access, preserved for a later restore on the emulator.
    port_ns: u64,
}

impl KvmEngine {
    /// Like [`new`](Self::new), but with the CPUID of a [`DbtEngine`] of the same `model`. The VM
    /// can be saved, and its snapshots restore on either engine.
    ///
    /// # Errors
    ///
    /// If the host lacks a CPU feature, a 1 GHz guest TSC or the in-kernel irqchip.
    pub fn portable(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
    ) -> Result<Self, KvmStateError> {
        Self::create_portable(ram, start, chipset, model, Irqchip::FULL)
    }

    /// Like [`portable`](Self::portable), for a board with an IOMMU: see
    /// [`with_split_irqchip`](Self::with_split_irqchip).
    ///
    /// # Errors
    ///
    /// As `portable`, or if KVM has no split irqchip.
    pub fn portable_with_split_irqchip(
        ram: &Ram,
        start: &StartState,
        model: CpuModel,
    ) -> Result<Self, KvmStateError> {
        Self::create_portable(ram, start, Chipset::Acpi, model, Irqchip::SPLIT)
    }

    fn create_portable(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
        irqchip: Irqchip,
    ) -> Result<Self, KvmStateError> {
        let mut engine = Self::create(ram, start, chipset, Controllers::Kernel, irqchip)?;
        if chipset == Chipset::Acpi && engine.controllers != Controllers::Kernel {
            return Err(KvmStateError::Controllers);
        }
        let portable = DbtEngine::new(ram, start, chipset, model)?;
        engine.set_cpuid(portable.cpuid())?;
        engine.set_tsc_frequency()?;
        if engine.controllers == Controllers::Kernel {
            engine.init_irqchip(chipset)?;
        }
        engine.portable = Some(Box::new(PortableState {
            engine: portable,
            ioapic: IoApicVersion::V11,
            port_ns: Board::PORT_NS,
        }));
        Ok(engine)
    }

    /// An alias of [`portable`](Self::portable).
    ///
    /// # Errors
    ///
    /// As `portable`.
    pub fn alike(
        ram: &Ram,
        start: &StartState,
        chipset: Chipset,
        model: CpuModel,
    ) -> Result<Self, KvmStateError> {
        Self::portable(ram, start, chipset, model)
    }

    /// Enables x86-64-v3, like [`DbtEngine::with_x86_64_v3`]. Has no effect on a VM that exposes
    /// the host's CPUID. Call before the first run.
    ///
    /// # Errors
    ///
    /// If the host CPU or KVM lacks a required feature.
    pub fn with_x86_64_v3(self) -> Result<Self, KvmStateError> {
        self.with_model(DbtEngine::with_x86_64_v3)
    }

    /// Enables RDRAND and RDSEED, which the host's processor executes. Call before the first run.
    ///
    /// # Errors
    ///
    /// If the host CPU or KVM lacks them.
    pub fn with_rdrand(self) -> Result<Self, KvmStateError> {
        self.with_model(|engine| Ok(engine.with_rdrand(RandomSource::Host)?))
    }

    fn with_model(
        mut self,
        change: fn(DbtEngine) -> Result<DbtEngine, V3Error>,
    ) -> Result<Self, KvmStateError> {
        let Some(portable) = self.portable.take() else {
            return Ok(self);
        };
        let engine = change(portable.engine)?;
        self.set_cpuid(engine.cpuid())?;
        self.portable = Some(Box::new(PortableState {
            engine,
            ..*portable
        }));
        Ok(self)
    }

    /// Sets the guest's CPUID after checking that the host supports every feature.
    fn set_cpuid(&self, processor: &Cpuid) -> Result<(), KvmStateError> {
        let kvm = Kvm::new().map_err(kvm_error_for_step("open /dev/kvm"))?;
        let supported = kvm
            .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
            .map_err(kvm_error_for_step("read CPUID"))?;
        let wanted = model::to_kvm_cpuid(processor);
        let has_tsc_deadline = kvm.check_extension(Cap::TscDeadlineTimer);
        let features = model::missing_cpu_features(&wanted, &supported, has_tsc_deadline);
        if !features.is_empty() {
            return Err(KvmStateError::Features { features });
        }
        let told = self.vcpu.set_cpuid2(&wanted);
        Ok(told.map_err(kvm_error_for_step("set CPUID"))?)
    }

    fn set_tsc_frequency(&self) -> Result<(), KvmStateError> {
        let wanted_khz = u32::try_from(TSC_HZ / 1000).expect("some GHz");
        let Err(source) = self.vcpu.set_tsc_khz(wanted_khz) else {
            return Ok(());
        };
        let host_khz = self.vcpu.get_tsc_khz().unwrap_or(0);
        if host_khz.abs_diff(wanted_khz) <= wanted_khz / TOLERANCE {
            return Ok(());
        }
        Err(KvmStateError::Tsc {
            wanted_khz,
            host_khz,
            source,
        })
    }

    /// Puts the in-kernel irqchip into the board's initial state, as firmware would leave it.
    fn init_irqchip(&self, chipset: Chipset) -> Result<(), KvmStateError> {
        let first = SavedInterrupts::at_start(chipset);
        if let Some(lapic) = first.apics.iter().flat_map(|apics| &apics.lapics).next() {
            vcpu::set_lapic(&self.vcpu, &lapic_to_kvm(lapic, 0)?)?;
        }
        if self.irqchip.is_split() {
            return Ok(());
        }
        ioctls::set_pics(&self.vm, pic_to_kvm(&first.pic)?)?;
        let ioapic = IoApic::new(IOAPIC_ID, IoApicVersion::V11);
        Ok(ioctls::set_ioapic(
            &self.vm,
            &ioapic_to_kvm(&ioapic.state()),
        )?)
    }

    /// Saves vCPU and device state in [`DbtEngine`]'s format. The guest can continue.
    pub(crate) fn save(&mut self, board: &mut Board) -> Result<SavedState, MachineStateError> {
        if self.portable.is_none() {
            return Err(KvmStateError::Unlike.into());
        }
        self.quiesce(board)?;
        board.skip_idle_to(self.now());
        if self.controllers == Controllers::Kernel {
            self.irqchip.forward_interrupts(&self.vm, board)?;
        }
        let mut state = vcpu::read_state(&self.vm, &self.vcpu)?;
        state.halted |= self.halted;
        let portable = self.portable.as_mut().ok_or(KvmStateError::Unlike)?;
        let blank = portable.engine.processor().save();
        // Pass the board's clock as the TSC value, because the TSC ticks once per nanosecond.
        let mut cpu = from_kvm(&state, board.now(), blank)?;
        cpu.pdptes = read_pdptes(&self.ram, &cpu)?;
        let taken = portable.engine.processor().restore(&cpu);
        taken.map_err(|source| MachineStateError::Processor { number: 0, source })?;

        let mut saved = board.save()?;
        saved.set_port_time(portable.port_ns);
        if self.controllers == Controllers::Kernel {
            let tsc_offset = cpu.state[Msr::TscOffset];
            self.save_irqchip(&mut saved, board, &state, tsc_offset)?;
        } else if state.events.nmi.pending != 0 {
            return Err(KvmStateError::unsupported_by_snapshot("NMI, which is pending").into());
        }
        let portable = self.portable.as_ref().ok_or(KvmStateError::Unlike)?;
        Ok(SavedState {
            processors: portable.engine.processors.save(),
            board: saved,
        })
    }

    fn save_irqchip(
        &self,
        saved: &mut SavedBoard,
        board: &Board,
        state: &VcpuState,
        tsc_offset: u64,
    ) -> Result<(), KvmStateError> {
        if !self.irqchip.is_split() {
            self.save_pit_pic_and_ioapic(saved, board)?;
        }
        let controllers = saved.interrupts_mut();
        let pair = I8259Pair::try_from(controllers.pic.clone());
        let around = LapicSurroundings {
            base: state.sregs.apic_base,
            now: board.now(),
            tsc_offset,
            nmi: state.events.nmi.pending != 0,
            intr: pair.is_ok_and(|pair| pair.intr()),
        };
        if let Some(apics) = &mut controllers.apics {
            apics.lapics = vec![lapic_from_kvm(&vcpu::lapic(&self.vcpu)?, &around)];
        }
        Ok(())
    }

    fn save_pit_pic_and_ioapic(
        &self,
        saved: &mut SavedBoard,
        board: &Board,
    ) -> Result<(), KvmStateError> {
        let pit = self
            .vm
            .get_pit2()
            .map_err(kvm_error_for_step("read the PIT"))?;
        let timer = pit_from_kvm(&pit, host_clock(), board.now());
        let lines = board.lines() & !1 | u32::from(timer.channels[0].out);
        let pic = pic_from_kvm(&ioctls::pics(&self.vm)?, lines)?;
        let version = self
            .portable
            .as_ref()
            .map_or(IoApicVersion::V11, |portable| portable.ioapic);
        let controllers = saved.interrupts_mut();
        (controllers.pic, controllers.lines) = (pic, lines);
        if let Some(apics) = &mut controllers.apics {
            apics.ioapic = ioapic_from_kvm(&ioctls::ioapic(&self.vm)?, version, lines);
        }
        let state = saved.device_mut(TIMER).ok_or_else(missing_pit_error)?;
        *state = Section::new(1, &timer);
        Ok(())
    }

    /// Restores vCPU and device state. Guest memory must already be restored.
    pub(crate) fn restore(
        &mut self,
        board: &mut Board,
        saved: &SavedState,
    ) -> Result<(), MachineStateError> {
        // Complete any pending I/O first, or KVM would later write its result into the restored
        // registers.
        self.complete_pending_io(board)?;
        // Refuse to restore while a PIC vector is queued, because it would be delivered to the
        // restored guest.
        if self.may_have_queued_extint() {
            return Err(KvmStateError::Busy.into());
        }
        let portable = self.portable.as_mut().ok_or(KvmStateError::Unlike)?;
        portable.engine.restore(&saved.processors)?;
        let cpu = portable.engine.processor().save();
        if cpu.pdptes.is_some() && cpu.pdptes != read_pdptes(&self.ram, &cpu)? {
            return Err(
                KvmStateError::unsupported_by_kvm("PDPTEs, which differ from memory").into(),
            );
        }
        portable.port_ns = saved.board.port_time();
        if self.controllers == Controllers::Kernel {
            self.irqchip.attach(board);
            board.take_messages();
        }
        board.restore(&saved.board)?;
        let mut state = to_kvm(&cpu, board.now())?;
        if self.controllers == Controllers::Kernel {
            self.restore_irqchip(&saved.board, board.now(), &mut state)?;
            self.halted = false;
        } else {
            let own = self.vcpu.get_sregs();
            state.sregs.apic_base = own
                .map_err(kvm_error_for_step("read system registers"))?
                .apic_base;
            vcpu::write_state(&self.vm, &self.vcpu, &state, None)?;
            self.halted = state.halted;
        }
        if let Irqchip::Full { lines } = &mut self.irqchip {
            *lines = board.lines() & !1;
        }
        // Clear the ready flag, which still describes the state before the restore.
        self.vcpu.get_kvm_run().ready_for_interrupt_injection = 0;
        self.set_clock(board.now());
        Ok(())
    }

    fn restore_irqchip(
        &mut self,
        saved: &SavedBoard,
        now: u64,
        state: &mut VcpuState,
    ) -> Result<(), KvmStateError> {
        let SavedInterrupts { pic, apics, .. } = saved.interrupts();
        let apics = apics.as_ref().ok_or(KvmStateError::Controllers)?;
        let lapic = apics.lapics.first().ok_or(KvmStateError::Controllers)?;
        let registers = lapic_to_kvm(lapic, now)?;
        state.sregs.apic_base = lapic.apic_base;
        state.sregs.cr8 = u64::from(lapic.tpr >> 4);
        state.events.nmi.pending = lapic.nmi.into();
        vcpu::write_state(&self.vm, &self.vcpu, state, Some(&registers))?;
        if self.irqchip.is_split() {
            return Ok(());
        }
        let timer = saved.device(TIMER).ok_or_else(missing_pit_error)?;
        let timer = pit_to_kvm(&timer.get(1)?)?;
        ioctls::set_pics(&self.vm, pic_to_kvm(pic)?)?;
        ioctls::set_ioapic(&self.vm, &ioapic_to_kvm(&apics.ioapic))?;
        self.vm
            .set_pit2(&timer)
            .map_err(kvm_error_for_step("set the PIT"))?;
        if let Some(portable) = &mut self.portable {
            portable.ioapic = apics.ioapic.version;
        }
        Ok(())
    }

    /// Runs the vCPU to an instruction boundary with no event injection in progress.
    fn quiesce(&mut self, board: &mut Board) -> Result<(), MachineStateError> {
        for _ in 0..ATTEMPTS {
            self.complete_pending_io(board)?;
            let events = self.vcpu.get_vcpu_events();
            if !self.may_have_queued_extint()
                && !is_delivering(&events.map_err(kvm_error_for_step("read pending events"))?)
            {
                return Ok(());
            }
            let _ticker = Ticker::start(TICK).map_err(crate::engines::EngineError::Signal)?;
            board.skip_idle_to(self.now());
            self.deliver_interrupts(board)?;
            if let ExitOutcome::Stopped(Stop::Shutdown) = self.enter(board)? {
                return Err(KvmStateError::unsupported_by_snapshot(
                    "processor, which has shut down",
                )
                .into());
            }
        }
        Err(KvmStateError::Busy.into())
    }
}

/// Reads the PDPTEs from memory if the vCPU uses PAE paging. KVM reloads them whenever its system
/// registers are set.
fn read_pdptes(ram: &Ram, cpu: &SavedCpu) -> Result<Option<[u64; 4]>, MachineStateError> {
    if !has_pdptes(cpu) {
        return Ok(None);
    }
    let table = GuestAddress(cpu.state.cr3 & 0xffff_ffe0);
    let read = ram.read_obj::<[u64; 4]>(table);
    Ok(Some(read.map_err(crate::engines::EngineError::Memory)?))
}

fn missing_pit_error() -> StateError {
    StateError::Invalid(format!("it has no {TIMER}"))
}

/// The clock of KVM's PIT timestamps, in nanoseconds.
fn host_clock() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

/// Maximum number of guest entries while quiescing.
const ATTEMPTS: usize = 1000;
/// The allowed TSC frequency error, as a divisor. It amounts to 250 ppm, as in KVM.
const TOLERANCE: u32 = 4000;
/// The PIT's device name on the board.
const TIMER: &str = DeviceKind::I8254.name();
const _: () = assert!(TSC_HZ == 1_000_000_000, "a tick is a nanosecond");

#[cfg(test)]
mod tests;
