//! Tests the parser of exam questions, and compares the answers with an exhaustive search.

use std::collections::BTreeSet;
use std::process::Command;

use example_support::cli::{ends_quietly_unread, ends_with, fails_on_a_full_disk};
use raft_exam::{Answer, LeaderRule, Question, QuestionError, Server};

fn question(text: &str) -> Question {
    Question::parse(text).expect("a question")
}

fn is_possible(text: &str) -> bool {
    match question(text).can_happen(LeaderRule::AddAnEntry) {
        Answer::Yes(_) => true,
        Answer::No(_) => false,
        Answer::Unknown => panic!("{text}: not found out"),
    }
}

#[test]
fn handwritten_logs_are_parsed() {
    let plain = question("S1: 1 1 1 3\nS2: 1 1 1 3\nS3: 1 1 1 2 2\n");
    for text in [
        "\u{feff}S1 [1|1|1|3]\r\n\r\nS2 [1|1|1|3] <- commitIndex=4\r\nS3 [1|1|1|2|2]\r\n",
        "| S1 : | 1 1 1 3 |\n| S2 : | 1 1 1 3 |\n| S3 : | 1 1 1 2 2 |",
        "1 1 1 3 # the leader\n1,1,1,3\n11122",
    ] {
        assert_eq!(question(text), plain, "{text}");
    }
    let down = question("a) 1 1 x crash\n2: \nc) []");
    let servers: Vec<_> = down
        .servers()
        .iter()
        .map(|server| (&*server.name, server.up))
        .collect();
    assert_eq!(servers, [("a", false), ("2", true), ("c", true)]);
    assert_eq!(Question::parse("no logs"), Ok(question("no: []")));
    assert_eq!(Question::parse(" \n"), Err(QuestionError::Servers(0)));
    assert_eq!(
        Question::parse("S1: 3 1"),
        Err(QuestionError::Terms("S1".into()))
    );
    assert_eq!(
        Question::parse("S1: 1\nS1: 2"),
        Err(QuestionError::Twice("S1".into()))
    );
}

/// Logs are compared by their last term first, and only then by length. The entry from term 3
/// therefore keeps the server with the longest log from winning.
#[test]
fn election_winner_depends_on_last_entry() {
    let parsed = question("S1: 1 1 1 3  x crash\nS2: 1 1 1 3\nS3: 1 1 1 2 2");
    assert_eq!(parsed.votes_for(0), [0; 0]);
    assert_eq!(parsed.votes_for(1), [1, 2]);
    assert_eq!(parsed.votes_for(2), [2]);
}

#[test]
fn textbook_scenarios_are_decided_correctly() {
    // A majority had the entry from term 2, so only a server with that entry could win term 3.
    assert!(!is_possible("1 1 1 3\n1 1 1 2\n1 1 1 2\n1 1 1 2\n1 1 1"));
    assert!(is_possible("1 1 1 3\n1 1 1 2\n1 1 1 2\n1 1 1\n1 1 1"));
    // A term has only one leader, so its entries must start at the same index in every log.
    assert!(!is_possible("1 1 1 2 3\n1 1 1 2 3\n1 1 1 3 3"));
    // Ongaro and Ousterhout 2014, figure 7: a leader and followers with missing entries, extra
    // entries, or both.
    assert!(is_possible(
        "leader: 1 1 1 4 4 5 5 6 6 6\na: 1 1 1 4 4 5 5 6 6\nb: 1 1 1 4\nc: 1 1 1 4 4 5 5 6 6 6 6\n\
         d: 1 1 1 4 4 5 5 6 6 6 7 7\ne: 1 1 1 4 4 4 4\nf: 1 1 1 2 2 2 3 3 3 3 3"
    ));
}

type Log = Vec<u64>;
/// A server's term, its log, and whether it leads.
type ServerState = (u64, Log, bool);

const TERMS_MAX: u64 = 5;
const ENTRIES_MAX: usize = 3;

/// Returns every state that one election, one new entry, or one append to a follower can lead to,
/// without any pruning.
fn successors(state: &[ServerState; 3], rule: LeaderRule) -> Vec<[ServerState; 3]> {
    let adds = rule == LeaderRule::AddAnEntry;
    // Allow one extra entry, which a later leader may truncate.
    let max_entries = ENTRIES_MAX + usize::from(adds);
    let terms = if adds { 3 } else { TERMS_MAX };
    let mut all = Vec::new();
    let ahead = |log: &Log| (log.last().copied(), log.len());
    for own in 0..3 {
        for term in 1..=terms {
            for other in (0..3).filter(|other| *other != own) {
                let votes = state[other].0 < term && ahead(&state[other].1) <= ahead(&state[own].1);
                if state[own].0 < term && votes && !(adds && state[own].1.len() == max_entries) {
                    let mut after = state.clone();
                    after[own].1.extend(adds.then_some(term));
                    (after[own].0, after[own].2) = (term, true);
                    (after[other].0, after[other].2) = (term, false);
                    all.push(after);
                }
            }
        }
        let (term, log, leads) = &state[own];
        if !leads {
            continue;
        }
        if *term <= 3 && log.len() < max_entries {
            let mut after = state.clone();
            after[own].1.push(*term);
            all.push(after);
        }
        for other in (0..3).filter(|other| *other != own && state[*other].0 <= *term) {
            let same = log
                .iter()
                .zip(&state[other].1)
                .take_while(|(a, b)| a == b)
                .count();
            for end in same + 1..=log.len() {
                let mut after = state.clone();
                after[other] = (*term, log[..end].to_vec(), false);
                all.push(after);
            }
        }
    }
    all
}

