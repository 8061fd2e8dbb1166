//! The three code samples from *Software Techniques for Avoiding Hardware Virtualization Exits*
//! (Agesen, Mattson, Rugina, Sheldon; USENIX ATC 2012).

use std::time::{Duration, Instant};

use ::machine::Board;
use ::machine::boot::StartState;
use ::machine::devices::{BoardConfig, Chipset};
use ::machine::engines::{CpuModel, DbtEngine};
use ::machine::kernel::{Ram, allocate_ram, write_boot_tables};
use ::machine::x86_dbt::{Clock, InterruptSource, Mmio, PortIo, Registers};
use anyhow::{Result, ensure};
use guest_paging::Gva;
use guest_paging::shadow::{Config, SyncPolicy};
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use iced_x86::IcedError;
use iced_x86::code_asm::*;

use crate::machine::{self, GUEST_FRAMES};
use crate::shadowed::{AccessOutcome, Shadowed, user};

/// A guest with one piece of code that causes several exits in each round.
pub(crate) struct Sample {
    pub(crate) name: &'static str,
    pub(crate) published: &'static str,
    /// Base address of the guest's code segment, and its operand size.
    pub(crate) base: u64,
    pub(crate) bits: u32,
    /// Address at which a round ends.
    pub(crate) end: u64,
    kind: Kind,
    ram: Ram,
    start: StartState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tables,
    Ports,
    Fields,
}

impl Sample {
    pub(crate) fn all() -> Result<[Self; 3]> {
        Ok([Self::tables()?, Self::ports()?, Self::fields()?])
    }

    /// A 32-bit kernel writes a 64-bit entry, in two halves, to a page table that is shadowed.
    fn tables() -> Result<Self> {
        let mut a = CodeAssembler::new(32)?;
        a.mov(dword_ptr(ecx + 4), esi)?;
        a.mov(dword_ptr(ecx), ebx)?;
        let code = a.assemble(CODE)?;
        let sample = Self {
            name: "a page-table entry in halves",
            published: "12 %, of compiling a kernel",
            base: 0,
            bits: 32,
            end: CODE + u64::try_from(code.len())?,
            kind: Kind::Tables,
            ram: ram(&code)?,
            start: StartState::pvh(CODE),
        };
        Ok(sample)
    }

    /// A BIOS reads a byte from the configuration space of a PCI function.
    fn ports() -> Result<Self> {
        let mut a = CodeAssembler::new(16)?;
        a.out(dx, eax)?;
        a.out(0xed, al)?;
        a.mov(dx, 0xcfc)?;
        a.mov(al, cl)?;
        a.and(al, 3)?;
        a.add(dl, al)?;
        a.xchg(ecx, eax)?;
        a.xchg(ah, al)?;
        a.in_(al, dx)?;
        a.xchg(al, ah)?;
        a.xor(cl, cl)?;
        a.jmp(bx)?;
        let code = a.assemble(0)?;
        let sample = Self {
            name: "a BIOS that reads PCI configuration",
            published: "",
            base: CODE,
            bits: 16,
            end: u64::try_from(code.len())?,
            kind: Kind::Ports,
            ram: ram(&code)?,
            start: StartState::real_mode(u16::try_from(CODE >> 4)?, 0),
        };
        Ok(sample)
    }

    /// A nested hypervisor reads the exit information of its own guest.
    fn fields() -> Result<Self> {
        let mut a = CodeAssembler::new(64)?;
        let mut end = a.create_label();
        a.vmread(qword_ptr(READ), rbx)?;
        a.vmread(qword_ptr(READ + 8), rcx)?;
        a.vmread(rdx, rdx)?;
        a.vmread(qword_ptr(READ + 16), rbp)?;
        a.vmread(rdi, rdi)?;
        a.vmread(rsi, rsi)?;
        a.vmread(rbx, rax)?;
        a.add(eax, 2)?;
        a.vmread(rbp, rax)?;
        a.test(edi, edi)?;
        a.jnz(end)?;
        a.mov(eax, 0x4404)?;
        a.vmread(rax, rax)?;
        a.set_label(&mut end)?;
        a.nop()?;
        let code = a.assemble(CODE)?;
        let sample = Self {
            name: "a nested hypervisor's VMREADs",
            published: "34 %, of handling exits",
            base: 0,
            bits: 64,
            // Address before the NOP.
            end: CODE + u64::try_from(code.len())? - 1,
            kind: Kind::Fields,
            ram: ram(&code)?,
            start: StartState::linux_64(CODE),
        };
        Ok(sample)
    }

