//! Runs etcd's quorum scripts, which check commit indexes and vote results.

use std::collections::BTreeMap;

use crate::membership::VoteResult;
use crate::{Membership, NodeId};

use super::script::{Script, Step, number};

pub(crate) fn run(script: &Script) {
    for step in &script.steps {
        let (membership, values) = parse_input(step);
        let Membership {
            voters, outgoing, ..
        } = membership.clone();
        let answer = answer(step, &membership, &values);
        // The result must not change if the two voter sets are swapped, or if a single set is used
        // as both.
        let exchanged = Membership {
            voters: if outgoing.is_empty() {
                voters.clone()
            } else {
                outgoing
            },
            outgoing: voters,
            ..Membership::default()
        };
        let name = &script.name;
        let at = step.line;
        assert_eq!(
            answer,
            self::answer(step, &exchanged, &values),
            "{name}:{at}"
        );
        let expected = step.expected.lines().last().expect("an answer");
        if membership.members().is_empty() {
            // Known deviation: an empty voter set always has a quorum in etcd, but never in this
            // crate.
            assert!(["VoteWon", "∞"].iter().any(|all| expected.ends_with(all)));
            assert!(["VoteLost", "0"].contains(&answer.as_str()));
        } else {
            assert_eq!(answer, expected, "{name}:{at}");
        }
    }
}

/// Parses a membership and each voter's index or vote. The values are assigned in the order in
/// which the voters are listed.
fn parse_input(step: &Step) -> (Membership, BTreeMap<NodeId, String>) {
    for argument in &step.arguments {
        let known = ["cfg", "cfgj", "idx", "votes"].contains(&argument.name.as_str());
        assert!(known, "unknown argument {}", argument.name);
    }
    let ids = |name| -> Vec<NodeId> {
        let values = step.values(name).unwrap_or_default().iter();
        values
            .filter(|value| *value != "zero")
            .map(|value| number(value))
            .collect()
    };
    let (voters, outgoing) = (ids("cfg"), ids("cfgj"));
    let mut given = ["idx", "votes"]
        .into_iter()
        .filter_map(|name| step.values(name))
        .flatten();
    let mut values = BTreeMap::new();
    for id in voters.iter().chain(&outgoing) {
        if !values.contains_key(id) {
            values.insert(*id, given.next().expect("a value for each voter").clone());
        }
    }
    assert_eq!(given.next(), None, "a value for nobody");
    let membership = Membership {
        voters: voters.into_iter().collect(),
        outgoing: outgoing.into_iter().collect(),
        ..Membership::default()
    };
    (membership, values)
}

fn answer(step: &Step, membership: &Membership, values: &BTreeMap<NodeId, String>) -> String {
    match step.command.as_str() {
        "committed" => {
            let known = |id| match values[&id].as_str() {
                "_" => 0,
                index => number(index),
            };
            membership.quorum_index(known).to_string()
        }
        "vote" => {
            let vote = |id| match values[&id].as_str() {
                "y" => Some(true),
                "n" => Some(false),
                _ => None,
            };
            let tally = match membership.tally(vote) {
                VoteResult::Won => "VoteWon",
                VoteResult::Open => "VotePending",
                VoteResult::Lost => "VoteLost",
            };
            tally.to_owned()
        }
        other => panic!("unknown command {other}"),
    }
}
