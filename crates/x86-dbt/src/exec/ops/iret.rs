//! IRET. Intel SDM volume 2, IRET/IRETD/IRETQ.

use super::far::Size;
use super::selector::{rpl, v86_segment};
use super::task::SwitchCause;
use crate::cpu::Mode;
use crate::cpu::control::CR4_VME;
use crate::cpu::exception::{GP0, Result};
use crate::cpu::segment::{CS, DS, ES, FS, GS, SS};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL};
use crate::exec::op::Op;
use crate::exec::svm::codes;
use crate::host::alu::Width;
use crate::host::flags::{self, AC, DF, ID, IF, IOPL, NT, RF, STATUS, TF, VIF, VIP, VM};
use crate::platform::Platform;

pub(crate) fn iret<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    cpu.serialize();
    cpu.intercept(codes::IRET)?;
    let size = T::BYTES as Size;
    let cpl = cpu.cpl;
    cpu.with_rollback(|cpu| match cpu.derived.mode {
        Mode::Real => cpu.iret_real(p, size),
        Mode::V86 => cpu.iret_v86(p, size),
        // NT requests a return to the previous task, which long mode does not support.
        _ if cpu.flags & NT != 0 => {
            if cpu.is_long() {
                Err(GP0)
            } else {
                cpu.task_return(p)
            }
        }
        _ => cpu.iret_protected(p, size),
    })?;
    // Check for externally modified code only on a same-ring IRET, which Linux uses as a
    // serializing instruction. Checking on every return to user mode would slow down page faults.
    if cpu.cpl == cpl {
        cpu.refetch_code();
    }
    cpu.count_transfer();
    cpu.nmi_blocked = false;
    cpu.events |= EVENT_BREAK | EVENT_POLL;
    Ok(())
}

/// Returns the flags that every IRET restores, by operand size.
fn base_mask(size: Size) -> u64 {
    let wide = if size > 2 { RF | AC | ID } else { 0 };
    STATUS | TF | DF | NT | wide
}

impl Cpu {
    /// Reads IP, CS and FLAGS from the stack without popping them.
    fn return_frame(&mut self, p: &mut dyn Platform, size: Size) -> Result<(u64, u16, u64)> {
        // The order of the reads determines which of two page faults is raised.
        let image = self.peek_sized(p, size, 2)?;
        let selector = self.peek_sized(p, size, 1)? as u16;
        Ok((self.peek_sized(p, size, 0)?, selector, image))
    }

    fn iret_real(&mut self, p: &mut dyn Platform, size: Size) -> Result {
        let (rip, selector, image) = self.return_frame(p, size)?;
        self.enter_real_code(selector, rip)?;
        self.set_stack_pointer(self.stack_pointer().wrapping_add(3 * u64::from(size)));
        self.replace_flags(image, base_mask(size) | IF | IOPL);
        Ok(())
    }

    fn iret_v86(&mut self, p: &mut dyn Platform, size: Size) -> Result {
        let (rip, selector, image) = self.return_frame(p, size)?;
        let mut mask = base_mask(size);
        let mut image = image;
        if self.iopl() == 3 {
            mask |= IF;
        } else if size == 2 && self.system.cr4 & CR4_VME != 0 {
            // With VME, the popped IF is stored in VIF. Setting VIF while VIP is set raises #GP, so
            // that the virtual-8086 monitor can deliver the pending interrupt.
            if image & TF != 0 || image & IF != 0 && self.flags & VIP != 0 {
                return Err(GP0);
            }
            image = image & !VIF | if image & IF != 0 { VIF } else { 0 };
            mask |= VIF;
        } else {
            return Err(GP0);
        }
        self.enter_real_code(selector, rip)?;
        self.set_stack_pointer(self.stack_pointer().wrapping_add(3 * u64::from(size)));
        self.replace_flags(image, mask);
        Ok(())
    }

    fn task_return(&mut self, p: &mut dyn Platform) -> Result {
        let link: u16 = self.read_system(p, self.system.tr.base)?;
        self.switch_task(p, link, SwitchCause::Return)
    }

    fn iret_protected(&mut self, p: &mut dyn Platform, size: Size) -> Result {
        let (rip, selector, image) = self.return_frame(p, size)?;
        if image & VM != 0 && self.cpl == 0 && size == 4 && !self.is_long() {
            return self.iret_to_v86(p, rip, selector, image);
        }
        let mask = self.iret_mask(size);
        // In 64-bit mode, IRET pops SS:RSP even without a privilege change.
        let with_stack = rpl(selector) != self.cpl || self.derived.mode == Mode::Long64;
        // Hardware reads the outer SS and rSP before it checks CS.
        let (stack, sp) = if with_stack {
            (
                self.peek_sized(p, size, 4)? as u16,
                self.peek_sized(p, size, 3)?,
            )
        } else {
            (0, 0)
        };
        let cs = self.return_segment(p, selector)?;
        let to_outer_ring = rpl(selector) > self.cpl;
        if with_stack {
            let stack = self.return_stack(p, stack, cs)?;
            let loaded = [CS, SS].map(|number| self.system.seg[usize::from(number)]);
            // Fast path for unchanged segments. Linux often uses such an IRET as a serializing
            // instruction.
            if !to_outer_ring && loaded == [cs, stack] {
                self.set_far_target(cs, rip)?;
            } else {
                self.enter_code(cs, rip)?;
                self.set_segment(SS, stack);
            }
            self.set_stack_pointer(sp);
        } else {
            self.set_stack_pointer(self.stack_pointer().wrapping_add(3 * u64::from(size)));
            self.enter_code(cs, rip)?;
        }
        self.replace_flags(image, mask);
        if to_outer_ring {
            self.null_privileged_segments();
        }
        Ok(())
    }

    /// Returns the flags that IRET may change at the current privilege level.
    fn iret_mask(&self, size: Size) -> u64 {
        let mut mask = base_mask(size);
        if self.cpl <= self.iopl() {
            mask |= IF;
        }
        if self.cpl == 0 {
            mask |= IOPL | if size > 2 { VIF | VIP } else { 0 };
        }
        mask
    }

    fn iret_to_v86(&mut self, p: &mut dyn Platform, rip: u64, selector: u16, image: u64) -> Result {
        let mut slots = [0; 6];
        for (slot, value) in (3..).zip(&mut slots) {
            *value = self.peek_sized(p, 4, slot)?;
        }
        let [sp, ss, es, ds, fs, gs] = slots;
        if rip > 0xffff {
            return Err(GP0);
        }
        self.flags = image & flags::DEFINED | flags::FIXED;
        self.cpl = 3;
        let all = [
            (CS, u64::from(selector)),
            (SS, ss),
            (ES, es),
            (DS, ds),
            (FS, fs),
            (GS, gs),
        ];
        for (number, selector) in all {
            self.system.seg[usize::from(number)] = v86_segment(selector as u16);
        }
        self.mode_changed();
        self.regs[4] = sp;
        self.instruction.next_rip = rip;
        Ok(())
    }
}
