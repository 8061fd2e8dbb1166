//! Simulates a Dynamo-style store for comparison: any server coordinates reads and writes, even
//! while partitioned, and the last write wins. The same checker judges its history. Time is
//! virtual.

use std::collections::BTreeMap;
use std::io::{Write, stdout};
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use comfy_table::{Table, presets};
use linearizability::{
    Budget, Engines, History, Outcome, Recorder, Register, RegisterInput, RegisterOutput, check,
    cycle_in_words, decide, timeline,
};
use twox_hash::XxHash3_64;

#[derive(Debug, Args)]
pub(crate) struct DynamoArgs {
    /// Number of runs for each quorum configuration.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    runs: u64,
    /// Write a timeline of the explained run to this HTML file.
    #[arg(long, value_name = "FILE")]
    timeline: Option<PathBuf>,
}

/// The quorums that a coordinator waits for before it responds.
#[derive(Clone, Copy, Debug)]
struct Quorums {
    /// The write quorum W, including the coordinator.
    write: usize,
    /// The read quorum R, including the coordinator.
    read: usize,
    /// Whether a read first writes its result back to a write quorum.
    writes_back: bool,
}

type RegisterHistory = History<RegisterInput<u64>, RegisterOutput<u64>>;

/// Prints availability and violations per configuration, and explains the first violation.
pub(crate) fn run(args: &DynamoArgs) -> Result<()> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "servers that a write waits for",
        "a read waits for",
        "answered where one server is cut off",
        "where the two others are",
        "runs that one copy cannot have answered",
    ]);
    let mut example = None;
    for quorums in QUORUMS {
        let (mut cut_off, mut others, mut wrong) =
            (Availability::default(), Availability::default(), 0);
        for seed in 0..args.runs {
            let run = Store::new(quorums, seed).run();
            cut_off.add(run.cut_off);
            others.add(run.others);
            let decided = decide(&REGISTER, &run.history, Budget::default(), Engines::Race);
            if !decided.context("the checker cannot decide a history")? {
                wrong += 1;
                example.get_or_insert((seed, run.history));
            }
        }
        let back = if quorums.writes_back {
            ", and writes back"
        } else {
            ""
        };
        table.add_row([
            quorums.write.to_string(),
            format!("{}{back}", quorums.read),
            cut_off.to_string(),
            others.to_string(),
            format!("{wrong} of {}", args.runs),
        ]);
    }
    writeln!(stdout(), "{table}")?;
    example.map_or(Ok(()), |(seed, history)| {
        explain_violation(seed, &history, args)
    })
}

fn explain_violation(seed: u64, history: &RegisterHistory, args: &DynamoArgs) -> Result<()> {
    let outcome = check(&REGISTER, history, Budget::default());
    if let Some(path) = &args.timeline {
        let written = std::fs::write(path, timeline(history, &outcome));
        written.with_context(|| path.display().to_string())?;
    }
    let Outcome::NotLinearizable(found) = outcome else {
        return Ok(());
    };
    let name = |index: usize| {
        let operation = &history.operations()[index];
        match (&operation.input, operation.output()) {
            (RegisterInput::Write(value), _) => format!("\"write {value}\""),
            (_, Some(RegisterOutput::Value(Some(value)))) => format!("\"read {value}\""),
            _ => "\"read nothing\"".to_owned(),
        }
    };
    if let Some(cycle) = found.cycle(&REGISTER, history) {
        writeln!(
            stdout(),
            "\nWhy, in run {seed} of the first kind: {}.",
            cycle_in_words(&cycle, name)
        )?;
    }
    Ok(())
}

/// The numbers of requests and responses during the partition.
#[derive(Clone, Copy, Debug, Default)]
struct Availability {
    asked: u64,
    answered: u64,
}

impl Availability {
    fn add(&mut self, other: Self) {
        self.asked += other.asked;
        self.answered += other.answered;
    }
}

impl std::fmt::Display for Availability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} %", 100 * self.answered / self.asked.max(1))
    }
}

/// Timestamp, server and value; the tuple's order implements last-write-wins.
type Version = (u64, usize, Option<u64>);

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A client sends a request to its server.
    Invoke(usize),
    /// A replica receives a version to store. If `version` is `None`, it is asked for its current
    /// version instead.
    ReplicaRequest {
        at: usize,
        from: usize,
        version: Option<Version>,
        request: usize,
    },
    /// A replica's reply reaches the coordinator. `is_store` is set if the reply acknowledges a
    /// stored version.
    ReplicaReply {
        version: Version,
        is_store: bool,
        request: usize,
    },
    /// A client's request times out.
    Timeout(usize),
    /// Each server sends its version to the others.
    Gossip,
}