#[test]
fn reachability_matches_brute_force() {
    compare_with_brute_force(LeaderRule::AddAnEntry);
    compare_with_brute_force(LeaderRule::MayAddNothing);
}

fn compare_with_brute_force(rule: LeaderRule) {
    let (mut seen, mut reached) = (BTreeSet::new(), BTreeSet::new());
    let mut stack = vec![[(); 3].map(|()| (0, Log::new(), false))];
    while let Some(mut state) = stack.pop() {
        state.sort();
        if seen.insert(state.clone()) {
            let mut logs = state.clone().map(|(_, log, _)| log);
            logs.sort();
            reached.insert(logs);
            stack.extend(successors(&state, rule));
        }
    }
    let mut logs = vec![Log::new()];
    for at in 0.. {
        let Some(log) = logs.get(at).cloned() else {
            break;
        };
        if log.len() < ENTRIES_MAX {
            let last = log.last().copied().unwrap_or(1);
            logs.extend((last..=3).map(|term| [&log[..], &[term]].concat()));
        }
    }
    logs.sort();
    let (mut yes, mut no) = (0, 0);
    for (a, first) in logs.iter().enumerate() {
        for (b, second) in logs.iter().enumerate().skip(a) {
            for third in &logs[b..] {
                let all = [first, second, third].map(Log::clone);
                let servers = all
                    .iter()
                    .zip(["S1", "S2", "S3"])
                    .map(|(log, name)| Server {
                        name: name.into(),
                        log: log.clone(),
                        up: true,
                    });
                let answer = Question::new(servers.collect()).unwrap().can_happen(rule);
                let can = matches!(answer, Answer::Yes(_));
                assert_eq!(can, reached.contains(&all), "{rule:?} {all:?}: {answer:?}");
                *(if can { &mut yes } else { &mut no }) += 1;
            }
        }
    }
    assert!(yes > 100 && no > 100, "{yes} {no} of {} states", seen.len());
}

#[test]
fn terms_beyond_the_search_limit_are_unknown() {
    let logs = question("S1: 1 65\nS2: 1 65\nS3: 1 65");
    for rule in [LeaderRule::AddAnEntry, LeaderRule::MayAddNothing] {
        assert_eq!(logs.can_happen(rule), Answer::Unknown);
    }
}

#[test]
fn exam_tool_prints_answers() {
    let program = env!("CARGO_BIN_EXE_raft-exam");
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("logs.txt");
    let path = file.to_str().expect("text");
    for (logs, code) in [
        ("1 1 3\n1 1 3\n1 1 2 2", 0),
        ("1 3\n1 2\n1 2", 1),
        ("3 1", 2),
    ] {
        std::fs::write(&file, logs).expect("a file");
        ends_with(code, program, &[path]);
    }
    std::fs::write(&file, "S1: 1 1 1 3 x\nS2: 1 1 1 3\nS3: 1 1 1 2 2").expect("a file");
    let text = Command::new(program).arg(path).output().expect("it starts");
    let text = String::from_utf8_lossy(&text.stdout);
    let drawn = [
        "    1  2  3  4  5   index; a box has the term of its entry",
        "S1 [1][1][1][3]     is down",
        "S2 [1][1][1][3]     can win: votes of S2, S3",
        "S3 [1][1][1][2][2]  cannot win: only votes of S3",
    ];
    assert!(text.starts_with(&drawn.join("\n")), "{text}");
    // For impossible logs, the only output is the reason.
    for (logs, reason) in [
        (
            "1 1 1 3\n1 1 1 2\n1 1 1 2\n1 1 1 2\n1 1 1",
            "the leader of term 3 had 1 1 1 when it was elected; the logs of S2, S3, S4 are more up to date, so it had no majority",
        ),
        (
            "3\n1\n1",
            "the leader of term 3 had no entries when it was elected; the logs of S2, S3 are more up to date, so it had no majority",
        ),
        (
            "1 1 1 2 3\n1 1 1 2 3\n1 1 1 3 3",
            "the leader of term 3 had one log, but its entries follow other ones in S1 than in S3",
        ),
    ] {
        std::fs::write(&file, logs).expect("a file");
        let text = Command::new(program).arg(path).output().expect("it starts");
        let text = String::from_utf8_lossy(&text.stdout);
        assert_eq!(text, format!("there cannot be such logs: {reason}\n"));
    }
    ends_with(2, program, &["no/such/file"]);
}

#[test]
fn closed_pipe_ends_quietly_but_full_disk_fails() {
    let logs = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&logs, "1 1 3\n1 1 3\n1 1 2 2").expect("written");
    let program = env!("CARGO_BIN_EXE_raft-exam");
    let arguments = [logs.path().to_str().expect("UTF-8")];
    ends_quietly_unread(program, &arguments);
    fails_on_a_full_disk(program, &arguments);
}
