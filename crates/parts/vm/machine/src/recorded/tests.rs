use std::io;

use guest_boot::kernel::{ElfEntry, Guest, Loader, allocate_ram};
use guest_boot::{StartState, greeting};
use pc_board::{BoardConfig, Chipset, Outcome};
use vm_replay::Header;

use super::*;
use crate::dbt::CpuModel;
use crate::machine::Machine;

/// Builds a machine whose guest polls the serial port and mixes each byte that it reads into RBX.
fn machine() -> (DbtEngine, Board) {
    machine_with(&[
        0xb9, 0xe8, 0x03, 0x00, 0x00, // poll: mov ecx, 1000
        0xff, 0xc9, 0x75, 0xfc, // wait: dec ecx; jnz wait
        0x66, 0xba, 0xfd, 0x03, 0xec, // mov dx, 0x3fd; in al, dx
        0xa8, 0x01, 0x74, 0xee, // test al, 1; jz poll
        0x66, 0xba, 0xf8, 0x03, 0xec, // mov dx, 0x3f8; in al, dx
        0x48, 0x01, 0xc3, 0x48, 0xc1, 0xc3, 0x05, // add rbx, rax; rol rbx, 5
        0xeb, 0xe0, // jmp poll
    ])
}

fn machine_with(code: &[u8]) -> (DbtEngine, Board) {
    let mut kernel = greeting("room for the code");
    kernel.bytes[120..120 + code.len()].copy_from_slice(code);
    let ram = allocate_ram(4 << 20).unwrap();
    let guest = Guest {
        kernel: &kernel,
        initrd: None,
        command_line: "",
        entry: ElfEntry::Auto,
        acpi: None,
    };
    let start: StartState = Loader::new(guest).load(&ram).unwrap();
    let board = Board::new(BoardConfig::new(4 << 20, Box::new(io::sink())));
    let engine = DbtEngine::new(&ram, &start, Chipset::Acpi, CpuModel::Default).unwrap();
    (engine, board)
}

#[test]
fn replay_reproduces_console_input() {
    let (mut engine, mut board) = machine();
    let mut recording = Recording::new(&Header::default());
    for text in ["a", "bcd", "", "e"] {
        recording.run(&mut engine, &mut board, Duration::from_millis(3));
        recording.type_in(&mut engine, &mut board, text.as_bytes());
    }
    recording.run(&mut engine, &mut board, Duration::from_millis(3));
    recording.end(&mut engine, &mut board).unwrap();
    let log = recording.take();
    let last = engine.ticks();

    let (mut engine, mut board) = machine();
    let mut replay = Replay::new(log.clone()).unwrap();
    assert_eq!(replay.last_tick(), last);
    let half = replay.run_to(&mut engine, &mut board, last / 2).unwrap();
    assert_eq!((half, engine.ticks()), (ReplayOutcome::Paused, last / 2));
    let end = replay.run_to(&mut engine, &mut board, u64::MAX).unwrap();
    assert_eq!(end, ReplayOutcome::End { same: Some(true) });

    // A replay that starts from a different initial state must not report a match.
    let (mut engine, mut board) = machine();
    board.push_input(b"z");
    let mut replay = Replay::new(log).unwrap();
    let end = replay.run_to(&mut engine, &mut board, u64::MAX).unwrap();
    assert_ne!(end, ReplayOutcome::End { same: Some(true) });
}

#[test]
#[should_panic = "RDRAND from the host"]
fn recording_rejects_unseeded_rdrand() {
    let (engine, mut board) = machine();
    let mut engine = engine
        .with_rdrand(x86_dbt::cpuid::RandomSource::Host)
        .unwrap();
    Recording::new(&Header::default()).run(&mut engine, &mut board, Duration::ZERO);
}

#[test]
fn log_version_selects_invlpg_behaviour() {
    let code = [
        0x8a, 0x04, 0x25, 0x00, 0x10, 0x30, 0x00, // mov al, [0x30_1000]
        0x0f, 0x01, 0x3c, 0x25, 0x00, 0x20, 0x30, 0x00, // invlpg [0x30_2000]: same large page
        0xfa, 0xf4, // cli; hlt
    ];
    for (is_legacy, minor, is_same) in [(true, 1, true), (false, 2, true), (true, 2, false)] {
        let (mut engine, mut board) = machine_with(&code);
        engine
            .all_processors()
            .for_each(|cpu| cpu.mmu_mut().set_legacy_invlpg(is_legacy));
        let mut recording = Recording::new(&Header::default());
        recording.run(&mut engine, &mut board, Duration::from_secs(60));
        recording.end(&mut engine, &mut board).unwrap();
        let mut log = recording.take();
        log[10] = minor;
        let checksum = twox_hash::XxHash3_64::oneshot(&log[..72]);
        log[72..80].copy_from_slice(&checksum.to_le_bytes());

        let (mut engine, mut board) = machine_with(&code);
        let end = Replay::new(log)
            .unwrap()
            .run_to(&mut engine, &mut board, u64::MAX);
        assert_eq!(
            end.unwrap(),
            ReplayOutcome::End {
                same: Some(is_same)
            },
            "1.{minor}"
        );
    }
}

