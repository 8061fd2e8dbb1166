//! Runs a small DOS program in real mode. Hooks provide DOS's services and allocate memory on first
//! use, and the program handles its own exceptions.
//!
//! `cargo run --release -p x86-dbt --example dos -- [PROGRAM.COM]`

use std::cell::{Cell, RefCell};
use std::io::Write;
use std::process::ExitCode;

use x86_dbt::emulator::{
    Action, CaughtException, Emulator, Mode, PAGE_SIZE, Protection, Register, SegmentRegister,
    SystemCall,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The program's segment. It begins with the PSP, and the code follows at [`ENTRY`].
const SEGMENT: u16 = 0x1000;
const SEGMENT_SIZE: u64 = 0x1_0000;
const ENTRY: u64 = 0x100;
const CONVENTIONAL_MEMORY: u64 = 640 << 10;
const INSTRUCTIONS_MAX: u64 = 1_000_000_000;

/// Installs a handler for #DE, stores 3 in another segment, and divides by zero. The handler prints
/// a line, and exits with the stored value.
const SAMPLE: &[&[u8]] = &[
    b"\xb8\x00\x25\xba\x14\x01\xcd\x21", // mov ax, 0x2500; mov dx, handler; int 0x21
    b"\x68\x00\x80\x07\x26\xc6\x07\x03", // push 0x8000; pop es; mov byte [es:bx], 3
    b"\x31\xc9\xf7\xf1",                 // xor cx, cx; div cx
    b"\xb4\x09\xba\x22\x01\xcd\x21",     // handler: mov ah, 9; mov dx, text; int 0x21
    b"\x26\x8a\x07\xb4\x4c\xcd\x21",     // mov al, [es:bx]; mov ah, 0x4c; int 0x21
    b"Divide overflow\r\n$",             // text
];

fn load(emulator: &mut Emulator<'_>, program: &[u8]) -> Result<()> {
    use SegmentRegister::{Cs, Ds, Es, Ss};
    let base = u64::from(SEGMENT) << 4;
    emulator.map(0, PAGE_SIZE, Protection::all())?;
    emulator.map(base, SEGMENT_SIZE, Protection::all())?;
    // The stack holds a zero, so a program that returns reaches the PSP's INT 0x20.
    emulator.write(base, b"\xcd\x20")?;
    emulator.write(base + ENTRY, program)?;
    for register in [Cs, Ds, Es, Ss] {
        emulator.load_segment(register, SEGMENT)?;
    }
    emulator.set_register(Register::Rsp, SEGMENT_SIZE - 2);
    emulator.set_register(Register::Rip, ENTRY);
    Ok(())
}

/// Serves a software interrupt. Returns the exit code if the program ends.
fn serve(emulator: &mut Emulator<'_>, call: SystemCall, out: &mut dyn Write) -> Result<Option<u8>> {
    let [al, ah, ..] = emulator.register(Register::Rax).to_le_bytes();
    let [dl, dh, ..] = emulator.register(Register::Rdx).to_le_bytes();
    let ds = emulator.state().segments[SegmentRegister::Ds as usize];
    match (call, ah) {
        (SystemCall::Interrupt(0x20), _) => return Ok(Some(0)),
        (SystemCall::Interrupt(0x21), 0x4c) => return Ok(Some(al)),
        (SystemCall::Interrupt(0x21), 0x02) => out.write_all(&[dl])?,
        (SystemCall::Interrupt(0x21), 0x09) => {
            for offset in u16::from_le_bytes([dl, dh]).into()..SEGMENT_SIZE {
                match &emulator.read_vec(ds.base + offset, 1)?[..] {
                    b"$" => break,
                    character => out.write_all(character)?,
                }
            }
        }
        (SystemCall::Interrupt(0x21), 0x25) => {
            let pointer = [[dl, dh], ds.selector.to_le_bytes()];
            emulator.write(u64::from(al) * 4, pointer.as_flattened())?;
        }
        _ => return Err(format!("{call:x?} with AH={ah:#x} is not provided").into()),
    }
    Ok(None)
}

fn enter_handler(emulator: &mut Emulator<'_>, exception: CaughtException) -> Result<()> {
    let vector = exception.vector as u8;
    if emulator.read_vec(u64::from(vector) * 4, 4)? == [0; 4] {
        return Err(format!("the program has no handler for {:?}", exception.vector).into());
    }
    emulator.set_register(Register::Rip, exception.return_address);
    Ok(emulator.deliver_interrupt(vector, None)?)
}

/// Runs a COM file, and returns its exit code.
fn run(program: &[u8], out: impl Write) -> Result<u8> {
    let (out, end) = (RefCell::new(out), Cell::new(None));
    let stop_with = |result: Option<Result<u8>>| {
        let action = result.as_ref().map_or(Action::Continue, |_| Action::Stop);
        end.set(result);
        action
    };
    let mut emulator = Emulator::new(Mode::Real)?;
    load(&mut emulator, program)?;
    emulator.add_system_call_hook(|emulator, call, _| {
        stop_with(serve(emulator, call, &mut *out.borrow_mut()).transpose())
    });
    emulator.add_exception_hook(|emulator, exception| {
        stop_with(enter_handler(emulator, exception).err().map(Err))
    });
    // A fault whose page stays unmapped recurs, and ends the run.
    emulator.add_memory_fault_hook(|emulator, fault| {
        if fault.address < CONVENTIONAL_MEMORY {
            let _ = emulator.map(
                fault.address & !(PAGE_SIZE - 1),
                PAGE_SIZE,
                Protection::all(),
            );
        }
    });
    let exit = emulator.run(INSTRUCTIONS_MAX);
    end.take().ok_or_else(|| exit.to_string())?
}

fn main() -> Result<ExitCode> {
    let program = std::env::args_os().nth(1).map(std::fs::read).transpose()?;
    run(
        &program.unwrap_or_else(|| SAMPLE.concat()),
        std::io::stdout(),
    )
    .map(ExitCode::from)
}

#[test]
fn program_handles_its_exception_and_gets_memory_on_demand() {
    let mut out = Vec::new();
    assert_eq!(run(&SAMPLE.concat(), &mut out).unwrap(), 3);
    assert_eq!(out, b"Divide overflow\r\n");
}

#[test]
fn what_is_not_provided_ends_the_run() {
    let end = |program: &[u8]| run(program, std::io::sink()).map_err(|error| error.to_string());
    assert_eq!(end(b"\xc3"), Ok(0));
    assert!(end(b"\x0f\x0b").unwrap_err().contains("InvalidOpcode"));
    assert!(end(b"\xcd\x10").unwrap_err().contains("not provided"));
    // push 0xb800; pop ds; mov [bx], al
    assert!(
        end(b"\x68\x00\xb8\x1f\x88\x07")
            .unwrap_err()
            .contains("0xb8000")
    );
}
