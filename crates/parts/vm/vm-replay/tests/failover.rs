//! Model checks a primary, its backup, their connection and the arbiter, in all orders of events.

use std::collections::{HashSet, VecDeque};

use vm_replay::{Ack, Backup, BackupRole, Pos, Primary, PrimaryRole, Progress};

/// Total number of recorded events.
const EVENTS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Side {
    Primary,
    Backup,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// `None` after a crash.
    primary: Option<Primary>,
    backup: Option<Backup>,
    recorded: u64,
    /// Log events in transit, each with the last event whose output had been released.
    to_backup: VecDeque<(u64, u64)>,
    to_primary: VecDeque<Ack>,
    cut: bool,
    /// The winner of the test-and-set.
    winner: Option<Side>,
    /// The last event whose output the primary has released.
    released: u64,
    /// The number of events that the backup had received when it went live.
    received: u64,
    /// Whether output is released without waiting for the backup's acknowledgement. This breaks the
    /// output rule, to check that the search finds violations.
    careless: bool,
}

fn event_position(event: u64) -> Pos {
    Pos::at(event, event)
}

impl World {
    fn new(careless: bool) -> Self {
        Self {
            primary: Some(Primary::new(1)),
            backup: Some(Backup::new()),
            recorded: 0,
            to_backup: VecDeque::new(),
            to_primary: VecDeque::new(),
            cut: false,
            winner: None,
            released: 0,
            received: 0,
            careless,
        }
    }

    /// All possible next states.
    fn next(&self) -> Vec<Self> {
        let mut all = Vec::new();
        let mut can = |happens: &dyn Fn(&mut Self) -> Option<()>| {
            let mut next = self.clone();
            if happens(&mut next).is_some() {
                next.release();
                all.push(next);
            }
        };
        can(&Self::record);
        can(&Self::deliver_to_backup);
        can(&Self::deliver_to_primary);
        can(&Self::run_backup);
        can(&Self::ask_for_primary);
        can(&Self::ask_for_backup);
        can(&|world| (!std::mem::replace(&mut world.cut, true)).then(|| world.lose_messages()));
        can(&|world| world.primary.take().map(|_| ()));
        can(&|world| world.backup.take().map(|_| ()));
        all
    }

    fn lose_messages(&mut self) {
        self.to_backup.clear();
        self.to_primary.clear();
    }

    fn record(&mut self) -> Option<()> {
        let primary = self.primary.as_mut()?;
        if self.recorded == EVENTS || primary.role() == PrimaryRole::Halted || primary.must_wait() {
            return None;
        }
        self.recorded += 1;
        primary.sent(event_position(self.recorded));
        if !self.cut {
            self.to_backup.push_back((self.recorded, self.released));
        }
        Some(())
    }

    fn deliver_to_backup(&mut self) -> Option<()> {
        let (events, left) = self.to_backup.pop_front()?;
        let backup = self.backup.as_mut()?;
        let pos = event_position(events);
        let ack = backup.received(Progress { events, pos });
        backup.left(left);
        if let Some(ack) = ack {
            self.received = ack.events;
            self.answer(ack);
        }
        Some(())
    }

    fn answer(&mut self, ack: Ack) {
        if !self.cut {
            self.to_primary.push_back(ack);
        }
    }

    fn deliver_to_primary(&mut self) -> Option<()> {
        let ack = self.to_primary.pop_front()?;
        self.primary.as_mut()?.acknowledged(ack);
        Some(())
    }

    fn run_backup(&mut self) -> Option<()> {
        let backup = self.backup.as_mut()?;
        let to = backup.run_to()?;
        assert!(
            to.events <= self.received,
            "it runs only behind the newest event"
        );
        let ack = backup.ran(to);
        self.answer(ack);
        Some(())
    }

    fn ask_for_primary(&mut self) -> Option<()> {
        let primary = self.primary.as_mut()?;
        match primary.role() {
            PrimaryRole::Paired => primary.silence().then_some(()),
            PrimaryRole::Asking => {
                let winner = *self.winner.get_or_insert(Side::Primary);
                primary.decided(winner == Side::Primary);
                Some(())
            }
            _ => None,
        }
    }

