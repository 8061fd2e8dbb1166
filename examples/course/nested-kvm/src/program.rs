//! A Linux program that runs a guest with `/dev/kvm`. It uses only system calls, so it needs no
//! library.
//!
//! The constants are from Linux's `include/uapi/linux/kvm.h` and from the system call table of
//! x86-64.

use iced_x86::IcedError;
use iced_x86::code_asm::*;

use crate::kinds::Kind;
use crate::levels::CpuVendor;

/// Load address of the program; its variables are at [`DATA`].
const ENTRY: u64 = 0x40_0000;
const DATA: u64 = 0x60_0000;

// Addresses of the program's variables.
const REGION: u64 = DATA;
const SREGS: u64 = DATA + 0x100;
const REGS: u64 = DATA + 0x300;
const DATA_BYTES: u64 = 0x1000;

// System call numbers.
const OPEN: u32 = 2;
const MMAP: u32 = 9;
const IOCTL: u32 = 16;
const MADVISE: u32 = 28;
const EXIT: u32 = 60;

const CREATE_VM: u32 = 0xae01;
const GET_RUN_SIZE: u32 = 0xae04;
const GET_SUPPORTED_CPUID: u32 = 0xc008_ae05;
const SET_CPUID: u32 = 0x4008_ae90;
const CREATE_VCPU: u32 = 0xae41;
const SET_REGION: u32 = 0x4020_ae46;
const RUN: u32 = 0xae80;
const SET_REGS: u32 = 0x4090_ae82;
const GET_SREGS: u32 = 0x8138_ae83;
const SET_SREGS: u32 = 0x4138_ae84;

// Offsets in `struct kvm_run`.
const EXIT_REASON: i32 = 8;
const EXIT_IO: i32 = 2;
const EXIT_HLT: i32 = 5;
const EXIT_MMIO: i32 = 6;
const EXIT_SHUTDOWN: i32 = 8;

/// The guest's code and its memory, below the addresses where a PC has no RAM.
const GUEST_CODE: u64 = 0x1000;
const LOW_BYTES: u64 = 0x8_0000;
/// Memory with pages that the guest has not accessed yet.
pub(crate) const FRESH: u64 = 0x10_0000;

/// The program as an ELF file: its guest does `kind` `count` times. The exit code is 0, or the
/// number of the step that failed.
pub(crate) fn elf(kind: Kind, maker: CpuVendor, count: u32) -> Result<Vec<u8>, IcedError> {
    let code = code(kind, maker, count)?;
    let mut elf = header(code.len() as u64);
    elf.extend_from_slice(&code);
    Ok(elf)
}

fn code(kind: Kind, maker: CpuVendor, count: u32) -> Result<Vec<u8>, IcedError> {
    let guest = kind.code(maker, count)?;
    let pages = if kind == Kind::Page { count } else { 1 };
    let fresh = u64::from(pages) * 4096;
    let mut a = CodeAssembler::new(64)?;
    let (mut path, mut guest_at) = (a.create_label(), a.create_label());
    let mut steps = Steps::new(&mut a);
    let a = &mut a;

    a.lea(rdi, qword_ptr(path))?;
    a.mov(esi, 2)?;
    steps.call(a, OPEN)?;
    a.mov(r12, rax)?;
    ioctl(a, &mut steps, r12, CREATE_VM, 0)?;
    a.mov(r13, rax)?;

    // Two memory regions: one for the guest's code, and one for pages that it accesses once each.
    for (slot, start, bytes) in [(0, 0, LOW_BYTES), (1, FRESH, fresh)] {
        map(a, &mut steps, bytes)?;
        a.mov(r14, rax)?;
        // Small pages that are already allocated: each causes a fault in the guest, but not in the
        // host.
        a.mov(rdi, r14)?;
        a.mov(rsi, bytes)?;
        a.mov(edx, 15)?;
        steps.call(a, MADVISE)?;
        a.mov(rdi, r14)?;
        a.mov(rcx, bytes / 8)?;
        a.mov(eax, 1)?;
        a.rep().stosq()?;
        if slot == 0 {
            a.lea(rsi, qword_ptr(guest_at))?;
            a.lea(rdi, qword_ptr(r14 + GUEST_CODE))?;
            a.mov(ecx, u32::try_from(guest.len()).unwrap_or(u32::MAX))?;
            a.rep().movsb()?;
        }
        a.mov(rbp, REGION)?;
        a.mov(dword_ptr(rbp), slot)?;
        a.mov(dword_ptr(rbp + 4), 0)?;
        for (offset, value) in [(8, start), (16, bytes)] {
            a.mov(rax, value)?;
            a.mov(qword_ptr(rbp + offset), rax)?;
        }
        a.mov(qword_ptr(rbp + 24), r14)?;
        ioctl(a, &mut steps, r13, SET_REGION, REGION)?;
    }

    ioctl(a, &mut steps, r13, CREATE_VCPU, 0)?;
    a.mov(r15, rax)?;
    if kind == Kind::Paging {
        offer_features(a, &mut steps)?;
    }
    ioctl(a, &mut steps, r12, GET_RUN_SIZE, 0)?;
    a.mov(rsi, rax)?;
    a.xor(edi, edi)?;
    a.mov(edx, 3)?;
    // MAP_SHARED
    a.mov(r10d, 1)?;
    a.mov(r8, r15)?;
    a.xor(r9d, r9d)?;
    steps.call(a, MMAP)?;
    a.mov(rbx, rax)?;

    ioctl(a, &mut steps, r15, GET_SREGS, SREGS)?;
    a.mov(rbp, SREGS)?;
    // CS with base 0 and DS with 4 GiB: 24 bytes each, with base, limit, selector, ...,
    // granularity.
    a.mov(qword_ptr(rbp), 0)?;
    a.mov(word_ptr(rbp + 12), 0)?;
    a.mov(dword_ptr(rbp + 24 + 8), -1)?;
    a.mov(byte_ptr(rbp + 24 + 20), 1)?;
    ioctl(a, &mut steps, r15, SET_SREGS, SREGS)?;
    a.mov(rbp, REGS)?;
    a.mov(qword_ptr(rbp + 128), i32::try_from(GUEST_CODE).unwrap_or(0))?;
    a.mov(qword_ptr(rbp + 136), 2)?;
    ioctl(a, &mut steps, r15, SET_REGS, REGS)?;

    let (mut run, mut end) = (a.create_label(), a.create_label());
    a.set_label(&mut run)?;
    ioctl(a, &mut steps, r15, RUN, 0)?;
    a.mov(eax, dword_ptr(rbx + EXIT_REASON))?;
    for reason in [EXIT_IO, EXIT_HLT, EXIT_MMIO] {
        a.cmp(eax, reason)?;
        a.je(run)?;
    }
    steps.next(a)?;
    a.cmp(eax, EXIT_SHUTDOWN)?;
    a.jne(steps.failed)?;
    a.xor(edi, edi)?;
    a.jmp(end)?;
    a.set_label(&mut steps.failed)?;
    a.mov(edi, dword_ptr(DATA + DATA_BYTES - 8))?;
    a.set_label(&mut end)?;
    a.mov(eax, EXIT)?;
    a.syscall()?;
    a.set_label(&mut path)?;
    a.db(b"/dev/kvm\0")?;
    a.set_label(&mut guest_at)?;
    a.db(&guest)?;
    a.assemble(ENTRY + HEADERS)
}

