//! Compares our walker with real accesses by a KVM guest at CPL 0 and CPL 3. For faults, the test
//! compares the error code and CR2. For successful accesses, it compares the physical address and
//! the accessed and dirty flags.
//!
//! Only the guest's own accesses modify the page tables. When KVM uses shadow paging, it does not
//! notice changes made from host userspace.

#![expect(
    clippy::cast_possible_truncation,
    reason = "random numbers are cut to size"
)]

use crate::support::guest::Guest;
use guest_paging::PinnedMemory;
use guest_paging::model::arena::{self, Random};
use guest_paging::model::rules::{Image, Mapped, Outcome, WalkRequest};
use guest_paging::x86::{Access, AccessKind, Privilege, Processor, Registers};
use kvm_bindings::{kvm_dtable, kvm_regs, kvm_segment};
use kvm_ioctls::VcpuExit;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

/// The result of a guest's access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessOutcome {
    /// The access succeeded. Holds the physical address if the access caused an MMIO exit.
    Done(Option<u64>),
    PageFault {
        error_code: u32,
        cr2: u64,
    },
}

/// Number of cases on which KVM and the walker agreed.
#[derive(Debug, Default)]
struct MatchCounts {
    done: u32,
    not_present: u32,
    reserved: u32,
    /// Counts of denied user-mode and supervisor-mode accesses.
    denied: [u32; 2],
    skipped: u32,
}

impl MatchCounts {
    fn add_fault(&mut self, error_code: u32, privilege: Privilege) {
        let supervisor = usize::from(privilege != Privilege::User);
        let count = match (error_code & 1 != 0, error_code & 8 != 0) {
            (false, _) => &mut self.not_present,
            (true, true) => &mut self.reserved,
            (true, false) => &mut self.denied[supervisor],
        };
        *count += 1;
    }
}

/// Layout of the guest's code, stack and system tables. They have their own memory region, separate
/// from the random page tables.
mod system {
    pub(crate) const BASE: u64 = 0x20_0000;
    pub(crate) const SIZE: usize = 0x9000;
    pub(crate) const PDPT: u64 = BASE;
    pub(crate) const PD: u64 = BASE + 0x1000;
    pub(crate) const PT: u64 = BASE + 0x2000;
    pub(crate) const CODE: u64 = BASE + 0x3000;
    pub(crate) const HANDLERS: u64 = BASE + 0x4000;
    pub(crate) const IDT: u64 = BASE + 0x5000;
    /// The GDT, with the TSS at offset 0x100.
    pub(crate) const GDT: u64 = BASE + 0x6000;
    pub(crate) const STACK: u64 = BASE + 0x7000;
    /// The virtual base address of the system pages. It uses index 511 at every level above the
    /// page table.
    pub(crate) const VIRTUAL_BASE: u64 = 0xffff_ffff_ffe0_0000;

    /// Returns the virtual address of a system page. The pages starting at [`CODE`] are mapped in
    /// order at [`VIRTUAL_BASE`]. Virtual page 5 is a user-mode alias of the code page.
    pub(crate) fn gva(gpa: u64) -> u64 {
        VIRTUAL_BASE + (gpa - CODE)
    }
    pub(crate) const USER_CODE: u64 = VIRTUAL_BASE + 0x5000;
}

/// The offset and machine code of each test routine. A routine accesses the byte at RBX and then
/// executes HLT, which raises #GP at CPL 3.
const READ: (u64, [u8; 3]) = (0x00, [0x8a, 0x03, 0xf4]);
const WRITE: (u64, [u8; 3]) = (0x10, [0x88, 0x03, 0xf4]);
const FETCH: (u64, [u8; 3]) = (0x20, [0xff, 0xe3, 0xf4]);
/// The value that a write stores.
const WRITTEN_BYTE: u8 = 0x5a;

/// Each exception handler is a single HLT, so the final RIP identifies the vector.
const HALT: u8 = 0xf4;
const GENERAL_PROTECTION: u64 = 13;
const PAGE_FAULT: u64 = 14;

