//! Simulates a Dynamo-style store for comparison: any server coordinates reads and writes, even
//! while partitioned, and the last write wins. The same checker judges its history. Time is
//! virtual.

use std::collections::BTreeMap;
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
struct Rules {
    /// The write quorum W, including the coordinator.
    write: usize,
    /// The read quorum R, including the coordinator.
    read: usize,
    /// Whether a read first writes its result back to a write quorum.
    writes_back: bool,
}

type Seen = History<RegisterInput<u64>, RegisterOutput<u64>>;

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
    for rules in RULES {
        let (mut cut_off, mut others, mut wrong) = (Share::default(), Share::default(), 0);
        for seed in 0..args.runs {
            let run = Store::new(rules, seed).run();
            cut_off.add(run.cut_off);
            others.add(run.others);
            let decided = decide(&REGISTER, &run.seen, Budget::default(), Engines::Race);
            if !decided.context("nobody knows what to say of a run")? {
                wrong += 1;
                example.get_or_insert((seed, run.seen));
            }
        }
        let back = if rules.writes_back {
            ", and writes back"
        } else {
            ""
        };
        table.add_row([
            rules.write.to_string(),
            format!("{}{back}", rules.read),
            cut_off.to_string(),
            others.to_string(),
            format!("{wrong} of {}", args.runs),
        ]);
    }
    println!("{table}");
    example.map_or(Ok(()), |(seed, seen)| explain(seed, &seen, args))
}

fn explain(seed: u64, seen: &Seen, args: &DynamoArgs) -> Result<()> {
    let outcome = check(&REGISTER, seen, Budget::default());
    if let Some(path) = &args.timeline {
        let written = std::fs::write(path, timeline(seen, &outcome));
        written.with_context(|| path.display().to_string())?;
    }
    let Outcome::NotLinearizable(found) = outcome else {
        return Ok(());
    };
    let name = |index: usize| {
        let operation = &seen.operations()[index];
        match (&operation.input, operation.output()) {
            (RegisterInput::Write(value), _) => format!("\"write {value}\""),
            (_, Some(RegisterOutput::Value(Some(value)))) => format!("\"read {value}\""),
            _ => "\"read nothing\"".to_owned(),
        }
    };
    if let Some(cycle) = found.cycle(&REGISTER, seen) {
        println!(
            "\nWhy, in run {seed} of the first kind: {}.",
            cycle_in_words(&cycle, name)
        );
    }
    Ok(())
}

/// The numbers of requests and responses during the partition.
#[derive(Clone, Copy, Debug, Default)]
struct Share {
    asked: u64,
    answered: u64,
}

impl Share {
    fn add(&mut self, other: Self) {
        self.asked += other.asked;
        self.answered += other.answered;
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} %", 100 * self.answered / self.asked.max(1))
    }
}

/// Timestamp, server and value; the tuple's order implements last-write-wins.
type Version = (u64, usize, Option<u64>);

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A client sends a request to its server.
    Ask(usize),
    /// A replica receives a version to store, or with `None` a query for its own.
    Hear {
        at: usize,
        from: usize,
        version: Option<Version>,
        question: usize,
    },
    /// A replica's reply reaches the coordinator; `is_store` if it acknowledges a store.
    Answered {
        version: Version,
        keeps: bool,
        question: usize,
    },
    /// A client's request times out.
    GiveUp(usize),
    /// Each server sends its version to the others.
    Tell,
}

struct Question {
    client: usize,
    input: RegisterInput<u64>,
    /// The newest version among the replies.
    latest: Version,
    /// Whether the request is in its store phase, not its query phase. `done` counts the replies.
    keeps: bool,
    done: usize,
    is_open: bool,
    /// Whether the request was made during the partition.
    counts: bool,
}

/// Three replicas of one register, and their clients.
struct Store {
    rules: Rules,
    seed: u64,
    drawn: u64,
    now: u64,
    events: BTreeMap<(u64, u64), Event>,
    copies: [Version; SERVERS],
    questions: Vec<Question>,
    clients: Recorder<RegisterInput<u64>, RegisterOutput<u64>>,
    cut_off: Share,
    others: Share,
}

/// The result of a run.
struct Run {
    seen: Seen,
    cut_off: Share,
    others: Share,
}

impl Store {
    fn new(rules: Rules, seed: u64) -> Self {
        let mut store = Self {
            rules,
            seed,
            drawn: 0,
            now: 0,
            events: BTreeMap::new(),
            copies: [(0, 0, None); SERVERS],
            questions: Vec::new(),
            clients: Recorder::default(),
            cut_off: Share::default(),
            others: Share::default(),
        };
        for client in 0..CLIENTS {
            store.after(1, 10, Event::Ask(client));
        }
        store.after(TELL, 1, Event::Tell);
        store
    }

    fn run(mut self) -> Run {
        while let Some(((at, _), event)) = self.events.pop_first()
            && at < END
        {
            self.now = at;
            self.happen(event);
        }
        Run {
            seen: self.clients.finish(),
            cut_off: self.cut_off,
            others: self.others,
        }
    }

    /// Schedules `event` after `least` ms plus a random delay below `more`.
    fn after(&mut self, least: u64, more: u64, event: Event) {
        let at = self.now + least + self.draw() % more;
        self.events.insert((at, self.drawn), event);
    }