/// The steps of the program, used as exit codes.
struct Steps {
    failed: CodeLabel,
    count: i32,
}

impl Steps {
    fn new(a: &mut CodeAssembler) -> Self {
        Self {
            failed: a.create_label(),
            count: 0,
        }
    }

    fn next(&mut self, a: &mut CodeAssembler) -> Result<(), IcedError> {
        self.count += 1;
        a.mov(dword_ptr(DATA + DATA_BYTES - 8), self.count)
    }

    /// A system call that must succeed.
    fn call(&mut self, a: &mut CodeAssembler, number: u32) -> Result<(), IcedError> {
        self.next(a)?;
        a.mov(eax, number)?;
        a.syscall()?;
        a.test(rax, rax)?;
        a.js(self.failed)
    }
}

fn ioctl(
    a: &mut CodeAssembler,
    steps: &mut Steps,
    file: AsmRegister64,
    request: u32,
    argument: u64,
) -> Result<(), IcedError> {
    a.mov(rdi, file)?;
    a.mov(esi, request)?;
    a.mov(rdx, argument)?;
    steps.call(a, IOCTL)
}

/// Gives the guest all CPUID features that KVM supports; 64-bit mode is one of them.
fn offer_features(a: &mut CodeAssembler, steps: &mut Steps) -> Result<(), IcedError> {
    // A header of 8 bytes, followed by 40 bytes per entry.
    const ENTRIES: i32 = 200;
    map(a, steps, 8192)?;
    a.mov(rbp, rax)?;
    a.mov(dword_ptr(rbp), ENTRIES)?;
    for (file, request) in [(r12, GET_SUPPORTED_CPUID), (r15, SET_CPUID)] {
        a.mov(rdi, file)?;
        a.mov(esi, request)?;
        a.mov(rdx, rbp)?;
        steps.call(a, IOCTL)?;
    }
    Ok(())
}

/// Memory of the program itself.
fn map(a: &mut CodeAssembler, steps: &mut Steps, bytes: u64) -> Result<(), IcedError> {
    a.xor(edi, edi)?;
    a.mov(rsi, bytes)?;
    a.mov(edx, 3)?;
    // MAP_PRIVATE | MAP_ANONYMOUS
    a.mov(r10d, 0x22)?;
    a.mov(r8, -1i64)?;
    a.xor(r9d, r9d)?;
    steps.call(a, MMAP)
}

/// Creates an ELF header, and program headers for the code and the variables.
fn header(length: u64) -> Vec<u8> {
    let mut bytes = b"\x7fELF\x02\x01\x01".to_vec();
    bytes.resize(16, 0);
    bytes.extend([2, 0, 62, 0, 1, 0, 0, 0]);
    for field in [ENTRY + HEADERS, 64, 0] {
        bytes.extend(field.to_le_bytes());
    }
    bytes.extend([0, 0, 0, 0, 64, 0, 56, 0, 2, 0, 64, 0, 0, 0, 0, 0]);
    let code = HEADERS + length;
    // PT_LOAD: readable and executable, then readable and writable.
    for (rights, start, in_file, in_memory) in [(5, ENTRY, code, code), (6, DATA, 0, DATA_BYTES)] {
        bytes.extend([1, 0, 0, 0, rights, 0, 0, 0]);
        for field in [0, start, start, in_file, in_memory, 4096] {
            bytes.extend(field.to_le_bytes());
        }
    }
    bytes
}

/// Size of the three headers in bytes.
const HEADERS: u64 = 64 + 2 * 56;
