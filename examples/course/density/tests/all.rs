//! The balloon with Linux's driver, and the program as a user runs it.

use std::time::Duration;

use example_support::cli::{ends_with, succeed};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::Machine;
use machine::boot::StartState;
use machine::devices::virtio_balloon::{Statistic, VirtioBalloon};
use machine::kernel::allocate_ram;
use machine::replay::{Recording, Replay, ReplayOutcome};
use machine::vm_replay::Header;
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_density");
const SIZE: u64 = 128 << 20;

/// Debian at its shell, which reports free memory in blocks of 64 KiB.
fn boot() -> Machine {
    let files = debian::obtain(Flavour::Cloud, None).unwrap();
    let modules = files.modules(&["virtio_pci", "virtio_balloon"]).unwrap();
    let busybox = std::fs::read(&files.busybox).unwrap();
    let disk = RamDisk::new(&busybox, Addressing::Manual).with_disk(&modules);
    let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel).unwrap())
        .memory(SIZE)
        .initrd(disk.build().unwrap())
        .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
        .balloon()
        .build()
        .unwrap();
    machine.run_until("softmetal:/# ").unwrap();
    let order = "echo 4 > /sys/module/page_reporting/parameters/page_reporting_order";
    assert_eq!(machine.command(order).unwrap().1, 0);
    machine
}

/// Runs the guest for at most ten seconds of its time, until the balloon meets the condition.
fn wait(machine: &mut Machine, is_so: impl Fn(&VirtioBalloon) -> bool) {
    let end = machine.board().now() + 10_000_000_000;
    while !is_so(machine.board().balloon().unwrap()) {
        assert!(
            machine.board().now() < end,
            "{:?}",
            machine.board().balloon()
        );
        let next = machine.board().now() + 10_000_000;
        machine.run_to(next);
    }
}

#[test]
fn balloon_releases_memory_deterministically() {
    require!(program "apt-get");
    let mut machine = boot();
    // The host gets the memory of a deleted file back without asking for it.
    let own = |machine: &Machine| machine.resident_memory().unwrap().own;
    machine
        .command("dd if=/dev/zero of=/file bs=1M count=40")
        .unwrap();
    let full = own(&machine);
    let reported = machine.board().balloon().unwrap().counts().reported;
    machine.command("rm /file").unwrap();
    wait(&mut machine, |own| {
        own.counts().reported >= reported + (36 << 20)
    });
    assert!(
        own(&machine) <= full - (36 << 20),
        "{} of {full}",
        own(&machine)
    );

    // The guest reports its free memory, and half of it is requested.
    machine
        .board_mut()
        .with_balloon(VirtioBalloon::ask_statistics);
    wait(&mut machine, |own| !own.awaits_statistics());
    let balloon = machine.board().balloon().unwrap();
    let free = balloon.statistics().unwrap().get(Statistic::Free).unwrap();
    let half = free >> 21 << 20;
    assert!((16 << 20..SIZE).contains(&half), "{free}");
    machine.board_mut().with_balloon(|own| own.set_target(half));
    wait(&mut machine, |own| own.actual() == half);
    assert_eq!(machine.board().balloon().unwrap().counts().malformed, 0);

    // A fork has an equally full balloon, and takes back what it needs. Running it again gives the
    // same result.
    let point = machine.fork_point().unwrap();
    let fork = || {
        let described = Machine::loaded(allocate_ram(SIZE).unwrap(), StartState::reset());
        described.balloon().fork(&point).unwrap()
    };
    let mut first = fork();
    let mut recording = Recording::new(&Header::default());
    recording.on(&mut first).set_balloon(half / 2);
    // More than the balloon should leave free, but less than the free memory minus what Linux uses
    // meanwhile.
    let wanted = free - half / 3;
    let command = format!("dd if=/dev/zero of=/dev/null bs={wanted} count=1; echo it 'is there'\n");
    recording.on(&mut first).type_in(command.as_bytes());
    while !first.console().contains("it is there") {
        recording.on(&mut first).run(Duration::from_millis(50));
    }
    recording.on(&mut first).end().unwrap();
    assert!(
        first.board().balloon().unwrap().actual() < half / 2,
        "it ran out of memory"
    );
    let mut second = fork();
    let mut replay = Replay::new(recording.take()).unwrap();
    let played = replay.on(&mut second).run_to(u64::MAX).unwrap();
    assert_eq!(played, ReplayOutcome::End { same: Some(true) });

    // Linux must report no errors, neither about the device nor about its own memory.
    let (said, _) = first
        .command("dmesg -r | grep -E '^<[0-4]>' | grep -iE 'balloon|virtio|page|memory'")
        .unwrap();
    assert_eq!(said, "");
}

#[test]
fn guests_compute_within_a_budget() {
    require!(program "apt-get");
    let small = ["--guests", "3", "--rest", "1", "--busy", "2", "--memory"];
    let printed = succeed(PROGRAM, &[&small[..], &["1G"]].concat());
    assert!(printed.contains("2 guests computed"), "{printed}");
    assert!(printed.contains("each guest answers"), "{printed}");
    // There is not enough memory for one guest to compute.
    ends_with(1, PROGRAM, &[&small[..], &["150M"]].concat());
    ends_with(2, PROGRAM, &["--memory", "8 gigabytes"]);
}
