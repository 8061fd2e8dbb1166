//! Debugger access to guest memory by linear address. These accesses have no architectural side
//! effects.

use std::borrow::Cow;

use guest_paging::Gva;
use guest_paging::x86::{self, Access, AccessKind, Context, Privilege, Registers};

use crate::cpu::control::{CR4_PKE, CR4_PKS};
use crate::exec::Cpu;
use crate::exec::block::INSTRUCTION_MAX;
use crate::exec::decode::decoder;
use crate::memory::pages::{PAGE, split_by_page};

impl Cpu {
    /// Returns the length of the instruction at CS:RIP with its prefixes, or `None` if it is
    /// invalid or cannot be read. Add it to RIP to skip a
    /// [caught system call](crate::debug::Debugger::catch_system_calls) that the host has served.
    #[must_use]
    pub fn instruction_length(&self) -> Option<u64> {
        let mut code = [0; INSTRUCTION_MAX];
        let length = self.read_linear(self.code_address(), &mut code);
        let (bits, vendor) = (self.derived.code_bits.into(), self.cpuid.vendor());
        let instruction = decoder(&code[..length], self.rip, bits, vendor).decode();
        (!instruction.is_invalid()).then_some(instruction.len() as u64)
    }

    /// Reads guest memory at the linear `address`, using the current page tables and ignoring
    /// access permissions. Does not set accessed bits or read from devices.
    ///
    /// Returns the number of bytes read. Reading stops at the first page that is unmapped or not
    /// backed by RAM.
    pub fn read_linear(&self, address: u64, bytes: &mut [u8]) -> usize {
        let context = self.permissive_context();
        let mut done = 0;
        for (at, length) in split_by_page(address, bytes.len() as u64) {
            let Some(gpa) = self.look_up(&context, at) else {
                break;
            };
            let Some(page) = self.ram.page(gpa) else {
                break;
            };
            let end = done + length as usize;
            page.read(gpa % PAGE, &mut bytes[done..end]);
            done = end;
        }
        done
    }

    /// Writes `bytes` to the linear `address`, ignoring write protection. Does not set accessed or
    /// dirty bits. Overwritten code is invalidated, but the TLB is not flushed.
    ///
    /// Returns the number of bytes written. Writing stops at the first page that is unmapped or not
    /// backed by RAM.
    pub fn write_linear(&mut self, address: u64, bytes: &[u8]) -> usize {
        let context = self.permissive_context().into_owned();
        let mut done = 0;
        for (at, length) in split_by_page(address, bytes.len() as u64) {
            let Some(gpa) = self.look_up(&context, at) else {
                break;
            };
            let Some(page) = self.ram.page(gpa) else {
                break;
            };
            let end = done + length as usize;
            self.ram.copy_on_write(gpa);
            page.write(gpa % PAGE, &bytes[done..end]);
            self.ram.mark_dirty(gpa & !(PAGE - 1));
            self.memory_written(gpa, length);
            done = end;
        }
        done
    }

    /// Translates the linear `address` to a guest-physical address using the current page tables.
    /// Returns `None` if it is not mapped. The guest cannot observe the lookup.
    #[must_use]
    pub fn physical_address(&self, address: u64) -> Option<u64> {
        self.look_up(&self.permissive_context(), address)
    }

    /// Like `physical_address`, but as if CR3 held `root`.
    pub(crate) fn physical_address_in(&self, root: u64, address: u64) -> Option<u64> {
        let mut context = self.permissive_context().into_owned();
        context.set_cr3(root);
        self.look_up(&context, address)
    }

    /// Returns the current paging context with protection keys disabled, because they could deny a
    /// supervisor read.
    fn permissive_context(&self) -> Cow<'_, Context> {
        let keys = CR4_PKE | CR4_PKS;
        if self.system.cr4 & keys == 0 {
            return Cow::Borrowed(&self.derived.paging);
        }
        let registers = Registers {
            cr0: self.system.cr0,
            cr3: self.system.cr3,
            cr4: self.system.cr4 & !keys,
            efer: self.system.efer,
            pkru: 0,
            pkrs: 0,
            pdptes: self.paging_pdptes(),
        };
        Cow::Owned(Context::new(&self.cpuid.processor(), &registers))
    }

    fn look_up(&self, context: &Context, address: u64) -> Option<u64> {
        let address = if self.is_long() {
            self.is_canonical(address).then_some(address)?
        } else {
            address & 0xffff_ffff
        };
        // Setting AC bypasses SMAP.
        let access = Access::new(AccessKind::Read, Privilege::Supervisor).with_ac(true);
        if self.has_nested_paging() {
            return self.probe_nested(context, address, access);
        }
        let found = x86::probe(&self.ram, context, Gva(address), access, &mut ());
        Some(found.ok()?.gpa.0 & self.system.a20_mask)
    }
}