/// The guest has no exception handlers, so UD2 causes a triple fault.
#[test]
fn replay_reproduces_triple_fault() {
    for code in [&[0x0f, 0x0b][..], &[0x90, 0x90, 0x0f, 0x0b]] {
        let (mut engine, mut board) = machine_with(code);
        let mut recording = Recording::new(&Header::default());
        let stop = recording.run(&mut engine, &mut board, Duration::from_secs(60));
        assert_eq!(stop, Stop::Shutdown);
        recording.end(&mut engine, &mut board).unwrap();
        let (mut engine, mut board) = machine_with(code);
        let mut replay = Replay::new(recording.take()).unwrap();
        let end = replay.run_to(&mut engine, &mut board, u64::MAX).unwrap();
        assert_eq!(end, ReplayOutcome::End { same: Some(true) }, "{code:x?}");
    }
}

#[test]
fn replay_reproduces_com4_input() {
    use pc_board::SerialPort;

    let with_port = || {
        let (engine, mut board) = machine();
        let port = SerialPort::com4(Box::new(io::sink()));
        board.add(port).unwrap();
        (engine, board)
    };
    let (mut engine, mut board) = with_port();
    let mut recording = Recording::new(&Header::default());
    recording.run(&mut engine, &mut board, Duration::from_millis(3));
    recording.type_on_com4(&mut engine, &mut board, b"out\n");
    recording.end(&mut engine, &mut board).unwrap();
    let (mut engine, mut board) = with_port();
    let mut replay = Replay::new(recording.take()).unwrap();
    let end = replay.run_to(&mut engine, &mut board, u64::MAX).unwrap();
    assert_eq!(end, ReplayOutcome::End { same: Some(true) });
    assert!(!board.push_input_on("COM5", b"x"));
}

#[test]
fn reverse_execution_reproduces_states() {
    use x86_dbt::debug::StopReason;

    let (mut engine, mut board) = machine();
    let replay = Replay::of_nothing();
    let mut travel = Travel::new(replay, &mut engine, &mut board).unwrap();
    let mut seen = Vec::new();
    for ticks in [1_000, 1_001, 30_000_000, 30_000_007, 60_000_000] {
        travel.run_to(&mut engine, &mut board, ticks).unwrap();
        assert_eq!(engine.ticks(), ticks);
        seen.push((ticks, engine.processor().state()));
    }
    for index in [3, 1, 4, 0, 2, 3, 2] {
        let (ticks, state) = &seen[index];
        travel.go_to(&mut engine, &mut board, *ticks).unwrap();
        assert_eq!(
            (engine.ticks(), &engine.processor().state()),
            (*ticks, state)
        );
    }
    // `in al, dx` is at offset 13 of the loop, and runs once every 2,006 instructions.
    let at = 0x10_0078 + 13;
    let now = engine.ticks();
    engine.processor().debug_mut().set_breakpoints(&[at]);
    let stop = travel.back_to_stop(&mut engine, &mut board).unwrap();
    assert_eq!(stop, Some(StopReason::Address(at)));
    let here = engine.ticks();
    assert!(here < now && now - here < 2_100, "{here} before {now}");
    let played = travel
        .run_to(&mut engine, &mut board, now + 10_000)
        .unwrap();
    assert_eq!(played, ReplayOutcome::Break(StopReason::Address(at)));
    assert!(engine.ticks() > here);
}

#[test]
fn reverse_execution_rewinds_console() {
    let mut machine = Machine::builder(greeting("one two three")).build().unwrap();
    let mut travel = Replay::of_nothing().travel(&mut machine).unwrap();
    travel.on(&mut machine).run_to(20).unwrap();
    let before = machine.console();
    assert!(!before.is_empty() && !before.contains("three"), "{before}");
    let ended = ReplayOutcome::Stopped(Stop::Outcome(Outcome::DebugExit(0)));
    assert_eq!(travel.on(&mut machine).run_to(u64::MAX).unwrap(), ended);
    assert_eq!(machine.console(), "one two three");
    assert_eq!(machine.exit_code(), Some(0));
    travel.on(&mut machine).go_to(20).unwrap();
    assert_eq!((machine.console(), machine.exit_code()), (before, None));
    machine.run_to_end().unwrap();
    assert_eq!(machine.console(), "one two three");
}
