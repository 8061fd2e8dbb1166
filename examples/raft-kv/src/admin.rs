//! The `admin` subcommands: status, membership changes, leadership transfer and snapshots.

use std::collections::BTreeSet;
use std::io::{Write, stdout};
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use comfy_table::{Table, presets};

use raft_kv::client::{Client, ClientError};
use raft_kv::protocol::{Request, Status};
use raft_server::internal::{check, resolve_all};

use crate::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum Admin {
    /// Print the status of all reachable servers.
    Status {
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Add a server that was started with --join: as a learner, then as a voter. The timeout
    /// restarts while the server makes progress.
    Add {
        id: u64,
        #[arg(value_parser = parse_address)]
        address: String,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Remove a server. Stop it afterwards, and do not reuse its data directory.
    Remove {
        id: u64,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Transfer leadership to a server.
    Transfer {
        id: u64,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Make each server in --to take a snapshot now.
    Snapshot {
        #[command(flatten)]
        to: ClientArgs,
    },
}

pub(crate) fn run(command: &Admin) -> Result<()> {
    match command {
        Admin::Status { to } => writeln!(stdout(), "{}", table(&discover_statuses(to)?))?,
        Admin::Add { id, address, to } => add_server(to, *id, address)?,
        Admin::Remove { id, to } => remove_server(to, *id)?,
        Admin::Transfer { id, to } => {
            let mut leader = connect_to_leader(to)?;
            if leader.status.node == *id {
                writeln!(stdout(), "server {id} leads already")?;
                return Ok(());
            }
            leader.client.admin(&Request::Transfer { to: *id })?;
            wait_for_status(to, |status| status.leader == Some(*id))?;
        }
        Admin::Snapshot { to } => {
            let timeout = Duration::from_millis(to.timeout);
            for address in &to.servers()? {
                let mut only = to.client_of(std::slice::from_ref(address), timeout)?;
                only.admin(&Request::Snapshot)?;
            }
        }
    }
    Ok(())
}

/// A client of the leader, and the leader's status.
struct Leader {
    client: Client,
    status: Status,
}

/// Queries the given servers concurrently, then the further members that they report. An
/// unreachable server therefore costs one timeout.
fn discover_statuses(to: &ClientArgs) -> Result<Vec<Status>> {
    let mut known = to.servers()?;
    let mut found: Vec<Status> = Vec::new();
    let mut asked = 0;
    while asked < known.len() {
        let new = known[asked..].to_vec();
        asked = known.len();
        for status in query_statuses(to, &new)? {
            for (_, address) in &status.addresses {
                if !known.contains(address) {
                    known.push(address.clone());
                }
            }
            if found.iter().all(|other| other.node != status.node) {
                found.push(status);
            }
        }
    }
    found.sort_by_key(|status| status.node);
    Ok(found)
}

/// Queries servers concurrently, and skips the unreachable ones.
fn query_statuses(to: &ClientArgs, addresses: &[String]) -> Result<Vec<Status>> {
    let timeout = Duration::from_millis(to.timeout.min(500));
    let clients = addresses
        .iter()
        .map(|address| to.client_of(std::slice::from_ref(address), timeout));
    let clients: Vec<_> = clients.collect::<Result<_>>()?;
    let answers = thread::scope(|scope| {
        let asked = clients
            .into_iter()
            .map(|mut client| scope.spawn(move || client.status()));
        let asked: Vec<_> = asked.collect();
        let answers = asked
            .into_iter()
            .map(|asked| asked.join().unwrap_or_else(|panic| resume_unwind(panic)));
        answers.collect::<Vec<_>>()
    });
    let mut found = Vec::new();
    for answer in answers {
        match answer {
            Ok(status) => found.push(status),
            // A wrong protocol or cluster is a configuration error, not an outage.
            Err(error @ ClientError::Refused(_)) => return Err(error.into()),
            Err(_) => {}
        }
    }
    Ok(found)
}

fn connect_to_leader(to: &ClientArgs) -> Result<Leader> {
    let status = wait_for_status(to, |status| status.role == "leader")?;
    let address = status.addresses.iter().find(|(id, _)| *id == status.node);
    let only = [address.map_or_else(String::new, |(_, address)| address.clone())];
    let client = to.client_of(&only, Duration::from_millis(to.timeout))?;
    Ok(Leader { client, status })
}

/// Polls until a server's status satisfies `wanted`. Returns the match with the highest term.
fn wait_for_status(to: &ClientArgs, wanted: impl Fn(&Status) -> bool) -> Result<Status> {
    let deadline = Instant::now() + Duration::from_millis(to.timeout);
    loop {
        let found = discover_statuses(to)?
            .into_iter()
            .filter(|status| wanted(status));
        if let Some(status) = found.max_by_key(|status| status.term) {
            return Ok(status);
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for the requested cluster state"
        );
        thread::sleep(Duration::from_millis(20));
    }
}

fn add_server(to: &ClientArgs, id: u64, address: &str) -> Result<()> {
    let Leader { mut client, status } = connect_to_leader(to)?;
    let present = status.addresses.iter().find(|(node, _)| *node == id);
    if status.voters.contains(&id) {
        let present = present.map_or("an address that is not known", |(_, address)| address);
        ensure!(
            is_same_address(present, address),
            "server {id} is a member already, at {present}. To move it, stop it, and start it with its folder at {address}: the others \
             then learn where it is"
        );
        writeln!(stdout(), "server {id} is a member already")?;
        return Ok(());
    }
    check_server_id(to, id, address)?;
    client.admin(&Request::Address {
        node: id,
        address: address.to_owned(),
    })?;
    change_membership(to, |voters, learners| {
        if !voters.contains(&id) {
            learners.insert(id);
        }
    })?;
    wait_for_learner(to, id).with_context(|| {
        format!(
            "server {id} at {address} does not have the log yet. It receives it, but does not vote: see whether it runs there, \
             and add it again, or remove it"
        )
    })?;
    change_membership(to, |voters, learners| {
        learners.remove(&id);
        voters.insert(id);
    })
}

/// Polls until a learner has caught up. That takes long for a large state, so only time without
/// progress counts towards the timeout.
fn wait_for_learner(to: &ClientArgs, id: u64) -> Result<()> {
    let (mut last_progress, mut highest) = (Instant::now(), 0);
    loop {
        let all = discover_statuses(to)?;
        let is_installing = all
            .iter()
            .any(|status| status.node == id && status.role == "installing");
        let leaders = all.iter().filter(|status| status.role == "leader");
        if let Some(leader) = leaders.max_by_key(|status| status.term)
            && let Some(&(_, matched)) = leader.matched.iter().find(|(node, _)| *node == id)
        {
            // Require `matched > 0`. With a short log, a learner that has never responded would
            // otherwise appear to have caught up.
            if matched > 0 && matched + 100 >= leader.commit && !is_installing {
                return Ok(());
            }
            if is_installing || matched > highest {
                (last_progress, highest) = (Instant::now(), matched);
            }
        }
        ensure!(
            last_progress.elapsed() < Duration::from_millis(to.timeout),
            "timed out waiting for progress"
        );
        thread::sleep(Duration::from_millis(100));
    }
}

/// Validates a HOST:PORT argument.
fn parse_address(given: &str) -> Result<String, String> {
    check(given).map(|()| given.to_owned())
}

/// Whether two addresses resolve to a common socket address.
fn is_same_address(one: &str, other: &str) -> bool {
    let found = |address| resolve_all(address).unwrap_or_default();
    one == other
        || found(one)
            .iter()
            .any(|socket| found(other).contains(socket))
}

/// Fails if a different server answers at `address`. No answer is fine: it may start later.
fn check_server_id(to: &ClientArgs, id: u64, address: &str) -> Result<()> {
    let mut there = to.client_of(&[address.to_owned()], Duration::from_millis(500))?;
    match there.status() {
        Ok(status) if status.node != id => {
            let found = status.node;
            bail!("server {found} is at {address}, not server {id}")
        }
        Err(error @ ClientError::Refused(_)) => Err(error).with_context(|| address.to_owned()),
        _ => Ok(()),
    }
}

fn remove_server(to: &ClientArgs, id: u64) -> Result<()> {
    let Status {
        voters, learners, ..
    } = connect_to_leader(to)?.status;
    let members = voters.union(&learners).map(ToString::to_string);
    let members = members.collect::<Vec<_>>().join(", ");
    ensure!(
        voters.contains(&id) || learners.contains(&id),
        "server {id} is no member; members are {members}"
    );
    change_membership(to, |voters, learners| {
        voters.remove(&id);
        learners.remove(&id);
    })
}

/// Applies `change` to the leader's current voters and learners, until it has no further effect and
/// joint consensus has ended. The change is therefore retried after a concurrent change or an
/// election.
fn change_membership(
    to: &ClientArgs,
    change: impl Fn(&mut BTreeSet<u64>, &mut BTreeSet<u64>),
) -> Result<()> {
    let deadline = Instant::now() + Duration::from_millis(to.timeout);
    loop {
        let is_late = Instant::now() >= deadline;
        let Leader { mut client, status } = connect_to_leader(to)?;
        let (mut voters, mut learners) = (status.voters.clone(), status.learners.clone());
        change(&mut voters, &mut learners);
        let has_members = voters == status.voters && learners == status.learners;
        if has_members && status.outgoing.is_empty() {
            return Ok(());
        }
        ensure!(!is_late, "timed out waiting for the membership change");
        if !has_members {
            client.change_members(&status, voters, learners)?;
        }
        thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) fn table(statuses: &[Status]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "server", "role", "term", "leader", "last", "commit", "applied", "snapshot", "log",
    ]);
    for status in statuses {
        let log = match (status.lost, status.whole) {
            (None, _) => "whole".to_owned(),
            (Some(lost), false) => format!("lacks {lost}"),
            (Some(lost), true) => format!("had lost {lost}"),
        };
        let leader = status
            .leader
            .map_or_else(|| "-".to_owned(), |id| id.to_string());
        table.add_row([
            status.node.to_string(),
            status.role.clone(),
            status.term.to_string(),
            leader,
            status.last.to_string(),
            status.commit.to_string(),
            status.applied.to_string(),
            status.snapshot.to_string(),
            log,
        ]);
    }
    table
}
