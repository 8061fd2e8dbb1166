//! Checks whether one machine could have given the answers that the clients saw.

use std::collections::HashMap;

use linearizability::{Budget, Model, Outcome, check};

use super::clients::{Answer, ClientHistory};

/// The request: increment the counter and return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Add;

/// A counter that starts at zero.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counter;

impl Model for Counter {
    type Input = Add;
    type Output = u64;
    type State = u64;
    type Part = ();

    fn part(&self, _: &Add) {}

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, count: &u64, _: &Add, answer: Option<&u64>, next: &mut Vec<u64>) {
        let more = count + 1;
        if answer.is_none_or(|answer| *answer == more) {
            next.push(more);
        }
    }
}

/// Describes an inconsistency in the clients' responses, if there is one.
pub(crate) fn judge(seen: &ClientHistory) -> Option<String> {
    if let Some(line) = seen.strange.first() {
        return Some(format!("an answer without a request: {line:?}"));
    }
    let operations = seen.history.operations();
    let contradict = |answers: &[usize]| {
        let answers = answers.iter().filter_map(|&index| {
            let count = operations[index].output()?;
            Some(format!(
                "client {} was told {count}",
                operations[index].process
            ))
        });
        let answers: Vec<_> = answers.collect();
        Some(format!(
            "no single machine gives these answers: {}",
            answers.join(", then ")
        ))
    };
    // Two machines that count from the same number return duplicates. This check finds them at
    // once, where the search through a long history may take minutes.
    let mut told = HashMap::new();
    for (index, operation) in operations.iter().enumerate() {
        let Some(count) = operation.output() else {
            continue;
        };
        if let Some(before) = told.insert(count, index) {
            return contradict(&[before, index]);
        }
    }
    match check(&Counter, &seen.history, Budget::default()) {
        Outcome::Linearizable(_) => None,
        Outcome::Unknown(reason) => Some(format!("cannot check the answers: {reason}")),
        Outcome::NotLinearizable(found) => contradict(&found.answered),
    }
}

/// Returns what is wrong with the answers that the guest `kept` on its disk, one per line, or
/// `None` if every answer that a client received is there exactly once.
pub(crate) fn judge_disk(kept: &str, answers: &[Answer]) -> Option<String> {
    let mut clients = HashMap::new();
    // ext4 may record a file's length before its last bytes. Their answers have not been sent then.
    for line in kept.trim_end_matches('\0').lines() {
        let parts = line.split_once('.').and_then(|(client, rest)| {
            let (_, count) = rest.split_once(' ')?;
            Some((client.parse::<u64>().ok()?, count.parse::<u64>().ok()?))
        });
        let Some((client, count)) = parts else {
            let line: String = line.chars().take(40).collect();
            return Some(format!(
                "the disk has a line that the guest did not write: {line:?}"
            ));
        };
        if clients.insert(count, client).is_some() {
            return Some(format!("the disk has {count} twice"));
        }
    }
    let lost = |answer: &&Answer| clients.get(&answer.count) != Some(&answer.client);
    let Answer { client, count, .. } = answers.iter().find(lost)?;
    Some(format!(
        "client {client} was told {count}, which is missing on the disk"
    ))
}

#[cfg(test)]
mod tests {
    use linearizability::Recorder;

    use super::*;

    fn judged(answers: &[(u64, Option<u64>)]) -> Option<String> {
        let mut recorder = Recorder::default();
        for &(client, answer) in answers {
            recorder.invoke(client, Add).unwrap();
            match answer {
                Some(count) => recorder.respond(client, count).unwrap(),
                None => recorder.abandon(client).unwrap(),
            }
        }
        judge(&ClientHistory {
            history: recorder.finish(),
            answers: Vec::new(),
            given_up: 0,
            strange: Vec::new(),
        })
    }

    #[test]
    fn decreasing_counter_is_detected() {
        assert_eq!(judged(&[(1, Some(1)), (2, Some(2)), (1, Some(3))]), None);
        let wrong = judged(&[(1, Some(1)), (2, Some(2)), (1, Some(2))]).unwrap();
        assert_eq!(
            wrong,
            "no single machine gives these answers: client 2 was told 2, then client 1 was told 2"
        );
    }

    #[test]
    fn unanswered_request_may_or_may_not_apply() {
        assert_eq!(judged(&[(1, Some(1)), (2, None), (1, Some(2))]), None);
        assert_eq!(judged(&[(1, Some(1)), (2, None), (1, Some(3))]), None);
        assert!(judged(&[(1, Some(1)), (2, None), (1, Some(4))]).is_some());
    }

    #[test]
    fn each_answer_is_on_the_disk_once() {
        let answer = |client, count| Answer {
            client,
            asked: 0,
            answered: 0,
            count,
        };
        let answers = [answer(1, 1), answer(2, 3)];
        let judged = |kept| judge_disk(kept, &answers);
        assert_eq!(judged("1.1 1\n1.2 2\n2.1 3\n"), None);
        assert_eq!(judged("1.1 1\n1.2 2\n2.1 3\n\0\0\0"), None);
        for (kept, wrong) in [
            ("1.1 1\n1.2 2\n", "client 2 was told 3, "),
            ("1.1 1\n1.2 2\n1.3 3\n", "client 2 was told 3, "),
            ("1.1 1\n1.2 1\n2.1 3\n", "the disk has 1 twice"),
            (
                "1.1 1\n\0\0\n2.1 3\n",
                "a line that the guest did not write",
            ),
        ] {
            let judged = judged(kept).unwrap();
            assert!(judged.contains(wrong), "{judged}");
        }
    }
}
