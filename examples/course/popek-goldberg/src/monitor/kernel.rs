//! The kernel that all hypervisors run: it counts, with interrupts disabled during each increment,
//! until its clock has ticked often enough.

use iced_x86::IcedError;
use iced_x86::code_asm::*;

/// The addresses of the kernel's code and variables.
pub(super) const CODE: u32 = 0x1_0000;
pub(super) const STACK: u32 = 0x2_0000;
pub(super) const IDT: u32 = 0x2_1000;
/// The guest's own GDT, whose address the kernel reads at the end.
pub(super) const GDT: u32 = 0x2_2000;
/// The GDT that the processor uses while the kernel is in ring 1: a hypervisor never gives its own
/// to a guest.
pub(super) const MONITOR_GDT: u32 = 0x2_4000;
const IDTR: u32 = 0x2_3000;
pub(super) const COUNT: u32 = 0x2_3010;
pub(super) const TICKS: u32 = 0x2_3014;
/// The result of SGDT.
pub(super) const SEEN: u32 = 0x2_3020;
/// For the modified kernel: events are masked, and one is pending.
pub(super) const MASKED: u32 = 0x2_3030;
pub(super) const PENDING: u32 = 0x2_3034;

/// The interrupt of the clock.
pub(super) const CLOCK: u8 = 0x20;
/// Number of ticks that the kernel waits for.
pub(super) const WANTED: u32 = 100;

/// The interrupt with which the modified kernel calls its hypervisor; EAX contains the number of
/// the call.
pub(super) const HYPERCALL: u8 = 0x82;
pub(super) const SET_IDT: u32 = 1;
pub(super) const DELIVER: u32 = 2;
pub(super) const RETURN: u32 = 3;
pub(super) const FIND_GDT: u32 = 4;
pub(super) const END: u32 = 5;

/// A kernel in its loaded form.
pub(super) struct Kernel {
    pub(super) code: Vec<u8>,
    pub(super) handler: u32,
    /// Number of instructions that differ from the original kernel.
    pub(super) changed: u32,
}

/// Writes the operations that a hypervisor must handle.
struct Writer {
    a: CodeAssembler,
    is_changed: bool,
    changed: u32,
}

impl Writer {
    /// Writes the original instructions, or those that replace them.
    fn either(
        &mut self,
        own: impl FnOnce(&mut CodeAssembler) -> Result<(), IcedError>,
        changed: impl FnOnce(&mut CodeAssembler) -> Result<(), IcedError>,
    ) -> Result<(), IcedError> {
        if self.is_changed {
            self.changed += 1;
            changed(&mut self.a)
        } else {
            own(&mut self.a)
        }
    }
}

fn call(a: &mut CodeAssembler, number: u32) -> Result<(), IcedError> {
    a.mov(eax, number)?;
    a.int(u32::from(HYPERCALL))
}

/// Enables events again: a pending one is delivered first.
fn unmask(a: &mut CodeAssembler) -> Result<(), IcedError> {
    let mut none = a.create_label();
    a.mov(dword_ptr(MASKED), 0)?;
    a.cmp(dword_ptr(PENDING), 0)?;
    a.je(none)?;
    call(a, DELIVER)?;
    a.set_label(&mut none)?;
    a.nop()
}

impl Kernel {
    /// Creates the original kernel, or one modified to call its hypervisor.
    pub(super) fn new(is_changed: bool) -> Result<Self, IcedError> {
        let mut w = Writer {
            a: CodeAssembler::new(32)?,
            is_changed,
            changed: 0,
        };
        let mut again = w.a.create_label();
        w.either(|a| a.lidt(fword_ptr(IDTR)), |a| call(a, SET_IDT))?;
        w.either(|a| a.sti(), unmask)?;
        w.a.set_label(&mut again)?;
        w.either(|a| a.pushfd(), |a| a.push(dword_ptr(MASKED)))?;
        w.either(|a| a.cli(), |a| a.mov(dword_ptr(MASKED), 1))?;
        w.a.mov(eax, dword_ptr(COUNT))?;
        w.a.inc(eax)?;
        w.a.mov(dword_ptr(COUNT), eax)?;
        w.either(
            |a| a.popfd(),
            |a| {
                a.add(esp, 4)?;
                unmask(a)
            },
        )?;
        w.a.cmp(dword_ptr(TICKS), WANTED)?;
        w.a.jb(again)?;
        w.either(|a| a.sgdt(fword_ptr(SEEN)), |a| call(a, FIND_GDT))?;
        w.either(|a| a.cli(), |a| a.mov(dword_ptr(MASKED), 1))?;
        w.either(|a| a.hlt(), |a| call(a, END))?;

        let mut handler = w.a.create_label();
        w.a.set_label(&mut handler)?;
        w.a.inc(dword_ptr(TICKS))?;
        w.either(
            |a| a.iretd(),
            |a| {
                a.push(eax)?;
                call(a, RETURN)
            },
        )?;
        let options = iced_x86::BlockEncoderOptions::RETURN_NEW_INSTRUCTION_OFFSETS;
        let assembled = w.a.assemble_options(CODE.into(), options)?;
        let at = assembled.label_ip(&handler)?;
        Ok(Self {
            code: assembled.inner.code_buffer,
            handler: u32::try_from(at).unwrap_or(CODE),
            changed: w.changed,
        })
    }

    /// The initial memory contents: addresses and bytes. The segments are for `ring`.
    pub(super) fn memory(&self, ring: u8) -> Vec<(u32, Vec<u8>)> {
        let descriptor =
            |kind: u64| 0x00cf_0000_0000_ffff | (0x90 | kind | u64::from(ring) << 5) << 40;
        let gdt = [0, descriptor(0xb), descriptor(3)];
        let gdt: Vec<u8> = gdt.iter().flat_map(|word| word.to_le_bytes()).collect();
        let table = |at: u32, limit: u16| [&limit.to_le_bytes()[..], &at.to_le_bytes()].concat();
        let at = self.handler;
        let gate = u64::from(at & 0xffff)
            | u64::from(CODE_SELECTOR | u16::from(ring)) << 16
            | 0x8e00 << 32
            | u64::from(at >> 16) << 48;
        vec![
            (CODE, self.code.clone()),
            (GDT, gdt.clone()),
            (MONITOR_GDT, gdt),
            (IDT + 8 * u32::from(CLOCK), gate.to_le_bytes().to_vec()),
            (IDTR, table(IDT, 0x7ff)),
        ]
    }
}

pub(super) const CODE_SELECTOR: u16 = 8;
pub(super) const DATA_SELECTOR: u16 = 0x10;