struct ClientRequest {
    client: usize,
    input: RegisterInput<u64>,
    /// The newest version among the replies.
    latest: Version,
    /// Whether the request is in its store phase, as opposed to its query phase. `done` counts the
    /// replies.
    is_store: bool,
    done: usize,
    is_open: bool,
    /// Whether the request was made during the partition.
    during_partition: bool,
}

/// Three replicas of one register, and their clients.
struct Store {
    quorums: Quorums,
    seed: u64,
    rng_counter: u64,
    now: u64,
    events: BTreeMap<(u64, u64), Event>,
    replicas: [Version; SERVERS],
    requests: Vec<ClientRequest>,
    clients: Recorder<RegisterInput<u64>, RegisterOutput<u64>>,
    cut_off: Availability,
    others: Availability,
}

/// The result of one simulation run.
struct Run {
    history: RegisterHistory,
    cut_off: Availability,
    others: Availability,
}

impl Store {
    fn new(quorums: Quorums, seed: u64) -> Self {
        let mut store = Self {
            quorums,
            seed,
            rng_counter: 0,
            now: 0,
            events: BTreeMap::new(),
            replicas: [(0, 0, None); SERVERS],
            requests: Vec::new(),
            clients: Recorder::default(),
            cut_off: Availability::default(),
            others: Availability::default(),
        };
        for client in 0..CLIENTS {
            store.schedule_after(1, 10, Event::Invoke(client));
        }
        store.schedule_after(GOSSIP_INTERVAL, 1, Event::Gossip);
        store
    }

    fn run(mut self) -> Run {
        while let Some(((at, _), event)) = self.events.pop_first()
            && at < END
        {
            self.now = at;
            self.handle(event);
        }
        Run {
            history: self.clients.finish(),
            cut_off: self.cut_off,
            others: self.others,
        }
    }

    /// Schedules `event` after `least` ms plus a random delay below `more`.
    fn schedule_after(&mut self, least: u64, more: u64, event: Event) {
        let at = self.now + least + self.random() % more;
        self.events.insert((at, self.rng_counter), event);
    }

