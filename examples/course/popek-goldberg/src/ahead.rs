//! Shows why a translator cannot work ahead of time: compares the sensitive instructions that a
//! scan finds in small programs with those that a processor executes.

use std::io::{Write, stdout};

use anyhow::{Context, Result, bail};
use comfy_table::{Table, presets};
use popek_goldberg::{Environment, Finding, scan};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, Features, Isolated, Ram, Segment, Vendor};

const CODE: u64 = 0x1000;
const STACK: u64 = 0x800;
const HLT: u8 = 0xf4;
const STEPS_MAX: usize = 100;

/// The scan takes all code for 32-bit code.
const SCANNED_BITS: u32 = 32;

/// Each program with the mode in which it runs. All end at a HLT.
const PROGRAMS: [(&str, u32, &[u8]); 6] = [
    // pushfd
    ("plain code", 32, b"\x9c\xf4"),
    // jmp +1; db 0x9d
    ("data between code", 32, b"\xeb\x01\x9d\xf4"),
    // jmp +1; mov al, 0x9c
    ("a jump into an instruction", 32, b"\xeb\x01\xb0\x9c\xf4"),
    // mov byte [0x1009], 0x9c; jmp +0; nop
    (
        "code that is patched",
        32,
        b"\xc6\x05\x09\x10\0\0\x9c\xeb\0\x90\xf4",
    ),
    // mov dword [0x2000], 0xf49c; jmp 0x2000
    (
        "a module that is loaded",
        32,
        b"\xc7\x05\0\x20\0\0\x9c\xf4\0\0\xe9\xf1\x0f\0\0",
    ),
    // mov ax, 0; pushf; nop: as 32-bit code the first instruction is two bytes longer.
    ("code that runs in 16-bit mode", 16, b"\xb8\0\0\x9c\x90\xf4"),
];

/// Prints both lists for each program.
pub(crate) fn compare() -> Result<()> {
    writeln!(
        stdout(),
        "A static translator must find each sensitive instruction before the program runs; a \
         dynamic one sees what is executed."
    )?;
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["program", "found ahead", "executed", "static translation"]);
    for (name, bits, code) in PROGRAMS {
        let found: Vec<_> = scan(code, CODE, SCANNED_BITS).filter(is_silent).collect();
        let executed = executed(code, bits).context(name)?;
        let verdict = if executed.iter().any(|one| !found.contains(one)) {
            "misses an instruction"
        } else if found.iter().any(|one| !executed.contains(one)) {
            "overwrites data"
        } else {
            "is right"
        };
        table.add_row([name, &listed(&found), &listed(&executed), verdict]);
    }
    writeln!(stdout(), "{table}")?;
    Ok(())
}

fn is_silent(finding: &Finding) -> bool {
    finding.entry.violates_in(Environment::DEPRIVILEGED)
}

/// Runs `code` step by step, and decodes each instruction just before it is executed.
fn executed(code: &[u8], bits: u32) -> Result<Vec<Finding>> {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x1_0000)])?;
    memory.write_slice(code, GuestAddress(CODE))?;
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
    let mut cpu = Cpu::new(cpuid, Ram::new(memory.clone())?)?;
    let mut state = cpu.state();
    state.segments = [Segment::real(0); 6];
    if bits == 32 {
        state.cr0 = 0x11;
        state.segments = [Segment::flat(0x10, 0xc000); 6];
        state.segments[1] = Segment::flat(0x08, 0xc008);
    }
    (state.registers.rip, state.registers.gpr[4]) = (CODE, STACK);
    cpu.set_state(&state);
    let mut findings = Vec::new();
    for _ in 0..STEPS_MAX {
        let rip = cpu.registers().rip;
        let bytes: [u8; 15] = memory.read_obj(GuestAddress(rip))?;
        if bytes[0] == HLT {
            return Ok(findings);
        }
        let here = scan(&bytes, rip, bits).take_while(|finding| finding.address == rip);
        findings.extend(here.filter(is_silent));
        cpu.debug_mut().step(&mut Isolated);
    }
    bail!("it does not end within {STEPS_MAX} instructions")
}

fn listed(findings: &[Finding]) -> String {
    let named = |finding: &Finding| format!("{} at {:#x}", finding.text, finding.address);
    match findings {
        [] => "none".to_owned(),
        _ => findings.iter().map(named).collect::<Vec<_>>().join(", "),
    }
}
