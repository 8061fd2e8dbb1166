//! Measures the overhead of replicating a CPU-bound guest:
//! `cargo run --release -p machine --example replication`.
//!
//! The same guest runs unreplicated, as the primary and as the backup, interleaved. Each result is
//! this thread's CPU time in the best round.

use std::error::Error;
use std::time::Duration;

use iced_x86::code_asm::*;
use machine::boot::StartState;
use machine::kernel::{ElfEntry, Guest, Loader, Ram, allocate_ram};
use machine::replay::{LogSegment, Replicated, RunOutcome};
use machine::vm_replay::Header;
use machine::{Machine, greeting};

const ROUNDS: usize = 9;
/// Instructions per measurement round.
const ROUND_TICKS: u64 = 300_000_000;
/// Instructions per log segment (about 10 ms).
const SEGMENT_TICKS: u64 = 5_000_000;
/// Instructions between checks for guest output.
const SLICE: u64 = 200_000;

fn main() -> Result<(), Box<dyn Error>> {
    let (ram, start) = load()?;
    let (mut alone, _) = build_replicated_machine(ram, start)?;
    let (ram, start) = load()?;
    let (mut first, mut primary) = build_replicated_machine(ram, start)?;
    primary.on(&mut first).part()?;
    let copy = first.save()?;
    let (mut second, mut backup) =
        build_replicated_machine(copy.allocate_ram()?, StartState::reset())?;
    let (engine, board) = second.parts_mut();
    copy.put(engine, board)?;
    backup.join_at(&primary.on(&mut first).sync_point());

    let mut best = [f64::MAX; 3];
    let mut log = 0;
    for _ in 0..ROUNDS {
        let mut parts = Vec::new();
        let times = [
            measure_cpu_seconds(|| {
                alone.run_for(ROUND_TICKS);
                Ok(())
            })?,
            measure_cpu_seconds(|| {
                parts = run_primary(&mut primary, &mut first)?;
                Ok(())
            })?,
            measure_cpu_seconds(|| run_backup(&mut backup, &mut second, &parts))?,
        ];
        log = parts.iter().map(|part| part.bytes.len()).sum();
        for (best, time) in best.iter_mut().zip(times) {
            *best = best.min(time);
        }
    }
    let [alone, primary, backup] = best;
    let more = |time: f64| (time / alone - 1.0) * 100.0;
    eprintln!(
        "by itself      {:.3} ns for an instruction",
        alone / 3e8 * 1e9
    );
    eprintln!("with its log   {:+.1} %", more(primary));
    eprintln!("as the backup  {:+.1} %", more(backup));
    eprintln!(
        "the log        {log} bytes for {} million instructions",
        ROUND_TICKS / 1_000_000
    );
    Ok(())
}

fn run_primary(
    replicated: &mut Replicated,
    machine: &mut Machine,
) -> Result<Vec<LogSegment>, Box<dyn Error>> {
    let mut replicated = replicated.on(machine);
    let mut parts = Vec::new();
    for _ in 0..ROUND_TICKS / SEGMENT_TICKS {
        for _ in 0..SEGMENT_TICKS / SLICE {
            let ran = replicated.run(SLICE, Duration::ZERO);
            assert_eq!(ran, RunOutcome::GoesOn, "the guest computes for ever");
        }
        parts.push(replicated.part()?);
    }
    Ok(parts)
}

fn run_backup(
    replicated: &mut Replicated,
    machine: &mut Machine,
    parts: &[LogSegment],
) -> Result<(), Box<dyn Error>> {
    for part in parts {
        replicated.on(machine).follow(&part.bytes, part.log)?;
    }
    Ok(())
}

/// Returns the CPU time that `action` takes, in seconds.
fn measure_cpu_seconds(
    action: impl FnOnce() -> Result<(), Box<dyn Error>>,
) -> Result<f64, Box<dyn Error>> {
    let now = || -> Result<f64, Box<dyn Error>> {
        let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
        let first = schedstat.split(' ').next().unwrap_or_default();
        Ok(first.parse::<f64>()? / 1e9)
    };
    let before = now()?;
    action()?;
    Ok(now()? - before)
}

fn build_replicated_machine(
    ram: Ram,
    start: StartState,
) -> Result<(Machine, Replicated), Box<dyn Error>> {
    let replicated = Replicated::new(&Header {
        ns_per_tick: 2,
        ..Header::default()
    });
    let machine = Machine::loaded(ram, start).console(replicated.console());
    Ok((machine.build()?, replicated))
}

/// Loads a guest that computes and writes to scattered addresses.
fn load() -> Result<(Ram, StartState), Box<dyn Error>> {
    let mut code = CodeAssembler::new(64)?;
    let mut again = code.create_label();
    code.mov(edi, 0x20_0000)?;
    code.set_label(&mut again)?;
    code.imul_3(rax, rax, 0x0003_43fd)?;
    code.add(rax, 0x0026_9ec3)?;
    code.mov(ecx, eax)?;
    code.shr(ecx, 12)?;
    code.xor(qword_ptr(rdi + rcx), rax)?;
    code.jmp(again)?;
    let code = code.assemble(0)?;
    let mut kernel = greeting("room for the code, which is short");
    kernel.bytes[120..120 + code.len()].copy_from_slice(&code);
    let ram = allocate_ram(MEMORY)?;
    let guest = Guest {
        kernel: &kernel,
        initrd: None,
        command_line: "",
        entry: ElfEntry::Auto,
        acpi: None,
    };
    let start = Loader::new(guest).load(&ram)?;
    Ok((ram, start))
}

const MEMORY: u64 = 16 << 20;
