//! Runs a machine and its backup over a slow connection until the machine crashes, and checks that
//! outside observers see the output of a single machine.

use std::collections::VecDeque;

use proptest::prelude::*;
use vm_replay::{Ack, Backup, BackupRole, Event, Primary, Progress, Recorder, Replayer};

use crate::common::HEADER;
use crate::machine::Machine;

/// Output, and the number of events in the log when it was made.
type Output = (u64, u64);

/// A part of the log in transit.
struct Message {
    bytes: Vec<u8>,
    log: Progress,
    left: u64,
}

struct First {
    machine: Machine,
    recorder: Recorder,
    role: Primary,
    held: VecDeque<Output>,
    left: u64,
}

struct Second {
    machine: Machine,
    replayer: Replayer<Vec<u8>>,
    role: Backup,
    kept: Vec<Output>,
}

impl First {
    /// Executes one instruction, with the input before it.
    fn step(&mut self, key: Option<u8>, frame: Option<u8>) -> Message {
        let pos = self.machine.pos();
        if let Some(key) = key {
            let bytes = &[key];
            self.recorder.record(pos, &Event::Input { port: 0, bytes });
            self.machine.take(bytes);
        }
        if self.machine.ticks.is_multiple_of(5) {
            let hash = self.machine.state;
            self.recorder.record(pos, &Event::Output { hash });
            self.held.push_back((self.recorder.mark().events, hash));
        }
        let recorder = &mut self.recorder;
        self.machine.step(|now| {
            let bytes: Vec<u8> = frame.into_iter().collect();
            let frames = [&bytes[..]].into_iter().take(bytes.len());
            (recorder.look(0, now, None, frames), bytes)
        });
        self.role.sent(pos);
        let events = self.recorder.mark().events;
        Message {
            bytes: self.recorder.take(),
            log: Progress { events, pos },
            left: self.left,
        }
    }

    fn release(&mut self, heard: &mut Vec<Output>) {
        while let Some(&output) = self.held.front()
            && self.role.may_leave(output.0)
        {
            self.held.pop_front();
            self.left = output.0;
            heard.push(output);
        }
    }
}

impl Second {
    fn receive(&mut self, message: &Message) -> Ack {
        self.replayer.push(&message.bytes);
        self.role.left(message.left);
        let role = &self.role;
        self.kept.retain(|(events, _)| role.must_keep(*events));
        self.role.received(message.log).expect("it follows")
    }

    fn run(&mut self) -> Option<Ack> {
        let to = self.role.run_to()?;
        loop {
            while self
                .replayer
                .peek()
                .is_some_and(|pos| pos == self.machine.pos())
            {
                match self.replayer.play().unwrap().1 {
                    Event::Input { bytes, .. } => self.machine.take(bytes),
                    Event::Output { hash } => {
                        assert_eq!(hash, self.machine.state);
                        self.kept.push((self.replayer.mark().events, hash));
                    }
                    event => panic!("nobody recorded {event:?}"),
                }
            }
            if self.machine.pos() >= to.pos {
                return Some(self.role.ran(to));
            }
            let replayer = &mut self.replayer;
            self.machine.step(|now| {
                let look = replayer.look(0, now);
                (look.deadline, look.frames.flatten().copied().collect())
            });
        }
    }
}

/// The test's choices for one instruction of the first machine: an optional key press, an optional
/// frame, the number of messages that arrive in each direction, and whether the second machine
/// runs.
type Turn = (Option<u8>, Option<u8>, usize, usize, bool);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn output_is_consistent_across_takeover(turns in prop::collection::vec(any::<Turn>(), 1..120), arrive in 0_usize..5) {
        let mut first = First {
            machine: Machine::default(),
            recorder: Recorder::new(&HEADER),
            role: Primary::new(u64::MAX),
            held: VecDeque::new(),
            left: 0,
        };
        let mut second = Second {
            machine: Machine::default(),
            replayer: Replayer::new(first.recorder.take()).unwrap(),
            role: Backup::new(),
            kept: Vec::new(),
        };
        let (mut there, mut back, mut heard) = (VecDeque::new(), VecDeque::new(), Vec::new());
        for (key, frame, messages, acks, runs) in turns {
            there.push_back(first.step(key, frame));
            for message in there.drain(..(messages % 4).min(there.len())) {
                back.push_back(second.receive(&message));
            }
            back.extend(runs.then(|| second.run()).flatten());
            for ack in back.drain(..(acks % 4).min(back.len())) {
                first.role.acknowledged(ack);
            }
            first.release(&mut heard);
        }
        // Crash the first machine. Some of its messages still arrive.
        for message in there.drain(..arrive.min(there.len())) {
            second.receive(&message);
        }
        prop_assert!(second.role.silence());
        second.role.decided(true);
        while second.role.run_to().is_some() {
            second.run();
        }
        prop_assert_eq!(second.role.role(), BackupRole::Live);
        prop_assert_eq!(second.replayer.diverged(), None);
        let again = second.kept.iter().filter(|output| heard.contains(output)).count();
        heard.extend(second.kept.drain(..).skip(again));

        // Observers must have seen all output of the surviving machine, in order and without
        // duplicates.
        let log = second.replayer.go_live().take();
        let mut log = Replayer::new(log).unwrap();
        let mut expected = Vec::new();
        while let Some((_, event)) = log.play() {
            if let Event::Output { hash } = event {
                expected.push(hash);
            }
        }
        let heard: Vec<_> = heard.into_iter().map(|(_, hash)| hash).collect();
        prop_assert_eq!(heard, expected);
    }
}
