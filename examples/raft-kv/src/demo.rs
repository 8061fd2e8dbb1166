//! Injects faults into a cluster of processes under load, then checks for linearizability.

mod load;
mod model;
mod processes;
mod screen;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use linearizability::{Budget, History, Outcome, check, timeline, verify};

use raft_kv::client::{self, Client, ReadConsistency};
use raft_kv::store::Operation;
use raft_node::Status;

use crate::server::CUT_OFF;
use crate::{ClientArgs, admin, rot};
use load::Load;
use model::KeyValueModel;
use processes::{Processes, may_make_namespaces};
use screen::Screen;

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Number of initial members.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=7))]
    nodes: u64,
    /// Approximate duration.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(5..=3600))]
    seconds: u64,
    /// Print only events, without the live status table.
    #[arg(long)]
    quiet: bool,
    /// How to partition a server from the others.
    #[arg(long, value_enum, default_value_t = Cut::Auto)]
    cut: Cut,
    /// Use stale reads from random servers, which the checker should report.
    #[arg(long)]
    stale: bool,
    /// Write a timeline of the clients' operations to this HTML file.
    #[arg(long, default_value = "raft-kv-timeline.html", value_name = "FILE")]
    timeline: PathBuf,
    /// Use TLS also without network namespaces, with temporary credentials.
    #[arg(long)]
    tls: bool,
    /// Keep the servers' data directories in this directory.
    #[arg(long, value_name = "FOLDER")]
    keep: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Cut {
    /// Use network namespaces if permitted, and otherwise `switch`.
    Auto,
    /// Use network namespaces; needs root and iproute2.
    Namespaces,
    /// The server itself drops messages to and from its peers.
    Switch,
}

/// The limit for each wait on the cluster.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn run(args: &DemoArgs) -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let directory = args.keep.as_deref().unwrap_or_else(|| temporary.path());
    durable_files::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let namespaces = match args.cut {
        Cut::Auto => may_make_namespaces(),
        Cut::Namespaces => true,
        Cut::Switch => false,
    };
    let mut demo = Demo {
        servers: Processes::new(directory, args.nodes + 1, namespaces, args.tls)?,
        first: args.nodes,
        members: (1..=args.nodes).collect(),
        screen: Screen::new(args.quiet),
        phase: Duration::from_secs(args.seconds) / 6,
        stale: args.stale,
    };
    demo.run(&args.timeline)
        .inspect_err(|_| eprint!("the servers' logs:\n{}", demo.servers.logs()))
}

struct Demo {
    servers: Processes,
    first: u64,
    /// The expected membership.
    members: BTreeSet<u64>,
    screen: Screen,
    phase: Duration,
    stale: bool,
}

impl Demo {
    fn run(&mut self, page: &Path) -> Result<()> {
        let how = if self.servers.has_namespaces() {
            "each in a network namespace"
        } else {
            "on loopback"
        };
        let speak = if self.servers.security.tls().is_some() {
            ", under TLS"
        } else {
            ""
        };
        self.log_event(&format!("{} servers, {how}{speak}", self.first))?;
        for id in 1..=self.first {
            self.servers.start(id, self.first)?;
        }
        self.wait_for_statuses("a leader", |all| current_leader(all).is_some())?;
        let load = Load::start(&self.client_args(), self.stale)?;
        self.run_load(&load)?;
        self.kill_and_corrupt(&load)?;
        self.partition_leader(&load)?;
        self.change_members(&load)?;
        let history = load.finish();
        self.check_convergence()?;
        self.check_history(history, page)
    }

    /// Kills the leader, flips a bit in its log, restarts it and waits for the repair.
    fn kill_and_corrupt(&mut self, load: &Load) -> Result<()> {
        let victim = self.leader()?;
        self.servers.kill(victim)?;
        self.log_event(&format!("server {victim}, the leader, was killed"))?;
        let term = self.wait_for_statuses("another leader", |all| current_leader(all).is_some())?;
        let next = current_leader(&term).map_or(0, |status| status.node);
        self.log_event(&format!("server {next} leads"))?;
        self.run_load(load)?;
        let record = rot::flip_a_bit(&self.servers.data_dir(victim))?;
        self.log_event(&format!(
            "a bit was flipped in record {record} of server {victim}'s log, and it was started again"
        ))?;
        self.servers.start(victim, self.first)?;
        self.wait_until_caught_up(victim)?;
        let notice = format!("node {victim}: the log was corrupt");
        ensure!(
            self.servers.logs().contains(&notice),
            "the damage was not noticed"
        );
        self.log_event(&format!(
            "server {victim} noticed, has had the lost entries from the others, and serves"
        ))?;
        self.run_load(load)
    }