    pub(crate) fn contains(&self, rip: u64) -> bool {
        (self.start.rip..=self.end).contains(&rip)
    }

    /// Creates the processor of the guest or of the hypervisor; only the hypervisor's has a VMCS to
    /// read from.
    pub(crate) fn processor(&self, is_monitor: bool) -> Result<DbtEngine> {
        let engine = DbtEngine::new(&self.ram, &self.start, Chipset::Acpi, CpuModel::Default)?;
        if !is_monitor || self.kind != Kind::Fields {
            return Ok(engine);
        }
        let mut engine = engine.with_vmx()?;
        let code = with_vmcs()?;
        self.ram.write_slice(&code, GuestAddress(SETUP))?;
        for (at, word) in [
            (VMXON, 1),
            (VMCS, 1),
            (POINTERS, VMXON),
            (POINTERS + 8, VMCS),
        ] {
            self.ram.write_obj(word, GuestAddress(at))?;
        }
        let cpu = engine.processor();
        let mut state = cpu.state();
        state.cr4 |= CR4_VMXE;
        state.registers.rip = SETUP;
        cpu.set_state(&state);
        cpu.debug_mut().catch_exceptions(u32::MAX);
        let mut outside = ::machine::x86_dbt::Isolated;
        while cpu.registers().rip != SETUP + u64::try_from(code.len())? {
            let exit = cpu.debug_mut().step(&mut outside);
            ensure!(exit.is_none(), "no VMCS: {exit:?}");
        }
        Ok(engine)
    }

    /// Sets the initial state of a round.
    pub(crate) fn registers(&self, round: u32) -> Registers {
        let mut registers = Registers {
            rip: self.start.rip,
            rflags: 2,
            ..Registers::default()
        };
        let gpr = &mut registers.gpr;
        match self.kind {
            Kind::Tables => {
                (gpr[1], gpr[3], gpr[6]) = (TABLE + 8 * PAGE_INDEX, entry(round), 0);
            }
            Kind::Ports => {
                (gpr[0], gpr[1]) = (0x8000_0000, u64::from(round % 4));
                (gpr[2], gpr[3]) = (0xcf8, self.end);
            }
            Kind::Fields => {
                // RFLAGS, RSP, RIP; the interrupt shadow, the event that was being delivered, and
                // the exit reason.
                (gpr[0], gpr[1], gpr[2], gpr[3]) = (0x4816, 0x681c, 0x6820, 0x681e);
                (gpr[5], gpr[6], gpr[7]) = (0x4824, 0x4408, 0x4402);
            }
        }
        registers
    }

    /// Returns whether the round had the correct effect.
    pub(crate) fn check(
        &self,
        registers: &Registers,
        outside: &mut Outside<'_>,
        round: u32,
    ) -> Result<()> {
        match self.kind {
            Kind::Tables => outside.leads_to(entry(round) & !0xfff),
            Kind::Ports => {
                let mut byte = [0];
                outside
                    .board
                    .port_write(0xcf8, &0x8000_0000u32.to_le_bytes());
                let port = 0xcfc + u16::try_from(round % 4)?;
                outside.board.port_read(port, &mut byte);
                ensure!(
                    registers.gpr[0] >> 8 & 0xff == u64::from(byte[0]),
                    "{registers:x?}"
                );
                Ok(())
            }
            Kind::Fields => {
                let stored = [0, 8].map(|at| self.ram.read_obj::<u64>(GuestAddress(READ + at)));
                let [instruction, stack] = stored;
                let [.., flags, code, _, data, _, _] = registers.gpr[..8] else {
                    unreachable!("there are 16");
                };
                let read = [instruction?, stack?, flags, code, data];
                ensure!(read == FIELDS.map(|(_, value)| value), "{read:x?}");
                Ok(())
            }
        }
    }
}

/// A page-table entry that maps a different frame in each round.
fn entry(round: u32) -> u64 {
    (0x1000 + u64::from(round % 1000)) << 12 | 7
}

fn ram(code: &[u8]) -> Result<Ram> {
    let ram = allocate_ram(1 << 20)?;
    write_boot_tables(&ram)?;
    ram.write_slice(code, GuestAddress(CODE))?;
    Ok(ram)
}

/// VMXON, a current VMCS, and the values to read from it.
fn with_vmcs() -> Result<Vec<u8>, IcedError> {
    let mut a = CodeAssembler::new(64)?;
    a.vmxon(qword_ptr(POINTERS))?;
    a.vmclear(qword_ptr(POINTERS + 8))?;
    a.vmptrld(qword_ptr(POINTERS + 8))?;
    for (field, value) in FIELDS {
        a.mov(rax, field)?;
        a.mov(rbx, value)?;
        a.vmwrite(rax, rbx)?;
    }
    a.assemble(SETUP)
}

