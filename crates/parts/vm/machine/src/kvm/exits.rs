//! Exit handling for a single vCPU.

use kvm_bindings::{KVM_SYSTEM_EVENT_RESET, KVM_SYSTEM_EVENT_SHUTDOWN};
use kvm_host::vcpu::run;
use kvm_ioctls::VcpuExit;
use pc_board::Board;
use x86_dbt::{Mmio, PortIo};

use super::{ExitOutcome, KvmEngine, current_guest_ns, kvm_error_for_step};
use crate::stop::{EngineError, Stop};

impl KvmEngine {
    /// Enters the guest once and handles the exit.
    pub(super) fn enter(&mut self, board: &mut Board) -> Result<ExitOutcome, EngineError> {
        let (exit, size) = match run(&mut self.vcpu) {
            Ok(left) => left,
            Err(error) if matches!(error.errno(), libc::EINTR | libc::EAGAIN) => {
                return Ok(ExitOutcome::Interrupted);
            }
            Err(error) => return Err(kvm_error_for_step("run the vCPU")(error)),
        };
        // Any exit means that a queued PIC vector has been delivered, since vectors are queued only
        // between instructions. The exception is an EOI exit, which KVM can report without entering
        // the guest.
        self.is_extint_queued &= matches!(exit, VcpuExit::IoapicEoi(_));
        if self.irqchip.is_split() {
            // Update the board's clock first, because the guest calibrates its TSC against the
            // board's PIT.
            board.skip_idle_to(current_guest_ns(self.started));
        }
        let is_mmio = matches!(exit, VcpuExit::MmioRead(..) | VcpuExit::MmioWrite(..));
        let is_pio = matches!(exit, VcpuExit::IoIn(..) | VcpuExit::IoOut(..));
        match exit {
            VcpuExit::IoIn(port, data) => {
                let accesses = data.chunks_exact_mut(size);
                accesses.for_each(|access| board.port_read(port, access));
            }
            VcpuExit::IoOut(port, data) => {
                let accesses = data.chunks_exact(size);
                accesses.for_each(|access| board.port_write(port, access));
            }
            VcpuExit::MmioRead(gpa, data) => board.mmio_read(gpa, data),
            VcpuExit::MmioWrite(gpa, data) => board.mmio_write(gpa, data),
            VcpuExit::IoapicEoi(vector) => board.end_of_interrupt(vector),
            VcpuExit::Hlt => self.halted = true,
            VcpuExit::Shutdown => return Ok(ExitOutcome::Stopped(Stop::Shutdown)),
            VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_SHUTDOWN | KVM_SYSTEM_EVENT_RESET, _) => {
                return Ok(ExitOutcome::Stopped(Stop::Shutdown));
            }
            VcpuExit::IrqWindowOpen | VcpuExit::SetTpr | VcpuExit::Intr => {}
            other => {
                let exit = format!("{other:?}");
                let rip = self
                    .vcpu
                    .get_regs()
                    .map_err(kvm_error_for_step("read registers"))?
                    .rip;
                return Err(EngineError::Exit { exit, rip });
            }
        }
        if is_mmio || is_pio {
            self.accesses += 1;
            if self.irqchip.is_split() {
                // Clear the ready flag to wait for an interrupt window, because this instruction
                // may exit again before the guest is re-entered.
                self.vcpu.get_kvm_run().ready_for_interrupt_injection = 0;
            }
            if let Some(mut clusters) = self.clusters.take() {
                let left = self.interpret_after_exit(&mut clusters, is_mmio, board);
                self.clusters = Some(clusters);
                return left;
            }
        }
        Ok(ExitOutcome::Handled)
    }

    /// Completes the instruction of the last PIO or MMIO exit. KVM does so only on the next
    /// `KVM_RUN`; `immediate_exit` keeps the guest from running further.
    pub(super) fn complete_pending_io(&mut self, board: &mut Board) -> Result<(), EngineError> {
        self.vcpu.set_kvm_immediate_exit(1);
        let finished = loop {
            match self.enter(board) {
                Ok(ExitOutcome::Interrupted) => break Ok(()),
                // The same access has caused another exit, so keep going until it is complete.
                Ok(_) => {}
                Err(error) => break Err(error),
            }
        };
        self.vcpu.set_kvm_immediate_exit(0);
        finished
    }
}
