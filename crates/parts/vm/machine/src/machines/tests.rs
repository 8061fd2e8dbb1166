use guest_boot::greeting;
use pc_board::Outcome;
use virtual_lan::Link;

use super::*;

fn machines(count: usize, threads: usize) -> Machines {
    // A latency this low synchronizes the machines after every character.
    let lan = Lan::new(count, Link::new(Duration::from_micros(1)), 0);
    let describe = |number| Machine::builder(greeting(&format!("one two {number}")));
    Machines::new(lan, threads, describe).unwrap()
}

fn digests(machines: &mut Machines) -> Vec<u64> {
    let all = 0..machines.lan().ports();
    let digest = |number| machines.with(number, |machine| machine.digest().unwrap());
    all.map(digest).collect::<Result<_, _>>().unwrap()
}

#[test]
fn result_is_independent_of_threads_and_steps() {
    let run = |threads, times: &[u64]| {
        let mut machines = machines(5, threads);
        for &time in times {
            machines.run_to(time).unwrap();
            assert_eq!(machines.now(), time);
        }
        let ended = Some(Stop::Outcome(Outcome::DebugExit(0)));
        for number in 0..5 {
            assert_eq!(machines.console(number), format!("one two {number}"));
            assert_eq!(machines.ended(number), ended);
        }
        digests(&mut machines)
    };
    let alone = run(1, &[5_000_000]);
    assert_eq!(run(3, &[5_000_000]), alone);
    assert_eq!(run(9, &[7, 3_000, 5_000_000]), alone);
}

#[test]
fn rollback_restores_all_machines() {
    let mut machines = machines(3, 2);
    let limit = Duration::from_millis(1);
    machines.run_until(1, "one", limit).unwrap();
    let before = machines.checkpoint().unwrap();
    let then = digests(&mut machines);
    machines.run_until(1, "two", limit).unwrap();
    let later = machines.checkpoint().unwrap();
    machines.run_to(1_000_000).unwrap();
    let end = digests(&mut machines);
    assert_ne!(end, then);

    machines.go_back(&before).unwrap();
    assert_eq!(digests(&mut machines), then);
    let error = machines.go_back(&later).unwrap_err().to_string();
    assert!(
        error.starts_with("machine 0: this machine has no such checkpoint"),
        "{error}"
    );
    machines.run_to(1_000_000).unwrap();
    assert_eq!(digests(&mut machines), end);
}

#[test]
fn rollback_undoes_restart() {
    let mut machines = machines(3, 2);
    let limit = Duration::from_millis(1);
    machines.run_until(1, "one", limit).unwrap();
    let before = machines.checkpoint().unwrap();
    machines.run_to(1_000_000).unwrap();
    let end = digests(&mut machines);
    for _ in 0..2 {
        machines.go_back(&before).unwrap();
        machines.restart(1).unwrap();
        machines.run_to(1_000_000).unwrap();
        assert_eq!(machines.console(1), "oneone two 1");
        let again = digests(&mut machines);
        assert!(again[0] == end[0] && again[1] != end[1]);
        machines.restart(1).unwrap();
        machines.run_until(1, "two", limit).unwrap();
    }
    machines.go_back(&before).unwrap();
    machines.run_to(1_000_000).unwrap();
    assert_eq!(digests(&mut machines), end);
}

#[test]
fn run_until_finds_output_again_after_restoring_a_snapshot() {
    let mut machines = machines(2, 1);
    let limit = Duration::from_millis(1);
    machines.run_until(0, "one", limit).unwrap();
    let early = machines.with(0, Machine::save).unwrap().unwrap();
    machines.run_until(0, "two 0", limit).unwrap();
    machines.put(0, early).unwrap();
    assert_eq!(machines.console(0), "one");
    machines.run_until(0, "two", limit).unwrap();
}

#[test]
fn paused_machine_resumes() {
    let mut machines = machines(2, 1);
    machines.pause(1, 500_000);
    machines.run_to(500_000).unwrap();
    assert_eq!(
        [0, 1].map(|number| machines.console(number)),
        ["one two 0", ""]
    );
    machines.run_to(1_000_000).unwrap();
    assert_eq!(machines.console(1), "one two 1");
}

#[test]
fn suspend_freezes_guest_clock() {
    let ended_at = |suspended: bool, threads, steps: &[u64]| {
        let mut machines = machines(3, threads);
        let limit = Duration::from_millis(1);
        machines.run_until(1, "one", limit).unwrap();
        let began = machines.now();
        let checkpoint = machines.checkpoint().unwrap();
        let mut ends = Vec::new();
        for _ in 0..2 {
            machines.go_back(&checkpoint).unwrap();
            if suspended {
                machines.suspend(1, began + 500_000);
                machines.run_to(began + 400_000).unwrap();
                assert_eq!(machines.console(0), "one two 0");
                assert_eq!(machines.console(1), "one");
            }
            for &step in steps {
                machines.run_to(began + step).unwrap();
            }
            assert_eq!(machines.console(1), "one two 1");
            let clock = |machine: &mut Machine| machine.board().now();
            ends.push((machines.with(1, clock).unwrap(), digests(&mut machines)));
        }
        assert_eq!(ends[0], ends[1], "the same after going back");
        ends.remove(0)
    };
    let straight = ended_at(false, 1, &[1_000_000]);
    // Measured by its own clock, the guest behaves identically.
    assert_eq!(ended_at(true, 1, &[1_000_000]), straight);
    assert_eq!(ended_at(true, 3, &[499_999, 500_001, 1_000_000]), straight);
}

#[test]
fn inspecting_past_execution_leaves_machine_state_unchanged() {
    let mut machines = machines(2, 2);
    let limit = Duration::from_millis(1);
    machines.run_until(1, "one", limit).unwrap();
    machines.follow(1).unwrap();
    machines.run_until(1, "tw", limit).unwrap();
    let ticks = machines.with(0, |machine| machine.engine().ticks());
    let looked = machines.look_back(1, |machine, mut travel| {
        let now = machine.engine().ticks();
        let began = travel.begin();
        let mut way = travel.on(machine);
        way.go_to(0).unwrap();
        way.run_to(u64::MAX).unwrap();
        (began, now, machine.console())
    });
    let (began, now, printed) = looked.unwrap();
    assert!(0 < began && began < now && ticks.unwrap() <= now);
    assert_eq!(printed, "one two 1");
    assert_eq!(machines.console(1), "one tw");
    machines.run_to(1_000_000).unwrap();
    let end = digests(&mut machines);
    let mut straight = self::machines(2, 1);
    straight.run_to(1_000_000).unwrap();
    assert_eq!(digests(&mut straight), end);
    // A terminated machine has a history too.
    let again = machines.look_back(1, |machine, _| machine.digest().unwrap());
    assert_eq!(digests(&mut machines), end);
    again.unwrap();
}

#[test]
fn run_until_reports_early_exit() {
    let mut machines = machines(2, 1);
    let limit = Duration::from_millis(1);
    let error = machines.run_until(0, "three", limit).unwrap_err();
    let words =
        "the guest ended with code 0 before it printed \"three\"; its last lines:\none two 0";
    assert_eq!(error.to_string(), words);
}

#[test]
fn new_propagates_build_error() {
    let lan = Lan::new(3, Link::default(), 0);
    let describe = |number| {
        let processors = if number == 2 { 9 } else { 1 };
        Machine::builder(greeting("")).processors(processors)
    };
    let error = Machines::new(lan, 2, describe).unwrap_err();
    assert_eq!(error.to_string(), "9 processors: a machine has 1 to 8");
}
