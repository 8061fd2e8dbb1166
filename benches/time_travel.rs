//! Measures the cost of returning to an earlier state: checkpoints, forks and reverse steps, with a
//! Debian of 512 MiB that computes and writes; and how many schedules of two processors can be
//! tried per second.

#![expect(clippy::print_stdout, reason = "a bench reports")]

use std::time::{Duration, Instant};

use benches::{Call, Pages, time};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::engines::Schedule;
use machine::kernel::KernelImage;
use machine::replay::{Replay, Travel};
use machine::{Machine, MachineBuilder, greeting};
use rustix::time::ClockId;

fn main() {
    let call = Call::read();
    let guest = (!call.is_test()).then(|| debian(COMPUTES));
    let computing = || describe(guest.as_ref());
    let mut machine = computing().build().expect("a machine");
    if guest.is_some() {
        machine.run_until("it computes").expect("Debian boots");
    }
    let count = call.rounds(200);
    moments(&mut machine, count);
    resets(&mut machine, count);
    forks(&mut machine, &computing, call.rounds(50));
    steps(machine, call.rounds(100), call.size(40_000_000));
    let guest = (!call.is_test()).then(|| debian(CALLS));
    schedules(describe(guest.as_ref()).processors(2), call.rounds(2000));
}

const COMPUTES: &str =
    "echo it computes; while :; do head -c 100000 /dev/zero | md5sum > /tmp/sum; done";
/// Two shells that make system calls all the time, and start no programs.
const CALLS: &str = "echo 1 > /tmp/a; while :; do echo 2 > /tmp/a; done & echo it computes; while :; do read -r x < /tmp/a; done";

/// A kernel, and a RAM disk whose commands compute.
fn debian(script: &str) -> (KernelImage, Vec<u8>) {
    let files = debian::obtain(Flavour::Cloud, None).expect("Debian's packages");
    let busybox = std::fs::read(&files.busybox).expect("busybox");
    let initrd = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(Some(script))
        .build();
    let kernel = KernelImage::read(&files.kernel).expect("a kernel");
    (kernel, initrd.expect("a RAM disk"))
}

/// Debian, or with `--test` a guest that needs no packages.
fn describe(guest: Option<&(KernelImage, Vec<u8>)>) -> MachineBuilder {
    let Some((kernel, initrd)) = guest else {
        return Machine::builder(greeting("it computes")).memory(16 << 20);
    };
    Machine::builder(kernel.clone())
        .initrd(initrd.clone())
        .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
        .memory(512 << 20)
}

fn moments(machine: &mut Machine, count: usize) {
    let times = (0..count).map(|_| {
        machine.run_for(1_000_000);
        let began = Instant::now();
        let moment = machine.checkpoint().expect("a moment");
        let took = began.elapsed();
        machine.forget(&moment);
        took
    });
    report("a moment is taken", times.collect());
}

fn resets(machine: &mut Machine, count: usize) {
    let moment = machine.checkpoint().expect("a moment");
    let times = (0..count).map(|_| {
        machine.run_for(200_000);
        let began = Instant::now();
        machine.go_back(&moment).expect("the moment");
        began.elapsed()
    });
    report("back after 200,000 instructions", times.collect());
    machine.forget(&moment);
}

fn forks(machine: &mut Machine, describe: &dyn Fn() -> MachineBuilder, count: usize) {
    let began = Instant::now();
    let point = machine.fork_point().expect("a copy");
    report("memory is copied to fork from", vec![began.elapsed()]);
    let times = (0..count).map(|_| {
        let description = describe();
        let began = Instant::now();
        let child = description.fork(&point).expect("a child");
        let took = began.elapsed();
        drop(child);
        took
    });
    report("a machine is forked", times.collect());
}

/// Runs forwards for up to `length` instructions, as to a breakpoint, and from there backwards step
/// by step.
fn steps(machine: Machine, count: usize, length: u64) {
    let (mut engine, mut board) = machine.into_parts();
    let replay = Replay::of_nothing();
    let mut travel = Travel::new(replay, &mut engine, &mut board).expect("it can be saved");
    let mut distances = Pages::new(1 << 30);
    let (mut first, mut next) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let to = engine.ticks() + 100 + distances.draw() * length / (1 << 30);
        travel.run_to(&mut engine, &mut board, to).expect("it runs");
        for number in 0..10 {
            let began = Instant::now();
            let stepped = travel.step_back(&mut engine, &mut board, 0);
            stepped.expect("it was there");
            let times = if number == 0 { &mut first } else { &mut next };
            times.push(began.elapsed());
        }
    }
    report("a step back after running on", first);
    report("the steps back after it", next);
}

/// Starts from the same state again and again, each time with another schedule, like the search for
/// data races, but without its detectors.
fn schedules(machine: MachineBuilder, count: u64) {
    const LENGTH: u64 = 400_000;
    let mut machine = machine.build().expect("a machine");
    machine.run_until("it computes").expect("Debian boots");
    machine.run_for(50 * LENGTH);
    let moment = machine.checkpoint().expect("a moment");
    let mut run = |seeds: std::ops::Range<u64>| {
        for seed in seeds {
            machine.go_back(&moment).expect("the moment");
            machine.parts_mut().0.set_turns(Schedule::Seeded(seed));
            machine.run_for(LENGTH);
        }
    };
    // By then, frequently executed code is translated.
    run(0..count / 4);
    let began = time(ClockId::ThreadCPUTime);
    run(count..2 * count);
    let each = (time(ClockId::ThreadCPUTime) - began) / count as f64;
    println!(
        "{:34} {:.0} a second",
        "schedules of two processors",
        1.0 / each
    );
}

fn report(what: &str, mut times: Vec<Duration>) {
    times.sort();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100];
    println!(
        "{what:34} median {:9.3?}, p95 {:9.3?}, p99 {:9.3?}",
        at(50),
        at(95),
        at(99)
    );
}
