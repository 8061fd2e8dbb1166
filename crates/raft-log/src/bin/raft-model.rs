//! Explores every order of events in a small cluster, within the bounds given on the command line.
//! Examples: `raft-model terms=2 crashes=1 late`, `raft-model terms=1 change=1,2,4 elected`.

#[macro_use]
mod stdout;

use std::env;
use std::process::ExitCode;
use std::time::Instant;

use raft_log::Membership;
use raft_log::model::{Bounds, Event, Scope, State, explore};

const USAGE: &str = "usage: raft-model terms=N [elections=N] [commands=N] [reads=N] [heartbeats=N] [crashes=N] [late] [voters=N] [change=VOTER,...[+LEARNER,...]]... [snapshots=N] [elected] [ordered] [states=MAX]";

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let Some((scope, states_max)) = parse(&arguments) else {
        println!("{USAGE}");
        return ExitCode::from(2);
    };
    let start = Instant::now();
    let initial = State::new(scope);
    let explored = explore(initial.clone(), states_max);
    println!(
        "{}: {} states, {} events, at most {} deep, {:.1} s",
        arguments.join(" "),
        explored.states,
        explored.events,
        explored.depth,
        start.elapsed().as_secs_f64()
    );
    match explored.violation {
        Some((rule, path)) if path.is_empty() => {
            println!("in the first election: {rule}");
            ExitCode::FAILURE
        }
        Some((_, path)) => {
            print_trace(&initial, &minimize_trace(&initial, path));
            ExitCode::FAILURE
        }
        None if explored.complete => {
            println!("every state within these bounds keeps every rule");
            ExitCode::SUCCESS
        }
        None => {
            println!("so far every state keeps every rule; there are more");
            ExitCode::FAILURE
        }
    }
}

/// Replays `path`, and returns the states up to the first one that violates a rule. Returns `None`
/// if an event is not possible or no rule is violated.
fn replay(initial: &State, path: &[Event]) -> Option<Vec<State>> {
    let mut states = vec![initial.clone()];
    for event in path {
        let state = states.last()?;
        if !state.events().contains(event) {
            return None;
        }
        states.push(state.after(event)?);
        if states.last()?.check().is_err() {
            return Some(states);
        }
    }
    None
}

/// Minimizes `path` by removing events that the violation does not need.
fn minimize_trace(initial: &State, mut path: Vec<Event>) -> Vec<Event> {
    let mut index = path.len();
    while index > 0 {
        index -= 1;
        let mut candidate = path.clone();
        candidate.remove(index);
        if let Some(states) = replay(initial, &candidate) {
            candidate.truncate(states.len() - 1);
            path = candidate;
            // Start over, because removing this event may have made other events unnecessary.
            index = path.len();
        }
    }
    path
}

/// Prints each event, followed by any election, commit or violation that it causes.
fn print_trace(initial: &State, path: &[Event]) {
    let states = replay(initial, path).unwrap_or_default();
    for (event, states) in path.iter().zip(states.windows(2)) {
        let (text, server) = (event.to_string(), event.server());
        println!("  {text}");
        let ((old_term, old_entries), (term, entries)) =
            (states[0].progress(), states[1].progress());
        if term > old_term {
            let voter = text.split_once(" votes for ");
            let by = voter.map_or(String::new(), |(voter, _)| format!(" by {voter}"));
            println!("term {term}: S{server} is elected{by}");
        }
        for entry in old_entries + 1..=entries {
            println!("S{server} commits entry {entry}");
        }
        if let Err(violation) = states[1].check() {
            println!("{violation}");
        }
    }
}

fn parse(arguments: &[String]) -> Option<(Scope, usize)> {
    let (mut scope, mut states_max) = (Scope::from(Bounds::terms(0)), usize::MAX);
    for argument in arguments {
        let bounds = &mut scope.bounds;
        let flag = match argument.as_str() {
            "late" => Some(&mut bounds.late_disks),
            "elected" => Some(&mut scope.elected),
            "ordered" => Some(&mut scope.ordered),
            _ => None,
        };
        if let Some(flag) = flag {
            *flag = true;
            continue;
        }
        if let Some(members) = argument.strip_prefix("change=") {
            scope.changes.push(parse_membership(members)?);
            continue;
        }
        let (name, number) = argument.split_once('=')?;
        #[cfg(feature = "mutation")]
        if name == "mutation" {
            let mut all = raft_log::mutation::Mutation::ALL.into_iter();
            bounds.mutation = Some(all.find(|rule| format!("{rule:?}") == number)?);
            continue;
        }
        let number = number.parse().ok()?;
        match name {
            "terms" => bounds.terms = number,
            "elections" => bounds.elections = number,
            "commands" => bounds.commands = number,
            "reads" => bounds.reads = number,
            "heartbeats" => bounds.heartbeats = number,
            "crashes" => bounds.crashes = number,
            "snapshots" => scope.snapshots = number,
            "voters" if is_server(number) => scope.voters = number,
            "states" => states_max = usize::try_from(number).ok()?,
            _ => return None,
        }
    }
    (scope.bounds.terms > 0).then_some((scope, states_max))
}

/// Parses voters and optional learners, such as `1,2,3+4`.
fn parse_membership(text: &str) -> Option<Membership> {
    let ids = |list: &str| {
        let ids = list.split_terminator(',');
        ids.map(|id| id.parse().ok().filter(|id| is_server(*id)))
            .collect::<Option<_>>()
    };
    let (voters, learners) = text.split_once('+').unwrap_or((text, ""));
    let membership = Membership {
        voters: ids(voters)?,
        learners: ids(learners)?,
        ..Membership::default()
    };
    membership.validate().is_ok().then_some(membership)
}

fn is_server(id: u64) -> bool {
    (1..=Scope::SERVERS_MAX).contains(&id)
}