/// The devices that the guest accesses: a PC's I/O ports, and a page table with a shadow.
pub(crate) struct Outside<'m> {
    pub(crate) accesses: u64,
    /// Cost of the shadow. Its TLB is simulated, so the cost is the same in both variants.
    pub(crate) apart: Duration,
    board: Board,
    memory: &'m GuestMemoryMmap,
    shadowed: Shadowed<'m>,
}

impl<'m> Outside<'m> {
    pub(crate) fn new(memory: &'m GuestMemoryMmap) -> Result<Self> {
        let board = Board::new(BoardConfig {
            chipset: Chipset::Acpi,
            processors: 1,
            ram: 1 << 20,
            unix_seconds: 0,
            ns_per_instruction: 1,
            test_device: None,
            disk: None,
            firmware_files: Vec::new(),
            console: Box::new(std::io::sink()),
            network: None,
            x2apic: true,
            iommu: None,
        });
        for levels in TABLES.windows(2) {
            memory.write_obj(levels[1] | 7, GuestAddress(levels[0]))?;
        }
        memory.write_obj(entry(0), GuestAddress(TABLE + 8 * PAGE_INDEX))?;
        let config = Config {
            sync: SyncPolicy::WriteProtect,
            ..Config::new(u32::try_from(GUEST_FRAMES)?, 64)
        };
        let mut shadowed = Shadowed::new(memory, config, false)?;
        // The last level has the same format in PAE paging.
        let mut context = machine::context();
        context.set_cr3(TABLES[0]);
        shadowed.load_root(&context);
        let mut outside = Self {
            accesses: 0,
            apart: Duration::ZERO,
            board,
            memory,
            shadowed,
        };
        outside.leads_to(entry(0) & !0xfff)?;
        Ok(outside)
    }

    /// Fails unless the shadow maps this address to the page of the entry.
    fn leads_to(&mut self, address: u64) -> Result<()> {
        let missed = self.shadowed.missed(Gva(PAGE_INDEX << 12), user(false));
        match missed {
            AccessOutcome::At(at) if at == address => Ok(()),
            _ => anyhow::bail!("the shadow does not map {address:#x}"),
        }
    }
}

impl PortIo for Outside<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        self.accesses += 1;
        self.board.port_read(port, data);
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        self.accesses += 1;
        self.board.port_write(port, data);
    }
}

impl Mmio for Outside<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        self.accesses += 1;
        if self.memory.read_slice(data, GuestAddress(gpa)).is_err() {
            data.fill(0xff);
        }
    }

    /// A write to the page table, after which its shadow is updated.
    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        self.accesses += 1;
        let began = Instant::now();
        if self.memory.write_slice(data, GuestAddress(gpa)).is_ok() {
            self.shadowed.emulated(gpa, data.len() as u64);
        }
        self.apart += began.elapsed();
    }
}

impl InterruptSource for Outside<'_> {
    fn interrupt_pending(&mut self) -> bool {
        false
    }

    fn acknowledge(&mut self) -> Option<u8> {
        None
    }
}

impl Clock for Outside<'_> {
    fn set_retired(&mut self, _: u64) {}

    fn tsc(&mut self) -> u64 {
        0
    }

    fn deadline(&mut self) -> u64 {
        u64::MAX
    }
}

const CODE: u64 = 0x1_0000;
const SETUP: u64 = 0x1_1000;
const VMXON: u64 = 0x2_0000;
const VMCS: u64 = 0x2_1000;
const POINTERS: u64 = 0x2_2000;
const READ: u64 = 0x2_3000;
const CR4_VMXE: u64 = 1 << 13;

/// Page tables of the shadowed guest. The last one is not in its processor's RAM, so that writes to
/// it cause exits.
const TABLES: [u64; 4] = [0x1000, 0x2000, 0x3000, TABLE];
const TABLE: u64 = 0x40_0000;
const PAGE_INDEX: u64 = 5;

/// VMCS fields: RIP, RSP, RFLAGS, and the access rights of CS and SS. Intel SDM volume 3, appendix
/// B.
const FIELDS: [(u64, u64); 5] = [
    (0x681e, 0x1234_5678),
    (0x681c, 0x8765_4320),
    (0x6820, 0x246),
    (0x4816, 0xa09b),
    (0x4818, 0xc093),
];
