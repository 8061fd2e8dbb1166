//! Injects a bug into the driver for the fuzzer to find.

use anyhow::{Result, ensure};

use crate::guest::Target;

/// The kind of bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Fault {
    /// Executes an invalid instruction, like `BUG()`.
    InvalidInstruction,
    /// Reads memory after freeing it. The kernel itself does not detect this.
    UseAfterFree,
    /// Frees memory twice.
    DoubleFree,
    /// Writes after the end of an object. The kernel itself does not detect this.
    OutOfBounds,
}

/// Adds the bug to the driver's `receive_buf`. It is triggered by a frame whose payload starts with
/// "BUG".
///
/// Each kernel function starts with a five-byte ftrace NOP. This function replaces that NOP with a
/// call to the injected code, which it places in the unused end of the driver's last code page.
///
/// # Errors
///
/// If this kernel's driver differs from the expected one.
pub fn plant(target: &mut Target, fault: Fault) -> Result<()> {
    let function = target.function_address("receive_buf")?;
    let patch_address = target.function_address(NAME)?;
    let allocate = target.function_address("__kmalloc");
    let allocate = allocate.or_else(|_| target.function_address("__kmalloc_noprof"))?;
    let code = assemble_fault_code(
        fault,
        patch_address,
        allocate,
        target.function_address("kfree")?,
    )?;
    let processor = target.machine.processor();
    let mut found = [0xcc; PATCH_SIZE];
    let read = processor.read_linear(patch_address, &mut found);
    ensure!(
        read == PATCH_SIZE && (found == [0; PATCH_SIZE] || found == [0xcc; PATCH_SIZE]),
        "there is not enough space after the driver's code"
    );
    let mut start = [0; 5];
    processor.read_linear(function, &mut start);
    ensure!(
        start == [0x0f, 0x1f, 0x44, 0, 0],
        "receive_buf does not start like a function that can be traced"
    );
    ensure!(
        processor.write_linear(patch_address, &code) == code.len()
            && processor.write_linear(function, &encode_call(function, patch_address)?) == 5,
        "the driver's code is not in memory"
    );
    target.replace_checkpoint()
}

/// Encodes an x86 `call` instruction that is located at address `from` and jumps to `to`.
fn encode_call(from: u64, to: u64) -> Result<[u8; 5]> {
    let distance = i32::try_from(to.wrapping_sub(from + 5).cast_signed())?;
    let [a, b, c, d] = distance.to_le_bytes();
    Ok([0xe8, a, b, c, d])
}

/// Assembles the injected code, which compares the payload with "BUG" byte by byte. On entry, RDX
/// points to the frame behind the virtio header.
fn assemble_fault_code(fault: Fault, at: u64, allocate: u64, free: u64) -> Result<Vec<u8>> {
    const HEADERS: u8 = 12 + 14;
    let mut code = Vec::new();
    for (at, byte) in (HEADERS..).zip(*b"BUG") {
        // cmp byte [rdx + at], byte; je +1 (skips the ret); ret
        code.extend([0x80, 0x7a, at, byte, 0x74, 1, 0xc3]);
    }
    if fault == Fault::InvalidInstruction {
        // ud2
        code.extend([0x0f, 0x0b]);
        return Ok(code);
    }
    let call = |code: &mut Vec<u8>, to| {
        let call = encode_call(at + code.len() as u64, to)?;
        code.extend(call);
        anyhow::Ok(())
    };
    // push the arguments of receive_buf: rdi, rsi, rdx, rcx, r8, r9
    code.extend([0x57, 0x56, 0x52, 0x51, 0x41, 0x50, 0x41, 0x51]);
    // mov edi, 40; xor esi, esi
    code.extend([0xbf, 40, 0, 0, 0, 0x31, 0xf6]);
    call(&mut code, allocate)?;
    if fault == Fault::OutOfBounds {
        // mov byte [rax + 40], 1
        code.extend([0xc6, 0x40, 40, 1]);
    } else {
        // push rax twice, to keep the stack aligned to 16 bytes; mov rdi, rax
        code.extend([0x50, 0x50, 0x48, 0x89, 0xc7]);
        call(&mut code, free)?;
        // pop rax; pop rdi
        code.extend([0x58, 0x5f]);
        match fault {
            Fault::DoubleFree => call(&mut code, free)?,
            // mov al, [rax + 8]
            _ => code.extend([0x8a, 0x40, 8]),
        }
    }
    // pop the arguments again; ret
    code.extend([0x41, 0x59, 0x41, 0x58, 0x59, 0x5a, 0x5e, 0x5f, 0xc3]);
    Ok(code)
}

/// Name of the new code in reports.
pub(crate) const NAME: &str = "planted_fault";
/// The maximum length of the new code.
pub(crate) const PATCH_SIZE: usize = 96;
