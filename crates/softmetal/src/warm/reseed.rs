//! Fresh random numbers for a restored kernel that has no `vmgenid` driver.

use std::fmt::Write;

use anyhow::Result;

use crate::payload;

/// Returns shell commands that mix in a seed from the host. Linux would use it only a minute later,
/// and busybox has no applet for the ioctl that applies it at once.
pub(super) fn script() -> Result<String> {
    let seed = escaped(&payload::random::<32>()?);
    let program = escaped(&program());
    Ok(format!(
        "printf '{seed}' > /dev/urandom\nprintf '{program}' > /reseed\n\
         chmod +x /reseed\n/reseed < /dev/urandom\nrm /reseed\n"
    ))
}

fn escaped(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "\\{byte:o}");
        text
    })
}

/// An ELF executable that calls `ioctl(0, RNDRESEEDCRNG)`.
fn program() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    const CODE: &[u8] = &[
        0x31, 0xff, // xor edi, edi
        0xbe, 0x07, 0x52, 0, 0, // mov esi, RNDRESEEDCRNG
        0xb8, 16, 0, 0, 0, // mov eax, SYS_ioctl
        0x0f, 0x05, // syscall
        0xb8, 60, 0, 0, 0, // mov eax, SYS_exit
        0x0f, 0x05, // syscall
    ];
    let size = HEADERS + CODE.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // ET_EXEC, EM_X86_64 and the version; the entry point and the offsets of both tables; no flags,
    // and the sizes and numbers of the headers.
    file.extend([2, 62, 1, 0].map(u16::to_le_bytes).concat());
    file.extend([BASE + HEADERS, 64, 0].map(u64::to_le_bytes).concat());
    file.extend([0, 0, 64, 56, 1, 0, 0, 0].map(u16::to_le_bytes).concat());
    // PT_LOAD of the whole file, readable and executable.
    file.extend([1, 5].map(u32::to_le_bytes).concat());
    file.extend(
        [0, BASE, BASE, size, size, 4096]
            .map(u64::to_le_bytes)
            .concat(),
    );
    file.extend(CODE);
    file
}