    fn random(&mut self) -> u64 {
        self.rng_counter += 1;
        XxHash3_64::oneshot_with_seed(self.seed, &self.rng_counter.to_le_bytes())
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Invoke(client) => self.start_request(client),
            Event::ReplicaRequest {
                at,
                from,
                version,
                request,
            } => {
                self.replicas[at] = self.replicas[at].max(version.unwrap_or_default());
                let answer = Event::ReplicaReply {
                    version: self.replicas[at],
                    is_store: version.is_some(),
                    request,
                };
                self.send(at, from, answer);
            }
            Event::ReplicaReply {
                version,
                is_store,
                request,
            } => self.record_reply(version, is_store, request),
            Event::Timeout(request) => {
                let request = &mut self.requests[request];
                if std::mem::take(&mut request.is_open) {
                    let client = request.client;
                    self.clients.abandon(client as u64).expect("it has asked");
                    self.schedule_after(PACE, PACE, Event::Invoke(client));
                }
            }
            Event::Gossip => {
                for from in 0..SERVERS {
                    self.broadcast(from, Some(self.replicas[from]), GOSSIP_ID);
                }
                self.schedule_after(GOSSIP_INTERVAL, 1, Event::Gossip);
            }
        }
    }

    fn start_request(&mut self, client: usize) {
        let (server, number) = (client % SERVERS, self.requests.len());
        let writes = client < WRITERS;
        let input = match writes {
            true => RegisterInput::Write(number as u64),
            false => RegisterInput::Read,
        };
        let asked = self.clients.invoke(client as u64, input);
        asked.expect("it has its last answer");
        if writes {
            self.replicas[server] = (self.now, server, Some(number as u64));
        }
        let own = self.replicas[server];
        let during_partition = PARTITION.contains(&self.now);
        self.requests.push(ClientRequest {
            client,
            input,
            latest: own,
            is_store: writes,
            done: 0,
            is_open: true,
            during_partition,
        });
        self.availability(server).asked += u64::from(during_partition);
        self.broadcast(server, writes.then_some(own), number);
        self.schedule_after(TIMEOUT, 1, Event::Timeout(number));
        self.record_reply(own, writes, number);
    }

    /// Counts a replica's reply, or the coordinator's own, towards a request's quorum.
    fn record_reply(&mut self, version: Version, is_store: bool, number: usize) {
        let request = self.requests.get_mut(number);
        let Some(request) = request.filter(|one| one.is_open && one.is_store == is_store) else {
            return;
        };
        request.latest = request.latest.max(version);
        request.done += 1;
        let needed = if is_store {
            self.quorums.write
        } else {
            self.quorums.read
        };
        if request.done < needed {
            return;
        }
        let (client, latest, during_partition) =
            (request.client, request.latest, request.during_partition);
        let server = client % SERVERS;
        if !is_store && self.quorums.writes_back {
            (request.is_store, request.done) = (true, 0);
            self.replicas[server] = self.replicas[server].max(latest);
            self.broadcast(server, Some(latest), number);
            return self.record_reply(latest, true, number);
        }
        request.is_open = false;
        let output = match request.input {
            RegisterInput::Read => RegisterOutput::Value(latest.2),
            _ => RegisterOutput::Written,
        };
        let answered = self.clients.respond(client as u64, output);
        answered.expect("it has asked");
        self.availability(server).answered += u64::from(during_partition);
        self.schedule_after(PACE, PACE, Event::Invoke(client));
    }

    fn broadcast(&mut self, from: usize, version: Option<Version>, request: usize) {
        for at in (0..SERVERS).filter(|&at| at != from) {
            let message = Event::ReplicaRequest {
                at,
                from,
                version,
                request,
            };
            self.send(from, at, message);
        }
    }

    /// Delivers a message after a delay, unless the partition drops it.
    fn send(&mut self, from: usize, to: usize, event: Event) {
        if !(PARTITION.contains(&self.now) && [from, to].contains(&ISOLATED)) {
            // Occasional long delays reorder messages.
            let slow = self.random().is_multiple_of(SLOW);
            self.schedule_after(1, if slow { TIMEOUT / 2 } else { PACE / 2 }, event);
        }
    }

    /// The counters of the server's side of the partition.
    fn availability(&mut self, server: usize) -> &mut Availability {
        match server {
            ISOLATED => &mut self.cut_off,
            _ => &mut self.others,
        }
    }
}

const REGISTER: Register<u64> = Register { initial: None };
const QUORUMS: [Quorums; 4] = [
    quorums(1, 1, false),
    quorums(3, 1, false),
    quorums(2, 2, false),
    quorums(2, 2, true),
];

const fn quorums(write: usize, read: usize, writes_back: bool) -> Quorums {
    Quorums {
        write,
        read,
        writes_back,
    }
}

const SERVERS: usize = 3;
/// Each server has one writer and one reader.
const CLIENTS: usize = 2 * SERVERS;
const WRITERS: usize = SERVERS;
/// The partitioned server, and the partition's time span. All times are in milliseconds.
const ISOLATED: usize = 2;
const PARTITION: Range<u64> = 300..700;
const END: u64 = 1_000;
/// A client's minimum pause between requests, and its timeout.
const PACE: u64 = 10;
const TIMEOUT: u64 = 100;
/// One in this many messages is slow.
const SLOW: u64 = 4;
/// The gossip interval, and the request ID that marks gossip.
const GOSSIP_INTERVAL: u64 = 50;
const GOSSIP_ID: usize = usize::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 50 runs are linearizable, and the first run.
    fn count_linearizable_runs(quorums: Quorums) -> (usize, Run) {
        let run = |seed| Store::new(quorums, seed).run();
        let is_right = |run: &Run| {
            let decided = decide(&REGISTER, &run.history, Budget::default(), Engines::Race);
            decided.expect("a short history")
        };
        let right = (0..50).filter(|&seed| is_right(&run(seed))).count();
        (right, run(0))
    }

    #[test]
    fn quorum_of_one_is_available_but_not_linearizable() {
        let (right, run) = count_linearizable_runs(QUORUMS[0]);
        assert_eq!((right, run.cut_off.to_string()), (0, "100 %".to_owned()));
    }

    #[test]
    fn majority_with_write_back_is_linearizable() {
        let (right, run) = count_linearizable_runs(QUORUMS[3]);
        assert_eq!((right, run.cut_off.to_string()), (50, "0 %".to_owned()));
        let Availability { asked, answered } = run.others;
        assert!(10 * answered > 9 * asked, "{answered} of {asked}");
    }
}