    fn draw(&mut self) -> u64 {
        self.drawn += 1;
        XxHash3_64::oneshot_with_seed(self.seed, &self.drawn.to_le_bytes())
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Ask(client) => self.ask(client),
            Event::Hear {
                at,
                from,
                version,
                question,
            } => {
                self.copies[at] = self.copies[at].max(version.unwrap_or_default());
                let answer = Event::Answered {
                    version: self.copies[at],
                    keeps: version.is_some(),
                    question,
                };
                self.send(at, from, answer);
            }
            Event::Answered {
                version,
                keeps,
                question,
            } => self.answered(version, keeps, question),
            Event::GiveUp(question) => {
                let question = &mut self.questions[question];
                if std::mem::take(&mut question.is_open) {
                    let client = question.client;
                    self.clients.abandon(client as u64).expect("it has asked");
                    self.after(PACE, PACE, Event::Ask(client));
                }
            }
            Event::Tell => {
                for from in 0..SERVERS {
                    self.tell_others(from, Some(self.copies[from]), TOLD);
                }
                self.after(TELL, 1, Event::Tell);
            }
        }
    }

    fn ask(&mut self, client: usize) {
        let (server, number) = (client % SERVERS, self.questions.len());
        let writes = client < WRITERS;
        let input = match writes {
            true => RegisterInput::Write(number as u64),
            false => RegisterInput::Read,
        };
        let asked = self.clients.invoke(client as u64, input);
        asked.expect("it has its last answer");
        if writes {
            self.copies[server] = (self.now, server, Some(number as u64));
        }
        let own = self.copies[server];
        let counts = CUT.contains(&self.now);
        self.questions.push(Question {
            client,
            input,
            latest: own,
            keeps: writes,
            done: 0,
            is_open: true,
            counts,
        });
        self.share(server).asked += u64::from(counts);
        self.tell_others(server, writes.then_some(own), number);
        self.after(PATIENCE, 1, Event::GiveUp(number));
        self.answered(own, writes, number);
    }

    /// Counts a replica's reply, or the coordinator's own, towards a request's quorum.
    fn answered(&mut self, version: Version, keeps: bool, number: usize) {
        let question = self.questions.get_mut(number);
        let Some(question) = question.filter(|one| one.is_open && one.keeps == keeps) else {
            return;
        };
        question.latest = question.latest.max(version);
        question.done += 1;
        let needed = if keeps {
            self.rules.write
        } else {
            self.rules.read
        };
        if question.done < needed {
            return;
        }
        let (client, latest, counts) = (question.client, question.latest, question.counts);
        let server = client % SERVERS;
        if !keeps && self.rules.writes_back {
            (question.keeps, question.done) = (true, 0);
            self.copies[server] = self.copies[server].max(latest);
            self.tell_others(server, Some(latest), number);
            return self.answered(latest, true, number);
        }
        question.is_open = false;
        let output = match question.input {
            RegisterInput::Read => RegisterOutput::Value(latest.2),
            _ => RegisterOutput::Written,
        };
        let answered = self.clients.respond(client as u64, output);
        answered.expect("it has asked");
        self.share(server).answered += u64::from(counts);
        self.after(PACE, PACE, Event::Ask(client));
    }

    fn tell_others(&mut self, from: usize, version: Option<Version>, question: usize) {
        for at in (0..SERVERS).filter(|&at| at != from) {
            let told = Event::Hear {
                at,
                from,
                version,
                question,
            };
            self.send(from, at, told);
        }
    }

    /// Delivers a message after a delay, unless the partition drops it.
    fn send(&mut self, from: usize, to: usize, event: Event) {
        if !(CUT.contains(&self.now) && [from, to].contains(&LONELY)) {
            // Occasional long delays reorder messages.
            let slow = self.draw().is_multiple_of(SLOW);
            self.after(1, if slow { PATIENCE / 2 } else { PACE / 2 }, event);
        }
    }

    /// The counters of the server's side of the partition.
    fn share(&mut self, server: usize) -> &mut Share {
        match server {
            LONELY => &mut self.cut_off,
            _ => &mut self.others,
        }
    }
}

const REGISTER: Register<u64> = Register { initial: None };
const RULES: [Rules; 4] = [
    rules(1, 1, false),
    rules(3, 1, false),
    rules(2, 2, false),
    rules(2, 2, true),
];

const fn rules(write: usize, read: usize, writes_back: bool) -> Rules {
    Rules {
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
const LONELY: usize = 2;
const CUT: Range<u64> = 300..700;
const END: u64 = 1_000;
/// A client's minimum pause between requests, and its timeout.
const PACE: u64 = 10;
const PATIENCE: u64 = 100;
/// One in this many messages is slow.
const SLOW: u64 = 4;
/// The gossip interval, and the request ID that marks gossip.
const TELL: u64 = 50;
const TOLD: usize = usize::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 50 runs are linearizable, and the first run.
    fn right(rules: Rules) -> (usize, Run) {
        let run = |seed| Store::new(rules, seed).run();
        let is_right = |run: &Run| {
            let decided = decide(&REGISTER, &run.seen, Budget::default(), Engines::Race);
            decided.expect("a short history")
        };
        let right = (0..50).filter(|&seed| is_right(&run(seed))).count();
        (right, run(0))
    }

    #[test]
    fn whoever_answers_alone_answers_always_and_wrongly() {
        let (right, run) = right(RULES[0]);
        assert_eq!((right, run.cut_off.to_string()), (0, "100 %".to_owned()));
    }

    #[test]
    fn a_majority_that_has_what_is_read_answers_as_one_copy() {
        let (right, run) = right(RULES[3]);
        assert_eq!((right, run.cut_off.to_string()), (50, "0 %".to_owned()));
        let Share { asked, answered } = run.others;
        assert!(10 * answered > 9 * asked, "{answered} of {asked}");
    }
}
