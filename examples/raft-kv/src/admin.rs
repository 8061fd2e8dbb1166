//! The `admin` subcommands: status, membership changes, leadership, snapshots and backups.

use std::io::{Write, stdout};
use std::panic::resume_unwind;
use std::path::Path;
use std::time::Duration;
use std::{slice, thread};

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use comfy_table::{Table, presets};
use raft_kv::directory::{BACKUP, Owner, publish, stage};
use raft_kv::store::GROUP;
use raft_node::{Error, Status};

use crate::{ClientArgs, address};

/// How long a server may take to show its status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// Remove a server. It deletes its data. Stop it afterwards.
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
            let client = to.client()?;
            let was_leader = client.status(GROUP)?.leadership.leader == Some(*id);
            client.transfer_leadership(GROUP, *id)?;
            if was_leader {
                writeln!(stdout(), "server {id} leads already")?;
            }
        }
        Admin::Snapshot { to } => {
            for address in &to.servers()? {
                to.patient_client_of(slice::from_ref(address))?
                    .snapshot(GROUP)?;
            }
        }
    }
    Ok(())
}

/// Copies the state into a new directory, and returns the index of its last entry.
pub(crate) fn backup(to: &ClientArgs, directory: &Path) -> Result<u64> {
    let work = stage(directory, "unfinished-backup-")?;
    let client = to.patient_client_of(&to.servers()?)?;
    let last = client.backup(GROUP, work.path().join(BACKUP))?;
    let owner = Owner {
        cluster: to.cluster.clone(),
        server: client.local_status(GROUP)?.node,
    };
    owner.write(work.path())?;
    publish(work.path(), directory)?;
    Ok(last)
}

/// Asks the given servers, and then the further members that they report.
fn discover_statuses(to: &ClientArgs) -> Result<Vec<Status>> {
    let mut known = to.servers()?;
    let mut found: Vec<Status> = Vec::new();
    let mut errors = Vec::new();
    let mut asked = 0;
    while asked < known.len() {
        let answers = ask_all(to, &known[asked..])?;
        asked = known.len();
        for answer in answers {
            let status = match answer {
                Ok(status) => status,
                Err(error) => {
                    errors.push(error.to_string());
                    continue;
                }
            };
            for address in status.addresses.values() {
                if !known.contains(address) {
                    known.push(address.clone());
                }
            }
            if found.iter().all(|other| other.node != status.node) {
                found.push(status);
            }
        }
    }
    ensure!(
        !found.is_empty(),
        "no member answers: {}",
        errors.join("; ")
    );
    found.sort_by_key(|status| status.node);
    Ok(found)
}

/// Asks servers at the same time, so that all unreachable ones cost one timeout.
pub(crate) fn ask_all(to: &ClientArgs, addresses: &[String]) -> Result<Vec<Result<Status, Error>>> {
    let connect = |address| {
        let client = to.connect(slice::from_ref(address))?;
        let client = client.with_timeout(STATUS_TIMEOUT.min(to.timeout()));
        Ok(client.with_retry_timeout(Duration::ZERO).blocking())
    };
    let clients = addresses.iter().map(connect).collect::<Result<Vec<_>>>()?;
    Ok(thread::scope(|scope| {
        let asking = clients
            .iter()
            .map(|it| scope.spawn(|| it.local_status(GROUP)));
        let answers = Vec::from_iter(asking).into_iter().map(|it| it.join());
        answers
            .map(|it| it.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    }))
}

fn add_server(to: &ClientArgs, id: u64, address: &str) -> Result<()> {
    let status = to.client()?.status(GROUP)?;
    if status.voters.contains(&id) {
        let present = status
            .addresses
            .get(&id)
            .map_or("an unknown address", String::as_str);
        ensure!(
            address::is_same(present, address),
            "server {id} is a member already, at {present}. To move it, stop it, and start it with \
             its folder at {address}: the others then learn where it is"
        );
        writeln!(stdout(), "server {id} is a member already")?;
        return Ok(());
    }
    if let [Ok(there)] = &ask_all(to, &[address.to_owned()])?[..]
        && there.node != id
    {
        bail!("server {} is at {address}, not server {id}", there.node);
    }
    let client = to.patient_client_of(&to.servers()?)?;
    client
        .add_member(GROUP, id, address)
        .with_context(|| format!("cannot add server {id}"))
}

/// Validates a HOST:PORT argument.
fn parse_address(given: &str) -> Result<String, String> {
    address::check(given).map(|()| given.to_owned())
}

fn remove_server(to: &ClientArgs, id: u64) -> Result<()> {
    let status = to.client()?.status(GROUP)?;
    let members = &status.voters | &status.learners;
    let names = Vec::from_iter(members.iter().map(ToString::to_string));
    ensure!(
        members.contains(&id),
        "server {id} is no member; members are {}",
        names.join(", ")
    );
    Ok(to
        .patient_client_of(&to.servers()?)?
        .remove_member(GROUP, id)?)
}

pub(crate) fn is_leader(status: &Status) -> bool {
    status.leadership.leader == Some(status.node)
}

pub(crate) fn table(statuses: &[Status]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "server", "role", "term", "leader", "commit", "applied", "snapshot", "health",
    ]);
    for status in statuses {
        let role = match status.voters.contains(&status.node) {
            _ if is_leader(status) => "leader",
            true => "follower",
            false => "learner",
        };
        let health = match status.outage.as_ref().or(status.write_refusal.as_ref()) {
            Some(cause) => format!("{}: {cause}", status.health),
            None => status.health.to_string(),
        };
        let leader = status.leadership.leader;
        table.add_row([
            status.node.to_string(),
            role.to_owned(),
            status.leadership.term.to_string(),
            leader.map_or_else(|| "-".to_owned(), |id| id.to_string()),
            status.commit.to_string(),
            status.applied.to_string(),
            status.snapshot.to_string(),
            health,
        ]);
    }
    table
}
