//! Runs etcd's membership change scripts, which do not need a cluster.

use std::collections::BTreeSet;

use crate::{Membership, NodeId};

use super::script::{Script, Step, number};

pub(crate) fn run(script: &Script) {
    let mut current = Membership::default();
    // Unlike this crate, etcd enters a joint membership even if the voters stay the same.
    let mut etcd_is_joint = false;
    for step in &script.steps {
        let at = format!("{}:{}", script.name, step.line);
        let expected = step.expected.lines().next().unwrap_or_default();
        match change(step, &current, etcd_is_joint) {
            Ok(NextMembership { membership, joint }) => {
                if expected == "more than one voter changed without entering joint config" {
                    // Known deviation: this crate enters a joint membership automatically instead
                    // of failing.
                    assert_eq!(step.command, "simple", "{at}");
                    continue;
                }
                etcd_is_joint = joint && !membership.is_joint();
                current = membership;
                assert_eq!(
                    format_membership(&current, etcd_is_joint),
                    expected.replace(" autoleave", ""),
                    "{at}"
                );
                assert_eq!(progress(&current), parse_progress(&step.expected), "{at}");
            }
            Err(rejected) => assert_eq!(rejected, expected, "{at}"),
        }
    }
}

struct NextMembership {
    membership: Membership,
    joint: bool,
}

fn change(
    step: &Step,
    current: &Membership,
    etcd_is_joint: bool,
) -> Result<NextMembership, &'static str> {
    let joint = etcd_is_joint || current.is_joint();
    match step.command.as_str() {
        "simple" if joint => Err("can't apply simple config change in joint config"),
        "simple" => {
            let target = apply_changes(current, &step.input);
            target.validate().map_err(|_| "removed all voters")?;
            let between = current
                .transition_to(&target)
                .expect("a change to what is valid");
            Ok(NextMembership {
                membership: between.leave_joint(),
                joint: false,
            })
        }
        "enter-joint" if joint => Err("config is already joint"),
        "enter-joint" => {
            current
                .validate()
                .map_err(|_| "can't make a zero-voter config joint")?;
            let target = apply_changes(current, &step.input);
            let membership = current
                .transition_to(&target)
                .map_err(|_| "removed all voters")?;
            Ok(NextMembership {
                membership,
                joint: true,
            })
        }
        "leave-joint" if !joint => Err("can't leave a non-joint config"),
        "leave-joint" => Ok(NextMembership {
            membership: current.leave_joint(),
            joint: false,
        }),
        other => panic!("unknown command {other}"),
    }
}

/// Applies changes in etcd's notation to a membership. `v1` makes server 1 a voter, `l2` makes
/// server 2 a learner, `r3` removes server 3, and `u4` has no effect. Changes to server 0 are
/// ignored.
pub(crate) fn apply_changes(current: &Membership, changes: &str) -> Membership {
    let mut next = current.leave_joint();
    for change in changes.split_whitespace() {
        let (kind, id) = change.split_at(1);
        let id: NodeId = number(id);
        if id == 0 || kind == "u" {
            continue;
        }
        next.voters.remove(&id);
        next.learners.remove(&id);
        match kind {
            "v" => next.voters.insert(id),
            "l" => next.learners.insert(id),
            "r" => false,
            other => panic!("unknown change {other}"),
        };
    }
    next
}

/// Returns the membership in etcd's notation.
fn format_membership(membership: &Membership, etcd_is_joint: bool) -> String {
    let Membership {
        voters,
        outgoing,
        learners,
        ..
    } = membership;
    let set = |ids: &BTreeSet<NodeId>| {
        let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
        format!("({})", ids.join(" "))
    };
    let mut text = format!("voters={}", set(voters));
    if membership.is_joint() || etcd_is_joint {
        text += &format!("&&{}", set(if etcd_is_joint { voters } else { outgoing }));
    }
    let (next, current) = learners.iter().partition(|id| outgoing.contains(id));
    for (name, ids) in [("learners", &current), ("learners_next", &next)] {
        if !BTreeSet::is_empty(ids) {
            text += &format!(" {name}={}", set(ids));
        }
    }
    text
}

/// Returns the servers that are sent the log, and whether each is a learner.
fn progress(membership: &Membership) -> Vec<(NodeId, bool)> {
    let learns = |id| membership.learners.contains(id) && !membership.outgoing.contains(id);
    let members = membership.members();
    members.iter().map(|id| (*id, learns(id))).collect()
}

fn parse_progress(expected: &str) -> Vec<(NodeId, bool)> {
    let lines = expected
        .lines()
        .filter_map(|line| line.split_once(": State"));
    lines
        .map(|(id, state)| (number(id), state.contains("learner")))
        .collect()
}
