//! Forwards the board's interrupts to the controllers that KVM emulates.

use kvm_bindings::{KVM_PIT_SPEAKER_DUMMY, kvm_pit_config};
use kvm_host::routing::{MsiMessage, enable_split_irqchip, set_msi_routes, signal_msi};
use kvm_ioctls::VmFd;
use pc_board::Board;

use super::{ioctls, kvm_error_for_step};
use crate::stop::EngineError;

/// The kind of in-kernel irqchip, and the state last forwarded to it.
pub(super) enum Irqchip {
    Full { lines: u32 },
    Split { routes: Vec<(u32, MsiMessage)> },
}

impl Irqchip {
    pub(super) const FULL: Self = Self::Full { lines: 0 };
    pub(super) const SPLIT: Self = Self::Split { routes: Vec::new() };

    pub(super) fn is_split(&self) -> bool {
        matches!(self, Self::Split { .. })
    }

    /// Creates the in-kernel irqchip and, unless it is split, the PIT. Returns `false` if KVM has
    /// no in-kernel irqchip.
    pub(super) fn create_in_kernel(&self, vm: &VmFd) -> Result<bool, EngineError> {
        if self.is_split() {
            enable_split_irqchip(vm).map_err(kvm_error_for_step("create a split irqchip"))?;
            return Ok(true);
        }
        if vm.create_irq_chip().is_err() {
            return Ok(false);
        }
        // The dummy speaker lets the kernel answer port 0x61 as well.
        let pit = kvm_pit_config {
            flags: KVM_PIT_SPEAKER_DUMMY,
            ..kvm_pit_config::default()
        };
        vm.create_pit2(pit)
            .map_err(kvm_error_for_step("create the PIT"))?;
        ioctls::set_gsi_routing(vm)?;
        Ok(true)
    }

    pub(super) fn attach(&self, board: &mut Board) {
        match self {
            Self::Full { .. } => board.divert_messages(),
            Self::Split { .. } => board.use_split_irqchip(),
        }
    }

    /// Whether the first vCPU must take an interrupt from the board's PIC.
    pub(super) fn has_extint(&self, board: &Board) -> bool {
        self.is_split() && board.has_pic_interrupt()
    }

    pub(super) fn forward_interrupts(
        &mut self,
        vm: &VmFd,
        board: &mut Board,
    ) -> Result<(), EngineError> {
        match self {
            Self::Full { .. } if board.remaps_interrupts() => {
                let step = "remap its own I/O APIC's interrupts: use KvmEngine::with_split_irqchip";
                return Err(kvm_error_for_step(step)(kvm_ioctls::Error::new(
                    libc::EOPNOTSUPP,
                )));
            }
            Self::Full { lines } => update_irq_lines(vm, lines, board.lines())?,
            Self::Split { routes } => {
                if !board.ioapic_routes().eq(routes.iter().copied()) {
                    *routes = board.ioapic_routes().collect();
                    set_msi_routes(vm, routes)
                        .map_err(kvm_error_for_step("set the GSI routing"))?;
                }
            }
        }
        for message in board.take_messages() {
            signal_msi(vm, message).map_err(kvm_error_for_step("signal an MSI"))?;
        }
        Ok(())
    }
}

/// Forwards the IRQ levels that differ from `known` to KVM, which routes them to the PIC and I/O
/// APIC.
fn update_irq_lines(vm: &VmFd, known: &mut u32, lines: u32) -> Result<(), EngineError> {
    // Mask out IRQ 0, which the in-kernel PIT drives.
    let lines = lines & !1;
    let changed = *known ^ lines;
    for irq in (0..24u32).filter(|irq| changed & 1 << irq != 0) {
        let level = lines & 1 << irq != 0;
        let driven = vm.set_irq_line(irq, level);
        driven.map_err(kvm_error_for_step("set an IRQ line"))?;
    }
    *known = lines;
    Ok(())
}
