//! Checks that the names exported by release f8814f3 still work. This file compiles unchanged with
//! that release, so a failure here means that a change breaks downstream code. Fix the crate, not
//! this file.

#![allow(deprecated, reason = "earlier compilers of it knew of no newer names")]

use std::time::Duration;

use machine::Played::Paused;
use machine::kernel::{ElfEntry, Guest, Loader, allocate_ram};
use machine::vm_replay::Header;
use machine::{
    Board, BoardConfig, Chipset, CpuModel, DbtEngine, ForkPoint, Machine, MachineCopy, Moment,
    Part, Played, Ran, Recording, Replay, Replicated, SavedMachine, SavedState, Section, StateCopy,
    greeting,
};

fn has_apics(chipset: Chipset) -> bool {
    match chipset {
        Chipset::M0 => false,
        Chipset::M1 => true,
    }
}

fn build(twin: &Replicated) -> (DbtEngine, Board) {
    let ram = allocate_ram(4 << 20).unwrap();
    let guest = Guest {
        kernel: &greeting("one two"),
        initrd: None,
        command_line: "",
        entry: ElfEntry::Auto,
        acpi: None,
    };
    let start = Loader::new(guest).load(&ram).unwrap();
    let engine = DbtEngine::new(&ram, &start, Chipset::M1, CpuModel::Default).unwrap();
    let board = Board::new(BoardConfig::new(4 << 20, twin.console()));
    (engine, board)
}

#[test]
fn replication_api_of_release_f8814f3_still_works() {
    assert!(has_apics(Chipset::M1) && !has_apics(Chipset::M0));
    let header = Header {
        ns_per_tick: 2,
        ..Header::default()
    };
    let (mut first, mut second) = (Replicated::new(&header), Replicated::new(&header));
    let (mut engine, mut board) = build(&first);
    let (mut other, mut other_board) = build(&second);
    let _: Part = first.part(&mut engine, &mut board).unwrap();
    let copy: MachineCopy = first.copy(&mut engine, &mut board).unwrap();
    let joined = second.join(&mut other, &mut other_board, &copy).unwrap();
    let state: StateCopy = first.copy_state(&mut engine, &mut board).unwrap();
    let again = second.join_state(&mut other, &mut other_board, &state);
    assert_eq!(again.unwrap(), joined);
    let ran = first.run(&mut engine, &mut board, 10, Duration::ZERO);
    assert_eq!(ran, Ran::GoesOn);
    let part = first.part(&mut engine, &mut board).unwrap();
    let given = second.follow(&mut other, &mut other_board, &part.bytes, part.log);
    assert_eq!(given.unwrap().len(), part.outputs.len());
}

#[test]
fn snapshot_and_replay_api_of_release_f8814f3_still_works() {
    let builder = || Machine::builder(greeting("one two")).memory(8 << 20);
    let mut machine = builder().build().unwrap();
    let moment: Moment = machine.moment().unwrap();
    let point: ForkPoint = machine.fork_point().unwrap();
    let saved: SavedMachine = machine.save().unwrap();
    let file = saved.write(Vec::new(), &Section::new(1, &())).unwrap();
    machine.run_until("two").unwrap();
    machine.go_back(&moment).unwrap();
    machine
        .restore(&SavedMachine::read(&file[..]).unwrap().0)
        .unwrap();
    let boxed = Box::new(saved);
    machine.restore(&boxed).unwrap();
    assert_eq!(builder().fork(&point).unwrap().console(), "");
    let (mut engine, mut board): (DbtEngine, Board) = machine.into_parts();
    let state = SavedState::of(&mut engine, &mut board).unwrap();
    state.put(&mut engine, &mut board).unwrap();

    let mut recording = Recording::new(&Header::default());
    recording.run(&mut engine, &mut board, Duration::from_secs(9));
    recording.end(&mut engine, &mut board).unwrap();
    let (mut engine, mut board) = builder().build().map(Machine::into_parts).unwrap();
    let mut replay = Replay::new(recording.take()).unwrap();
    let played: Played = replay.run_to(&mut engine, &mut board, 5).unwrap();
    assert_eq!(played, Paused);
}
