//! Model checks two or three hosts that take over from each other, in all orders of events, and
//! verifies the answers that their clients receive.
//!
//! Any host can crash, and any connection can be cut, at any time; the arbiter can be unreachable
//! for any time, and a host may be considered silent when it is not. The machine is a counter.

use std::collections::{HashMap, HashSet, VecDeque};

use linearizability::{Budget, Engines, History, Model, Recorder, decide};
use vm_replay::{Ack, Backup, BackupRole, Outbox, Pos, Primary, PrimaryRole, Progress};

/// The bounds of a search.
#[derive(Clone, Copy, Debug)]
struct Scope {
    hosts: usize,
    questions: u8,
    /// Number of crashes and cut connections.
    accidents: u8,
    /// Whether the output rule is disabled, so that output is released at once.
    careless: bool,
}

/// The answer to a request: the request's number, and the counter's value.
type Answer = (u8, u8);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Host {
    /// A spare host without a VM.
    Spare,
    Leads(Leader),
    Follows(Follower),
    /// Crashed, or halted.
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Leader {
    primary: Primary,
    outbox: Outbox<Answer>,
    /// The requests that the counter has processed. They serve as both the machine's state and its
    /// log.
    counted: Vec<u8>,
    backup: Option<usize>,
    /// The backup's last acknowledgement.
    ack: Option<Ack>,
    /// Whether the connection to the backup works.
    line: bool,
    epoch: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Follower {
    backup: Backup,
    outbox: Outbox<Answer>,
    counted: Vec<u8>,
    received: VecDeque<u8>,
    primary: usize,
    epoch: Option<u8>,
    to_it: VecDeque<Message>,
    from_it: VecDeque<Ack>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Log {
        question: u8,
        events: u64,
        left: u64,
    },
    Paired(u8),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    hosts: Vec<Host>,
    asked: u8,
    /// Requests that no machine has received yet.
    on_the_way: Vec<u8>,
    accidents: u8,
    /// Whether a host has crashed without anyone to take over.
    is_lost: bool,
    /// The host that won the arbiter's test-and-set in each epoch.
    winners: Vec<Option<usize>>,
    /// The clients' view: a request's number, and its answer if this is one.
    transcript: Vec<(u8, Option<u8>)>,
}

fn progress(events: usize) -> Progress {
    let events = events as u64;
    Progress {
        events,
        pos: Pos::at(events, events),
    }
}

impl Leader {
    fn without_backup(outbox: Outbox<Answer>, counted: Vec<u8>) -> Self {
        let mut primary = Primary::alone();
        primary.sent(progress(counted.len()).pos);
        Self {
            primary,
            outbox,
            counted,
            backup: None,
            ack: None,
            line: false,
            epoch: 0,
        }
    }
}

impl World {
    fn new(scope: Scope) -> Self {
        let mut hosts = vec![Host::Spare; scope.hosts];
        hosts[0] = Host::Leads(Leader::without_backup(Outbox::default(), Vec::new()));
        Self {
            hosts,
            asked: 0,
            on_the_way: Vec::new(),
            accidents: 0,
            is_lost: false,
            winners: Vec::new(),
            transcript: Vec::new(),
        }
    }

    /// Returns all states that can follow this one.
    fn next(&self, scope: Scope) -> Vec<Self> {
        let mut all = Vec::new();
        let mut can = |happens: &dyn Fn(&mut Self) -> Option<()>| {
            let mut next = self.clone();
            if happens(&mut next).is_some() {
                next.release(scope.careless);
                all.push(next);
            }
        };
        can(&|world| world.ask(scope.questions));
        for host in 0..self.hosts.len() {
            for question in 0..self.on_the_way.len() {
                can(&|world| world.count(host, question));
            }
            can(&|world| world.join(host));
            can(&|world| world.pair_with_backup(host));
            can(&|world| world.deliver(host));
            can(&|world| world.answer(host));
            can(&|world| world.play(host));
            can(&|world| world.silence(host));
            can(&|world| world.arbitrate(host));
            if self.accidents < scope.accidents {
                can(&|world| world.crash(host));
                can(&|world| world.cut_backup_link(host));
            }
        }
        all
    }

    fn leader(&mut self, host: usize) -> Option<&mut Leader> {
        match &mut self.hosts[host] {
            Host::Leads(leader) => Some(leader),
            _ => None,
        }
    }

    fn follower(&mut self, host: usize) -> Option<&mut Follower> {
        match &mut self.hosts[host] {
            Host::Follows(follower) => Some(follower),
            _ => None,
        }
    }

    fn ask(&mut self, questions: u8) -> Option<()> {
        if self.asked == questions {
            return None;
        }
        self.asked += 1;
        self.on_the_way.push(self.asked);
        self.transcript.push((self.asked, None));
        Some(())
    }

    /// Delivers a request to a running machine. As on any network, it may be an old request.
    fn count(&mut self, host: usize, question: usize) -> Option<()> {
        let asked = self.on_the_way[question];
        let leader = self.leader(host)?;
        if leader.primary.role() == PrimaryRole::Halted || leader.primary.must_wait() {
            return None;
        }
        leader.counted.push(asked);
        let log = progress(leader.counted.len());
        leader.primary.sent(log.pos);
        let count = u8::try_from(leader.counted.len()).unwrap();
        leader.outbox.put(log.events, (asked, count));
        let message = Message::Log {
            question: asked,
            events: log.events,
            left: leader.outbox.left(),
        };
        self.tell_backup(host, message);
        self.on_the_way.remove(question);
        Some(())
    }

    fn tell_backup(&mut self, host: usize, message: Message) {
        let Some(leader) = self.leader(host) else {
            return;
        };
        if let (Some(backup), true) = (leader.backup, leader.line)
            && let Some(follower) = self.follower(backup)
        {
            follower.to_it.push_back(message);
        }
    }

    /// Makes a spare host the backup of a machine that has none, by copying the machine.
    fn join(&mut self, host: usize) -> Option<()> {
        if self.hosts[host] != Host::Spare {
            return None;
        }
        let alone = |host: &Host| matches!(host, Host::Leads(leader) if leader.backup.is_none());
        let primary = self.hosts.iter().position(alone)?;
        let leader = self.leader(primary)?;
        (leader.backup, leader.line, leader.ack) = (Some(host), true, None);
        let counted = leader.counted.clone();
        let at = progress(counted.len());
        let ack = Ack {
            events: at.events,
            ran_to: at.pos,
        };
        self.hosts[host] = Host::Follows(Follower {
            backup: Backup::joining(at),
            outbox: Outbox::default(),
            counted,
            received: VecDeque::new(),
            primary,
            epoch: None,
            to_it: VecDeque::new(),
            from_it: [ack].into(),
        });
        Some(())
    }

    fn pair_with_backup(&mut self, host: usize) -> Option<()> {
        let epoch = u8::try_from(self.winners.len()).unwrap();
        let leader = self.leader(host)?;
        let ack = leader.ack?;
        if !leader.primary.pair(ack, LAG) {
            return None;
        }
        leader.epoch = epoch;
        self.winners.push(None);
        self.tell_backup(host, Message::Paired(epoch));
        Some(())
    }

    /// Delivers the next message to a backup.
    fn deliver(&mut self, host: usize) -> Option<()> {
        let follower = self.follower(host)?;
        match follower.to_it.pop_front()? {
            Message::Log {
                question,
                events,
                left,
            } => {
                let log = progress(usize::try_from(events).unwrap());
                if let Some(ack) = follower.backup.received(log) {
                    follower.received.push_back(question);
                    follower.from_it.push_back(ack);
                    follower.backup.left(left);
                    follower.outbox.forget(&follower.backup);
                }
            }
            Message::Paired(epoch) => {
                follower.backup.paired();
                follower.epoch = Some(epoch);
            }
        }
        Some(())
    }

    /// The primary receives an acknowledgement, if the connection still works.
    fn answer(&mut self, host: usize) -> Option<()> {
        let follower = self.follower(host)?;
        let ack = follower.from_it.pop_front()?;
        let primary = follower.primary;
        let leader = self.leader(primary)?;
        if leader.backup == Some(host) && leader.line {
            leader.ack = Some(ack);
            leader.primary.acknowledged(ack);
        }
        Some(())
    }

    /// A backup replays one event, and becomes the primary if that completes a takeover.
    fn play(&mut self, host: usize) -> Option<()> {
        let follower = self.follower(host)?;
        follower.backup.run_to()?;
        let question = follower.received.pop_front()?;
        follower.counted.push(question);
        let log = progress(follower.counted.len());
        let count = u8::try_from(follower.counted.len()).unwrap();
        follower.outbox.put(log.events, (question, count));
        follower.outbox.forget(&follower.backup);
        let ack = follower.backup.ran(log);
        follower.from_it.push_back(ack);
        self.lead_if_live(host);
        Some(())
    }

    fn lead_if_live(&mut self, host: usize) {
        if let Some(follower) = self.follower(host)
            && follower.backup.role() == BackupRole::Live
        {
            let (outbox, counted) = (follower.outbox.clone(), follower.counted.clone());
            self.hosts[host] = Host::Leads(Leader::without_backup(outbox, counted));
        }
    }

    /// Makes a host time out on its peer, and consider the peer lost.
    fn silence(&mut self, host: usize) -> Option<()> {
        match &mut self.hosts[host] {
            Host::Leads(leader) => {
                leader.backup?;
                if leader.primary.role() == PrimaryRole::Alone {
                    // The backup was not paired yet, so just drop it.
                    (leader.backup, leader.ack) = (None, None);
                    return Some(());
                }
                leader.primary.silence().then_some(())
            }
            Host::Follows(follower) => {
                if follower.backup.silence() {
                    return Some(());
                }
                let is_over = follower.backup.role() == BackupRole::Halted;
                is_over.then(|| self.hosts[host] = Host::Gone)
            }
            _ => None,
        }
    }

    /// A host asks the arbiter.
    fn arbitrate(&mut self, host: usize) -> Option<()> {
        let epoch = match &self.hosts[host] {
            Host::Leads(leader) if leader.primary.role() == PrimaryRole::Asking => leader.epoch,
            Host::Follows(follower) if follower.backup.role() == BackupRole::Asking => {
                follower.epoch.expect("only who is paired asks")
            }
            _ => return None,
        };
        let won = *self.winners[usize::from(epoch)].get_or_insert(host) == host;
        match &mut self.hosts[host] {
            Host::Leads(leader) => {
                leader.primary.decided(won);
                (leader.backup, leader.ack) = (None, None);
            }
            Host::Follows(follower) => follower.backup.decided(won),
            _ => {}
        }
        if !won {
            self.hosts[host] = Host::Gone;
        }
        self.lead_if_live(host);
        Some(())
    }

    fn crash(&mut self, host: usize) -> Option<()> {
        let is_needed = match &self.hosts[host] {
            Host::Gone | Host::Spare => return None,
            Host::Leads(leader) => !leader.backup.is_some_and(|backup| {
                self.may_lead(backup) && leader.primary.role() != PrimaryRole::Alone
            }),
            Host::Follows(follower) => !self.may_lead(follower.primary),
        };
        self.is_lost |= is_needed;
        self.hosts[host] = Host::Gone;
        self.accidents += 1;
        Some(())
    }

    /// Cuts the connection between a host and its backup, and drops all messages in transit.
    fn cut_backup_link(&mut self, host: usize) -> Option<()> {
        let leader = self.leader(host)?;
        let backup = leader.backup.filter(|_| leader.line)?;
        leader.line = false;
        if let Some(follower) = self.follower(backup) {
            follower.to_it.clear();
            follower.from_it.clear();
        }
        self.accidents += 1;
        Some(())
    }

    /// Releases all output that is allowed to leave, and delivers it to the clients.
    fn release(&mut self, careless: bool) {
        for host in &mut self.hosts {
            let Host::Leads(leader) = host else { continue };
            let alone = Primary::alone();
            let primary = if careless { &alone } else { &leader.primary };
            while let Some((question, count)) = leader.outbox.take(primary) {
                // Clients recognize duplicates by their number.
                if !self.transcript.contains(&(question, Some(count))) {
                    self.transcript.push((question, Some(count)));
                }
            }
        }
    }

    /// Returns the rule that is violated, if any.
    fn violated_rule(
        &self,
        judged: &mut HashMap<Vec<(u8, Option<u8>)>, bool>,
    ) -> Option<&'static str> {
        let lives = |host: &&Host| match host {
            Host::Leads(leader) => leader.primary.role() == PrimaryRole::Alone,
            Host::Follows(follower) => follower.backup.role() == BackupRole::Draining,
            _ => false,
        };
        if self.hosts.iter().filter(lives).count() > 1 {
            return Some("two are live");
        }
        if !self.is_lost && !(0..self.hosts.len()).any(|host| self.may_lead(host)) {
            return Some("nobody will lead");
        }
        let is_right = match judged.get(&self.transcript) {
            Some(&known) => known,
            None => {
                let is_right = is_one_machine(&self.transcript);
                judged.insert(self.transcript.clone(), is_right);
                is_right
            }
        };
        (!is_right).then_some("the clients heard two machines")
    }

    /// Returns whether a host is the primary, or may become the primary after the arbiter's answer.
    fn may_lead(&self, host: usize) -> bool {
        let may_win = |epoch: u8| {
            let winner = self.winners[usize::from(epoch)];
            winner.is_none_or(|winner| winner == host)
        };
        match &self.hosts[host] {
            Host::Leads(leader) => match leader.primary.role() {
                PrimaryRole::Alone => true,
                PrimaryRole::Halted => false,
                _ => may_win(leader.epoch),
            },
            Host::Follows(follower) => follower.epoch.is_some_and(may_win),
            _ => false,
        }
    }
}

/// A counter for the clients' requests.
struct Counter;

impl Model for Counter {
    type Input = u8;
    type Output = u8;
    type State = u8;
    type Part = ();

    fn part(&self, _: &u8) {}

    fn initial(&self) -> u8 {
        0
    }

    fn step(&self, count: &u8, _: &u8, answer: Option<&u8>, next: &mut Vec<u8>) {
        if answer.is_none_or(|answer| *answer == count + 1) {
            next.push(count + 1);
        }
    }
}

fn is_one_machine(transcript: &[(u8, Option<u8>)]) -> bool {
    let mut recorder = Recorder::default();
    for &(question, answer) in transcript {
        let noted = match answer {
            None => recorder.invoke(question.into(), question),
            Some(count) => recorder.respond(question.into(), count),
        };
        // Recording fails if one request gets two different answers, which can only come from two
        // diverged machines.
        if noted.is_err() {
            return false;
        }
    }
    let history: History<u8, u8> = recorder.finish();
    decide(&Counter, &history, Budget::default(), Engines::Race).unwrap()
}

/// Visits all reachable states. Returns their number, or the first rule that is violated.
fn search(scope: Scope) -> Result<usize, &'static str> {
    let mut seen = HashSet::from([World::new(scope)]);
    let mut new: Vec<_> = seen.iter().cloned().collect();
    let mut judged = HashMap::new();
    while let Some(world) = new.pop() {
        let nexts = world.next(scope);
        for next in nexts {
            if let Some(rule) = next.violated_rule(&mut judged) {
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

/// Maximum lag of a backup in events.
const LAG: u64 = 1;

const TWO_HOSTS: Scope = Scope {
    hosts: 2,
    questions: 3,
    accidents: 2,
    careless: false,
};

#[test]
fn two_hosts_appear_as_one_vm_under_faults() {
    let (questions, least) = test_support::sized((1, 100), (TWO_HOSTS.questions, 10_000));
    let worlds = search(Scope {
        questions,
        ..TWO_HOSTS
    })
    .unwrap();
    assert!(worlds > least, "only {worlds}");
}

#[test]
fn three_hosts_take_over_from_each_other() {
    // Use two requests only if `REPLAY_MODEL` is set, because they take minutes to explore.
    let questions = if std::env::var_os("REPLAY_MODEL").is_some() {
        2
    } else {
        1
    };
    let scope = Scope {
        hosts: 3,
        questions,
        ..TWO_HOSTS
    };
    let worlds = search(scope).unwrap();
    assert!(worlds > 10_000, "only {worlds}");
}

#[test]
fn clients_see_divergence_without_the_output_rule() {
    let careless = true;
    let scope = Scope {
        careless,
        ..TWO_HOSTS
    };
    assert_eq!(search(scope), Err("the clients heard two machines"));
}