    /// Partitions the leader from the others, then heals the partition.
    fn partition_leader(&mut self, load: &Load) -> Result<()> {
        let victim = self.leader()?;
        self.write_probe("first")?;
        self.wait_until_caught_up(victim)?;
        self.set_partitioned(victim, true)?;
        self.log_event(&format!("server {victim}, the leader, was cut off"))?;
        self.wait_for_statuses("another leader", |all| {
            current_leader(all).is_some_and(|status| status.node != victim)
        })?;
        self.write_probe("second")?;
        let stale = self.read_probe(victim, "stale")?;
        let current = self.read_probe(victim, "linearizable")?;
        ensure!(
            stale.as_deref() == Some("first"),
            "a stale read returned {stale:?}"
        );
        ensure!(
            current.is_none(),
            "a server without a majority returned {current:?}"
        );
        self.log_event("cut off, it still tells the old value to who asks for a stale one, and nothing to others")?;
        self.run_load(load)?;
        self.set_partitioned(victim, false)?;
        self.log_event(&format!("server {victim} is back"))?;
        self.wait_until_caught_up(victim)?;
        self.run_load(load)
    }

    /// Waits until a server has applied all that the leader has committed by now.
    fn wait_until_caught_up(&mut self, id: u64) -> Result<()> {
        let all = self.wait_for_statuses("a leader", |all| current_leader(all).is_some())?;
        let commit = current_leader(&all).map_or(0, |leader| leader.commit);
        self.wait_for_statuses("the server to catch up", |all| {
            let found = all.iter().find(|status| status.node == id);
            found.is_some_and(|it| it.applied >= commit && it.outage.is_none())
        })?;
        Ok(())
    }

    /// Adds a new server, then removes the leader.
    fn change_members(&mut self, load: &Load) -> Result<()> {
        let new = self.first + 1;
        self.servers.start(new, self.first)?;
        let (id, address) = (new, self.servers.address(new));
        let to = self.client_args();
        admin::run(&admin::Admin::Add { id, address, to })?;
        self.members.insert(new);
        self.log_event(&format!("server {new} has joined"))?;
        self.run_load(load)?;
        let old = self.leader()?;
        let to = self.client_args();
        admin::run(&admin::Admin::Remove { id: old, to })?;
        self.members.remove(&old);
        self.servers.kill(old)?;
        self.log_event(&format!("server {old}, the leader, was removed"))?;
        self.wait_for_statuses("another leader", |all| current_leader(all).is_some())?;
        self.run_load(load)
    }

    /// Checks that all servers reach the same applied index and the same values.
    fn check_convergence(&mut self) -> Result<()> {
        let all = self.wait_for_statuses("the same log everywhere", |all| {
            let same = all.windows(2).all(|two| two[0].applied == two[1].applied);
            same && all
                .iter()
                .all(|status| status.outage.is_none() && status.applied == status.commit)
        })?;
        ensure!(
            all.iter()
                .map(|status| status.node)
                .eq(self.members.iter().copied()),
            "not all members are there"
        );
        let mut states = BTreeSet::new();
        for status in &all {
            let client = self.client_of(status.node, TIMEOUT)?;
            let keys = ["key-0", "key-1", "key-2", "key-3", "probe"];
            let get = |key: &&str| client::get(&client, key.as_bytes(), ReadConsistency::Stale);
            states.insert(keys.iter().map(get).collect::<Result<Vec<_>, _>>()?);
        }
        ensure!(
            states.len() == 1,
            "the servers hold different values: {states:?}"
        );
        self.log_event(&format!(
            "{} servers have run the same {} entries and hold the same",
            all.len(),
            all[0].applied
        ))?;
        Ok(())
    }