const KERNEL_CODE: u16 = 0x08;
const USER_CODE: u16 = 0x1b;
const USER_DATA: u16 = 0x23;
const TSS_SELECTOR: u16 = 0x28;

/// Adds the guest's code, stack and descriptor tables, and maps them in the PML4.
fn add_system_pages(image: &mut Image) {
    for (_, bytes) in &mut image.0 {
        for table in bytes.as_chunks_mut::<0x1000>().0 {
            table[0xff8..].copy_from_slice(&(system::PDPT | 0x67).to_le_bytes());
        }
    }
    let mut bytes = vec![0; system::SIZE];
    let mut put = |at: u64, value: &[u8]| {
        let offset = (at - system::BASE) as usize;
        bytes[offset..offset + value.len()].copy_from_slice(value);
    };
    put(system::PDPT + 0xff8, &(system::PD | 0x67_u64).to_le_bytes());
    put(system::PD + 0xff8, &(system::PT | 0x67_u64).to_le_bytes());
    for page in 0..5 {
        let entry = (system::CODE + page * 0x1000) | 0x63;
        put(system::PT + page * 8, &entry.to_le_bytes());
    }
    put(system::PT + 5 * 8, &(system::CODE | 0x67_u64).to_le_bytes());
    for (offset, code) in [READ, WRITE, FETCH] {
        put(system::CODE + offset, &code);
    }
    for vector in [GENERAL_PROTECTION, PAGE_FAULT] {
        let handler = system::HANDLERS + vector * 16;
        put(handler, &[HALT]);
        put(system::IDT + vector * 16, &gate(system::gva(handler)));
    }
    // The GDT holds 64-bit code and data segments for CPL 0 and CPL 3, and a busy TSS that provides
    // IST1.
    let tss = system::gva(system::GDT) + 0x100;
    let descriptors = [
        0,
        0x00af_9b00_0000_ffff,
        0x00cf_9300_0000_ffff,
        0x00af_fb00_0000_ffff,
        0x00cf_f300_0000_ffff,
        0x67 | (tss & 0xff_ffff) << 16 | 0x8b << 40 | (tss >> 24 & 0xff) << 56,
        tss >> 32,
    ];
    for (descriptor, index) in descriptors.into_iter().zip(0..) {
        put(system::GDT + index * 8, &u64::to_le_bytes(descriptor));
    }
    let stack_top = system::gva(system::STACK) + 0x1000;
    put(system::GDT + 0x100 + 0x24, &stack_top.to_le_bytes());
    image.0.push((system::BASE, bytes));
}

/// Encodes a 64-bit interrupt gate that switches to the IST1 stack.
fn gate(handler: u64) -> [u8; 16] {
    let low = handler & 0xffff | u64::from(KERNEL_CODE) << 16 | 1 << 32 | 0x8e << 40;
    let mut gate = [0; 16];
    gate[..8].copy_from_slice(&(low | (handler >> 16 & 0xffff) << 48).to_le_bytes());
    gate[8..].copy_from_slice(&(handler >> 32).to_le_bytes());
    gate
}

