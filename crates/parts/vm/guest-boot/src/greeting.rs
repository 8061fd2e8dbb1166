//! A minimal guest for testing a machine.

use crate::kernel::KernelImage;
use crate::layout::COM1;

/// Creates a kernel that prints `text` on the serial port and then writes 0 to the debug-exit port.
#[must_use]
pub fn greeting(text: &str) -> KernelImage {
    let [low, high] = COM1.to_le_bytes();
    let mut code = vec![
        0x48, 0x8d, 0x35, 21, 0, 0, 0, // lea rsi, [rip + 21]: the text
        0x66, 0xba, low, high, // mov dx, COM1
        0xac, // next: lodsb
        0x84, 0xc0, // test al, al
        0x74, 3,    // jz end
        0xee, // out dx, al
        0xeb, 0xf8, // jmp next
        0x66, 0xba, 0xf4, 0, // end: mov dx, 0xf4
        0x30, 0xc0, // xor al, al
        0xee, // out dx, al
        0xf4, 0xf4, // hlt, twice
    ];
    code.extend(text.bytes().filter(|&byte| byte != 0));
    code.push(0);
    let mut bytes = header(code.len() as u64);
    bytes.extend(code);
    KernelImage {
        name: "greeting".into(),
        bytes,
    }
}

/// An ELF header with one program header for the following `length` bytes.
fn header(length: u64) -> Vec<u8> {
    let mut bytes = b"\x7fELF\x02\x01\x01".to_vec();
    bytes.resize(16, 0);
    bytes.extend([2, 0, 62, 0, 1, 0, 0, 0]);
    for field in [START + HEADERS, 64, 0] {
        bytes.extend(field.to_le_bytes());
    }
    bytes.extend([0, 0, 0, 0, 64, 0, 56, 0, 1, 0, 64, 0, 0, 0, 0, 0]);
    // PT_LOAD, readable and executable.
    bytes.extend([1, 0, 0, 0, 5, 0, 0, 0]);
    let all = HEADERS + length;
    for field in [0, START, START, all, all, 4096] {
        bytes.extend(field.to_le_bytes());
    }
    bytes
}

/// The load address.
const START: u64 = 0x10_0000;
/// Length of the two headers in bytes.
const HEADERS: u64 = 64 + 56;
