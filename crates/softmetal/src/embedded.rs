//! The embedded guest: 64-bit code that computes a checksum, prints the verdict, and powers off.

use machine::boot::layout::{ACPI_PM, COM1, S5_SLEEP_TYPE};

/// The embedded guest's approximate instruction count, in millions.
pub(crate) const MILLIONS: u32 = 50;
/// The message that the guest prints if its checksum is correct.
pub(crate) const RIGHT: &str = "softmetal: the sum is right\n";
pub(crate) const WRONG: &str = "softmetal: the sum is wrong\n";
const ENTRY: u64 = 0x10_0000;

/// The program as an ELF image.
pub(crate) fn elf() -> Vec<u8> {
    let code = embedded_guest_code();
    let mut elf = header(code.len() as u64);
    elf.resize(CODE_OFFSET, 0);
    elf.extend_from_slice(&code);
    elf
}

/// Each iteration has five instructions.
const ITERATIONS: u32 = MILLIONS * 1_000_000 / 5;

fn embedded_guest_code() -> Vec<u8> {
    // `TO_RIGHT` and `to_wrong` are the RIP-relative offsets of the two messages. Each is measured
    // from the end of the LEA instruction that loads the message's address.
    const TO_RIGHT: u8 = 39;
    let to_wrong = u8::try_from(27 + RIGHT.len() + 1).expect("a short text");
    let [a, b, c, d] = ITERATIONS.to_le_bytes();
    let [low, high] = COM1.to_le_bytes();
    let [pm_low, pm_high] = (ACPI_PM + 4).to_le_bytes();
    // PM1a control: SLP_TYP and SLP_EN (ACPI 6.5, 4.8.3.2.1).
    let [off_low, off_high] = (u16::from(S5_SLEEP_TYPE) << 10 | 1 << 13).to_le_bytes();
    let mut code = vec![
        0xb9, a, b, c, d, // mov ecx, TURNS
        0x31, 0xc0, // xor eax, eax
        0x31, 0xdb, // xor ebx, ebx
        0x48, 0x01, 0xc8, // turn: add rax, rcx
        0x48, 0x31, 0xc3, // xor rbx, rax
        0x48, 0xc1, 0xc3, 7, // rol rbx, 7
        0xff, 0xc9, // dec ecx
        0x75, 0xf2, // jnz turn
        0x48, 0xba, // mov rdx, what comes out
    ];
    code.extend(expected_sum().to_le_bytes());
    code.extend([
        0x48, 0x8d, 0x35, TO_RIGHT, 0, 0, 0, // lea rsi, RIGHT
        0x48, 0x39, 0xd3, // cmp rbx, rdx
        0x74, 7, // je print
        0x48, 0x8d, 0x35, to_wrong, 0, 0, 0, // lea rsi, WRONG
        0xba, low, high, 0, 0,    // print: mov edx, COM1
        0xac, // next: lodsb
        0x84, 0xc0, // test al, al
        0x74, 3,    // jz off
        0xee, // out dx, al
        0xeb, 0xf8, // jmp next
        0xba, pm_low, pm_high, 0, 0, // off: mov edx, PM1a control
        0xb8, off_low, off_high, 0, 0, // mov eax, S5
        0x66, 0xef, // out dx, ax
        0xfa, 0xf4, // cli; hlt: a machine without ACPI ends here
    ]);
    for text in [RIGHT, WRONG] {
        code.extend(text.as_bytes());
        code.push(0);
    }
    code
}

/// The value of RBX after the loop.
fn expected_sum() -> u64 {
    let (mut sum, mut mixed) = (0u64, 0u64);
    for n in (1..=u64::from(ITERATIONS)).rev() {
        sum = sum.wrapping_add(n);
        mixed = (mixed ^ sum).rotate_left(7);
    }
    mixed
}

/// An ELF header and one program header for `length` bytes at [`ENTRY`].
fn header(length: u64) -> Vec<u8> {
    let mut bytes = b"\x7fELF\x02\x01\x01".to_vec();
    bytes.resize(16, 0);
    bytes.extend_from_slice(&[2, 0, 62, 0, 1, 0, 0, 0]);
    for field in [ENTRY, 64, 0] {
        bytes.extend_from_slice(&field.to_le_bytes());
    }
    bytes.extend_from_slice(&[0, 0, 0, 0, 64, 0, 56, 0, 1, 0, 64, 0, 0, 0, 0, 0]);
    // PT_LOAD, readable and executable.
    bytes.extend_from_slice(&[1, 0, 0, 0, 5, 0, 0, 0]);
    for field in [CODE_OFFSET as u64, ENTRY, ENTRY, length, length, 4096] {
        bytes.extend_from_slice(&field.to_le_bytes());
    }
    bytes
}

const CODE_OFFSET: usize = 4096;