/// Runs the guest to perform the requested access.
fn run(guest: &mut Guest, memory: &GuestMemoryMmap, request: &WalkRequest) -> AccessOutcome {
    let user = request.access.privilege == Privilege::User;
    load(guest, &request.registers, user);
    let (offset, _) = match request.access.kind {
        AccessKind::Read => READ,
        AccessKind::Write => WRITE,
        AccessKind::Fetch => FETCH,
    };
    let code = if user {
        system::USER_CODE
    } else {
        system::gva(system::CODE)
    };
    let regs = kvm_regs {
        rip: code + offset,
        rbx: request.gva,
        rax: u64::from(WRITTEN_BYTE),
        rflags: 2,
        rsp: system::gva(system::STACK) + 0x800,
        ..Default::default()
    };
    guest.vcpu.set_regs(&regs).unwrap();
    let error_code_at = GuestAddress(ERROR_CODE);
    memory.write_obj(NO_ERROR_CODE, error_code_at).unwrap();
    let mut outside = None;
    loop {
        match guest.vcpu.run().unwrap() {
            VcpuExit::MmioRead(at, data) => {
                data.fill(0);
                outside = Some(at);
            }
            VcpuExit::MmioWrite(at, _) => outside = Some(at),
            VcpuExit::Hlt => break,
            exit => panic!("{exit:?} after {request:x?}"),
        }
    }
    let rip = guest.vcpu.get_regs().unwrap().rip;
    let page_fault = system::gva(system::HANDLERS) + PAGE_FAULT * 16 + 1;
    if rip != page_fault {
        return AccessOutcome::Done(outside);
    }
    // The error code lies below SS, RSP, RFLAGS, CS and RIP.
    let error_code = memory
        .read_obj(GuestAddress(system::STACK + 0x1000 - 6 * 8))
        .unwrap();
    AccessOutcome::PageFault {
        error_code,
        cr2: guest.vcpu.get_sregs().unwrap().cr2,
    }
}

/// The address of the error code on the handler's stack, below SS, RSP, RFLAGS, CS and RIP.
const ERROR_CODE: u64 = system::STACK + 0x1000 - 6 * 8;
/// The value in the error code's stack slot until a fault overwrites it.
const NO_ERROR_CODE: u64 = 0xdead;

fn load(guest: &Guest, registers: &Registers, user: bool) {
    let mut sregs = guest.vcpu.get_sregs().unwrap();
    let dpl = if user { 3 } else { 0 };
    let segment = |selector, type_| kvm_segment {
        selector,
        type_,
        base: 0,
        limit: u32::MAX,
        present: 1,
        s: 1,
        g: 1,
        dpl,
        ..Default::default()
    };
    let (code, data) = if user {
        (USER_CODE, USER_DATA)
    } else {
        (KERNEL_CODE, KERNEL_CODE + 8)
    };
    sregs.cs = kvm_segment {
        l: 1,
        ..segment(code, 0xb)
    };
    sregs.ss = kvm_segment {
        db: 1,
        ..segment(data, 3)
    };
    (sregs.ds, sregs.es) = (sregs.ss, sregs.ss);
    sregs.tr = kvm_segment {
        s: 0,
        g: 0,
        limit: 0x67,
        dpl: 0,
        ..segment(TSS_SELECTOR, 0xb)
    };
    sregs.tr.base = system::gva(system::GDT) + 0x100;
    let table = |gpa, limit| kvm_dtable {
        base: system::gva(gpa),
        limit,
        ..Default::default()
    };
    (sregs.gdt, sregs.idt) = (table(system::GDT, 0x3f), table(system::IDT, 0xff));
    sregs.cr0 = registers.cr0 | 0x11;
    // The previous access may have used the same root and modified an entry. Load a different CR3
    // first, so that KVM drops its cached translations.
    sregs.cr3 = system::PDPT;
    sregs.cr4 = registers.cr4;
    sregs.efer = registers.efer | 1 << 8;
    guest.vcpu.set_sregs(&sregs).unwrap();
    sregs.cr3 = registers.cr3;
    guest.vcpu.set_sregs(&sregs).unwrap();
}