    fn check_history(&mut self, history: load::History, page: &Path) -> Result<()> {
        let history = History::new(history)?;
        let outcome = check(&KeyValueModel, &history, Budget::default());
        fs::write(page, timeline(&history, &outcome))
            .with_context(|| page.display().to_string())?;
        let operations = history.operations();
        let unanswered = operations
            .iter()
            .filter(|one| one.response.is_none())
            .count();
        match &outcome {
            Outcome::Linearizable(witness) => verify(&KeyValueModel, &history, witness)?,
            Outcome::NotLinearizable(found) => bail!(
                "NOT linearizable: {} answers contradict each other, see {}",
                found.answered.len(),
                page.display()
            ),
            Outcome::Unknown(why) => bail!("not known whether it is linearizable: {why}"),
        }
        self.log_event(&format!(
            "linearizable: {} operations, {unanswered} of them never answered; drawn in {}",
            operations.len(),
            page.display()
        ))?;
        Ok(())
    }

    fn log_event(&mut self, what: &str) -> Result<()> {
        Ok(self.screen.log_event(what)?)
    }

    fn client_args(&self) -> ClientArgs {
        ClientArgs {
            addresses: self.addresses(),
            cluster: self.servers.cluster.clone(),
            timeout: 20_000,
            security: Some(self.servers.security.clone()),
        }
    }

    fn client_of(&self, id: u64, timeout: Duration) -> Result<Client> {
        self.client_args()
            .client_of(&[self.servers.address(id)], timeout)
    }

    /// The addresses of the current members.
    fn addresses(&self) -> Vec<String> {
        let members = self.members.iter();
        members.map(|id| self.servers.address(*id)).collect()
    }

    fn statuses(&mut self) -> Result<Vec<Status>> {
        let stopped = self.servers.exited_ids();
        ensure!(
            stopped.is_empty(),
            "servers {stopped:?} have exited unexpectedly"
        );
        let running = self.servers.running_ids().into_iter();
        let addresses = Vec::from_iter(running.map(|id| self.servers.address(id)));
        let answers = admin::ask_all(&self.client_args(), &addresses)?;
        let all = Vec::from_iter(answers.into_iter().flatten());
        self.screen.show_statuses(&all)?;
        Ok(all)
    }

    fn wait_for_statuses(
        &mut self,
        what: &str,
        wanted: impl Fn(&[Status]) -> bool,
    ) -> Result<Vec<Status>> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let all = self.statuses()?;
            if wanted(&all) {
                return Ok(all);
            }
            ensure!(
                Instant::now() < deadline,
                "timed out after {TIMEOUT:?} waiting for {what}:\n{}",
                admin::table(&all)
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Lets the clients run for half a phase, and for at least 50 responses.
    fn run_load(&mut self, load: &Load) -> Result<()> {
        let end = Instant::now() + self.phase / 2;
        let answered = || load.answered.load(std::sync::atomic::Ordering::Relaxed);
        let before = answered();
        self.wait_for_statuses("50 responses to clients", |_| {
            Instant::now() >= end && answered() >= before + 50
        })?;
        Ok(())
    }

    fn leader(&mut self) -> Result<u64> {
        let all = self.wait_for_statuses("a leader", |all| current_leader(all).is_some())?;
        current_leader(&all)
            .map(|status| status.node)
            .context("the cluster has no leader")
    }

    fn write_probe(&self, value: &str) -> Result<()> {
        client::write(
            &self.client_args().client()?,
            &Operation::put("probe", value),
        )?;
        Ok(())
    }

    fn set_partitioned(&self, victim: u64, cut: bool) -> Result<()> {
        if self.servers.set_link(victim, !cut)? {
            return Ok(());
        }
        let file = self.servers.data_dir(victim).join(CUT_OFF);
        match cut {
            true => Ok(fs::write(file, "")?),
            false => Ok(fs::remove_file(file)?),
        }
    }

    /// Reads the probe key from server `id`, from its side of the partition.
    fn read_probe(&self, id: u64, read: &str) -> Result<Option<String>> {
        let mut command = self.servers.command(id)?;
        command.args(["get", "probe", "--read", read, "--timeout", "700"]);
        command.args([
            "--to",
            &self.servers.address(id),
            "--cluster",
            &self.servers.cluster,
        ]);
        let output = command.output()?;
        let printed = String::from_utf8(output.stdout)?.trim_end().to_owned();
        Ok(output.status.success().then_some(printed))
    }
}

/// Returns the leader of the highest term, if that term has one.
fn current_leader(all: &[Status]) -> Option<&Status> {
    let latest = all.iter().map(|status| status.leadership.term).max()?;
    all.iter()
        .find(|it| admin::is_leader(it) && it.leadership.term == latest)
}
