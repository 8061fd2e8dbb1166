//! Tests recording, replaying and seeking with a toy machine in which every instruction depends on
//! all earlier input.

use std::collections::HashMap;

use proptest::prelude::*;
use vm_replay::{Event, Mark, Pos, Recorder, Replayer, Spacing, Timeline};

use crate::common::HEADER;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Machine {
    pub(crate) ticks: u64,
    pub(crate) state: u64,
}

impl Machine {
    pub(crate) fn pos(&self) -> Pos {
        Pos::at(self.ticks, 2 * self.ticks)
    }

    pub(crate) fn take(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.state = (self.state ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }

    /// Executes one instruction. Every seventh queries the network.
    pub(crate) fn step(&mut self, ask: impl FnOnce(u64) -> (Option<u64>, Vec<u8>)) {
        self.ticks += 1;
        self.state = self.state.rotate_left(5) ^ self.ticks;
        if self.ticks.is_multiple_of(7) {
            let (deadline, bytes) = ask(2 * self.ticks);
            self.take(&bytes);
            self.take(&deadline.unwrap_or(0).to_le_bytes());
        }
    }
}

/// Replays to a position, with all events before it.
fn run_to(machine: &mut Machine, replayer: &mut Replayer<&[u8]>, ticks: u64) {
    loop {
        while replayer
            .peek()
            .is_some_and(|pos| pos.ticks == machine.ticks)
        {
            match replayer.play().unwrap().1 {
                Event::Input { bytes, .. } => machine.take(bytes),
                Event::Digest(digest) => assert_eq!(digest, machine.state),
                event => panic!("nobody recorded {event:?}"),
            }
        }
        if machine.ticks == ticks {
            return;
        }
        machine.step(|now| {
            let look = replayer.look(0, now);
            (look.deadline, look.frames.flatten().copied().collect())
        });
    }
}

const LENGTH: u64 = 3_000;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn any_point_of_a_run_is_reproduced_from_snapshots_and_log(
        keys in prop::collection::hash_map(0..LENGTH, any::<[u8; 3]>(), 0..40),
        frames in prop::collection::hash_map(0..LENGTH, any::<[u8; 5]>(), 0..40),
        visits in prop::collection::vec(0..LENGTH, 1..12),
    ) {
        let spacing = Spacing { limit: 16, ticks: 64, dense: 6, step: 4 };
        let mut timeline = Timeline::new(spacing);
        let mut snapshots: HashMap<u64, (Machine, Mark)> = HashMap::new();
        let mut next_id = 0;
        let mut keep = |timeline: &mut Timeline<u64>, snapshots: &mut HashMap<_, _>, machine: &Machine, mark: &Mark| {
            snapshots.insert(next_id, (machine.clone(), mark.clone()));
            if let Some(id) = timeline.add(machine.pos(), next_id) {
                snapshots.remove(&id);
            }
            next_id += 1;
        };

        // Records the run, and keeps every state for comparison.
        let (mut machine, mut recorder, mut history) = (Machine::default(), Recorder::new(&HEADER), Vec::new());
        let mut next_snapshot = 0;
        while machine.ticks < LENGTH {
            if machine.ticks == next_snapshot {
                keep(&mut timeline, &mut snapshots, &machine, recorder.mark());
                next_snapshot = timeline.next_at(machine.pos());
            }
            if let Some(bytes) = keys.get(&machine.ticks) {
                recorder.record(machine.pos(), &Event::Input { port: 0, bytes });
                machine.take(bytes);
            }
            if machine.ticks.is_multiple_of(500) {
                recorder.record(machine.pos(), &Event::Digest(machine.state));
            }
            history.push(machine.clone());
            machine.step(|now| {
                let frame = frames.get(&(now / 2)).map_or(&[][..], |frame| frame);
                let come = [frame].into_iter().take(usize::from(!frame.is_empty()));
                (recorder.look(0, now, Some(now + 14), come), frame.to_vec())
            });
        }
        let log = recorder.take();
        let mut replayer = Replayer::new(&log[..]).unwrap();

        for visit in visits {
            let target = Pos::at(visit, u64::MAX);
            let plan = timeline.go(target).unwrap();
            let (saved, mark) = snapshots[&plan.restore].clone();
            machine = saved;
            replayer.go_to(&mark).unwrap();
            prop_assert_eq!(machine.pos(), plan.from);
            for ticks in plan.keep_at {
                run_to(&mut machine, &mut replayer, ticks);
                keep(&mut timeline, &mut snapshots, &machine, replayer.mark());
            }
            run_to(&mut machine, &mut replayer, visit);
            prop_assert_eq!(&machine, &history[usize::try_from(visit).unwrap()]);
            prop_assert_eq!(replayer.diverged(), None);
            prop_assert!(snapshots.len() <= 16);
        }
    }
}

#[test]
fn divergence_is_detected() {
    let mut recorder = Recorder::new(&HEADER);
    let frame = || [&b"frame"[..]].into_iter();
    recorder.look(0, 10, None, frame());
    recorder.record(Pos::at(100, 200), &Event::Button);
    recorder.look(0, 300, None, frame());
    let log = recorder.take();
    // Diverge by reaching the button event without polling the network.
    let mut replayer = Replayer::new(&log).unwrap();
    replayer.play();
    assert_eq!(replayer.diverged(), Some(Pos::at(100, 200)));
    // Diverge by polling the network once too often before the button event.
    let mut replayer = Replayer::new(&log).unwrap();
    replayer.look(0, 10);
    assert_eq!(replayer.diverged(), None);
    replayer.look(0, 20);
    assert_eq!(replayer.diverged(), Some(Pos::at(100, 200)));
}