/// Performs one access in the guest and compares the outcome with our walk of a copy of the guest's
/// tables.
fn compare(
    guest: &mut Guest,
    memory: &GuestMemoryMmap,
    request: &WalkRequest,
    shape: &Image,
    matched: &mut MatchCounts,
) {
    let before = arena::read_back(memory, shape);
    let ours = arena::memory(&before);
    let walked = arena::walk(&PinnedMemory::new(&ours).unwrap(), request);
    if !is_safe_to_run(&walked, request, &before) {
        matched.skipped += 1;
        return;
    }
    let events = run(guest, memory, request);
    match walked {
        Outcome::NonCanonical => panic!("the requests have canonical addresses"),
        Outcome::Mapped(Mapped { gpa, .. }) => {
            let inside = contains_gpa(&before, gpa);
            let expected = if inside { None } else { Some(gpa) };
            assert_eq!(
                events,
                AccessOutcome::Done(expected),
                "{request:x?} {walked:x?}"
            );
            if inside && request.access.kind == AccessKind::Write {
                ours.write_obj(WRITTEN_BYTE, GuestAddress(gpa)).unwrap();
            }
            let (ours, theirs) = (
                arena::read_back(&ours, shape),
                arena::read_back(memory, shape),
            );
            for ((base, ours), (_, theirs)) in ours.0.iter().zip(&theirs.0).take(2) {
                let entries = (*base..)
                    .step_by(8)
                    .zip(ours.chunks(8).zip(theirs.chunks(8)));
                let differing: Vec<_> = entries
                    .filter(|(_, (ours, theirs))| ours != theirs)
                    .collect();
                assert!(
                    differing.is_empty(),
                    "{differing:x?} after {request:x?}, {walked:x?}"
                );
            }
            matched.done += 1;
        }
        Outcome::PageFault { error_code, cr2 } => {
            assert_eq!(
                events,
                AccessOutcome::PageFault { error_code, cr2 },
                "{request:x?}"
            );
            matched.add_fault(error_code, request.access.privilege);
        }
        Outcome::Absent { .. } => unreachable!("not run"),
    }
}

/// Returns whether memory contains the byte at `gpa`.
fn contains_gpa(image: &Image, gpa: u64) -> bool {
    image
        .0
        .iter()
        .any(|(base, bytes)| (*base..*base + bytes.len() as u64).contains(&gpa))
}

/// Excludes accesses that would execute random bytes or overwrite the test's own code and tables.
fn is_safe_to_run(walked: &Outcome, request: &WalkRequest, image: &Image) -> bool {
    match (walked, request.access.kind) {
        (Outcome::Absent { .. }, _) | (Outcome::Mapped(_), AccessKind::Fetch) => false,
        (Outcome::Mapped(Mapped { gpa, .. }), AccessKind::Write) => {
            !contains_gpa(image, *gpa) || (*gpa < system::BASE && gpa & 0xfff < 0xff8)
        }
        _ => true,
    }
}

fn request(random: &mut Random, processor: Processor) -> WalkRequest {
    let mut registers = arena::registers(random, 1 << 5, 1 << 10);
    registers.cr4 &= 1 << 5 | 1 << 7;
    registers.cr3 &= !0xfff;
    let kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
    let kind = kinds[random.below(3) as usize];
    let privilege = [Privilege::User, Privilege::Supervisor][random.below(2) as usize];
    let canonical = (random.next() << 16).cast_signed() >> 16;
    // Keep user-mode accesses in the lower half. Some KVM implementations run CPL 3 code alongside
    // their own kernel and reserve part of the upper half.
    let half = if privilege == Privilege::User {
        u64::MAX >> 17
    } else {
        u64::MAX
    };
    WalkRequest {
        processor,
        registers,
        gva: canonical.cast_unsigned() & half,
        access: Access::new(kind, privilege),
        marking: true,
    }
}

/// Number of random memory images to test.
const ARENAS: u32 = 100;
const ACCESSES: u32 = 60;

#[test]
fn kvm_page_faults_match_walk() {
    let mut random = Random(0x6b76_6d03);
    let mut matched = MatchCounts::default();
    for _ in 0..ARENAS {
        let mut image = arena::image(&mut random, arena::entry_64);
        add_system_pages(&mut image);
        let memory = arena::memory(&image);
        let Some(mut guest) = Guest::new(&memory, None) else {
            return;
        };
        for _ in 0..ACCESSES {
            let request = request(&mut random, guest.processor);
            compare(&mut guest, &memory, &request, &image, &mut matched);
        }
    }
    eprintln!("{matched:?}");
    let MatchCounts {
        done,
        not_present,
        reserved,
        denied: [user, supervisor],
        ..
    } = matched;
    assert!(
        [done, not_present, reserved, user, supervisor]
            .iter()
            .all(|&count| count > 100)
    );
}