    fn ask_for_backup(&mut self) -> Option<()> {
        let backup = self.backup.as_mut()?;
        match backup.role() {
            BackupRole::Following => backup.silence().then_some(()),
            BackupRole::Asking => {
                let winner = *self.winner.get_or_insert(Side::Backup);
                backup.decided(winner == Side::Backup);
                Some(())
            }
            _ => None,
        }
    }

    /// Releases pending output as soon as it is allowed. Each event produces output.
    fn release(&mut self) {
        if let Some(primary) = &self.primary {
            let may_leave = |event: &u64| self.careless || primary.may_leave(*event);
            let released = (1..=self.recorded).filter(may_leave).max();
            self.released = self.released.max(released.unwrap_or(0));
        }
    }

    /// Returns the rule that is violated, if any.
    fn violated_rule(&self) -> Option<&'static str> {
        let primary = self.primary.as_ref().map(Primary::role);
        let backup = self.backup.as_ref().map(Backup::role);
        let taken_over = matches!(backup, Some(BackupRole::Draining | BackupRole::Live));
        if taken_over && primary == Some(PrimaryRole::Alone) {
            return Some("two are live");
        }
        if taken_over && self.released > self.received {
            return Some("output has left that the backup does not know of");
        }
        if backup == Some(BackupRole::Live) && self.backup.as_ref()?.run_to().is_some() {
            return Some("the backup is live before it has played the log");
        }
        let kept = |event| {
            self.backup
                .as_ref()
                .is_some_and(|backup| backup.must_keep(event))
        };
        if taken_over && (self.released + 1..=self.received).any(|event| !kept(event)) {
            return Some("output is given out by nobody");
        }
        // If only one side crashed, the other must not halt.
        let one_crashed = self.primary.is_none() != self.backup.is_none();
        let survivor_won = match self.winner {
            Some(Side::Primary) => self.primary.is_some(),
            Some(Side::Backup) => self.backup.is_some(),
            None => true,
        };
        let halted = primary != Some(PrimaryRole::Alone) && !taken_over;
        let at_rest = self.at_rest();
        if one_crashed && survivor_won && halted && at_rest {
            return Some("nobody is live");
        }
        None
    }

    /// Returns whether the only possible events are a crash or a cut connection.
    fn at_rest(&self) -> bool {
        let mut next = self.clone();
        next.ask_for_primary().is_none() && next.ask_for_backup().is_none()
    }
}

/// Visits all reachable states. Returns their number, or the first rule that is violated.
fn search(careless: bool) -> Result<usize, &'static str> {
    let mut seen = HashSet::from([World::new(careless)]);
    let mut new: Vec<_> = seen.iter().cloned().collect();
    while let Some(world) = new.pop() {
        for next in world.next() {
            if let Some(rule) = next.violated_rule() {
                return Err(rule);
            }
            if !seen.contains(&next) {
                seen.insert(next.clone());
                new.push(next);
            }
        }
    }
    Ok(seen.len())
}

#[test]
fn no_split_brain_or_lost_output() {
    let worlds = search(false).unwrap();
    assert!(worlds > 1_000, "only {worlds}");
}

#[test]
fn output_is_lost_without_the_output_rule() {
    assert_eq!(
        search(true),
        Err("output has left that the backup does not know of")
    );
}

#[test]
fn a_guest_waits_for_a_slow_backup() {
    let mut primary = Primary::new(100);
    let mut backup = Backup::new();
    let pos = Pos::at(50, 101);
    let log = Progress { events: 1, pos };
    primary.sent(pos);
    assert!(primary.must_wait() && !primary.may_leave(1));
    primary.acknowledged(backup.received(log).unwrap());
    assert!(primary.must_wait() && primary.may_leave(1));
    assert_eq!(backup.run_to(), Some(log));
    primary.acknowledged(backup.ran(log));
    assert!(!primary.must_wait());
    assert_eq!(backup.run_to(), None);
}
