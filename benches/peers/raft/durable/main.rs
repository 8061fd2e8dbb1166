//! Measures durable writes per CPU second of `raft-node`, and of openraft with TiKV's raft-engine.
//!
//! Three servers run as processes on loopback. Closed-loop clients are tasks in the leader's
//! process, and put 16 bytes into a map in memory. Each server syncs its log before it acknowledges
//! an entry. Afterwards, all three must have applied exactly the acknowledged writes.
//!
//! The implementations take short turns, so that a change in the speed of the host affects all. The
//! CPU time of each includes what it does between its turns.
//!
//! `--groups N` compares N groups of `raft-node`, each with one client, to one group with N.

mod map;
mod open_raft;
mod ours;
mod server;
mod syncs;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context, Result, bail, ensure};
use lexopt::prelude::*;
use tempfile::TempDir;

const USAGE: &str =
    "usage: raft_durable [--seconds 60] [--clients N | --groups N] [--only NAME] [--dir DIRECTORY]";
const OURS: &str = "raft-node";
/// Pipelining lowers the latency, but makes smaller batches. The ratio uses the better of the two.
const PEERS: [&str; 2] = ["openraft", "openraft-pipelined"];
const WARM_UP: Duration = Duration::from_secs(1);
const TURN: Duration = Duration::from_millis(250);

fn main() -> Result<()> {
    let mut seconds = 60;
    let mut client_counts = vec![1, 256];
    let mut dir = PathBuf::from(".");
    let mut names = [&[OURS][..], &PEERS].concat();
    let mut groups = None;
    let mut parser = lexopt::Parser::from_env();
    while let Some(argument) = parser.next()? {
        match argument {
            Long("seconds") => seconds = parser.value()?.parse()?,
            Long("clients") => client_counts = vec![parser.value()?.parse()?],
            Long("groups") => groups = Some(parser.value()?.parse()?),
            Long("dir") => dir = parser.value()?.into(),
            Long("only") => {
                let only = parser.value()?;
                names.retain(|name| only == *name);
                ensure!(!names.is_empty(), "--only takes {OURS} or one of {PEERS:?}");
            }
            Long("serve") => return server::run(&mut parser),
            _ => bail!("{}\n{USAGE}", argument.unexpected()),
        }
    }
    println!(
        "| clients | implementation | writes per CPU second | writes/s | syncs per write | snapshots |"
    );
    println!("|---|---|---|---|---|---|");
    let duration = Duration::from_secs(seconds);
    if let Some(groups) = groups {
        let start = |groups| Cluster::start(OURS, groups, &dir);
        let mut clusters = [start(1)?, start(groups)?];
        let results = measure(&mut clusters, groups, duration)?;
        clusters[1].print_idle_load(groups, duration / 2)?;
        println!(
            "| {groups} | CPU time per write, relative to one group | {:.2} | | | |",
            results[0] / results[1]
        );
        return Ok(());
    }
    for clients in client_counts {
        let start = |name: &&'static str| Cluster::start(name, 1, &dir).context(*name);
        let mut clusters: Vec<_> = names.iter().map(start).collect::<Result<_>>()?;
        let results = measure(&mut clusters, clients, duration)?;
        if let [own, sequential, pipelined] = results[..] {
            let ratio = own / sequential.max(pipelined);
            println!("| {clients} | ratio to the better openraft | {ratio:.2} | | | |");
        }
    }
    Ok(())
}

/// Runs each cluster for `duration`, and returns their writes per CPU second.
fn measure(clusters: &mut [Cluster], clients: u64, duration: Duration) -> Result<Vec<f64>> {
    for cluster in &mut *clusters {
        cluster.write_for(clients, WARM_UP)?;
    }
    for cluster in &mut *clusters {
        cluster.begin_measurement()?;
    }
    for _ in 0..duration.div_duration_f64(TURN) as u64 {
        for cluster in &mut *clusters {
            cluster.write_for(clients, TURN)?;
        }
    }
    clusters
        .iter_mut()
        .map(|it| it.finish(clients).context(it.name))
        .collect()
}

struct Cluster {
    name: &'static str,
    servers: Vec<Process>,
    leader: usize,
    acknowledged: u64,
    /// The servers' counters when the measurement began, and the time of the turns since then.
    before: Vec<[u64; 4]>,
    elapsed: Duration,
    _data: TempDir,
}

impl Cluster {
    fn start(name: &'static str, groups: u64, dir: &Path) -> Result<Self> {
        let data = tempfile::tempdir_in(dir)?;
        let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
        let addresses: Vec<_> = ports
            .into_iter()
            .map(|port| Ok(port?.local_addr()?.to_string()))
            .collect::<Result<_>>()?;
        let mut servers: Vec<_> = (1..=3)
            .map(|id| Process::spawn(name, id, data.path(), &addresses, groups))
            .collect::<Result<_>>()?;
        let find_leader = || {
            Ok(ask_all(&mut servers, "leads")?
                .iter()
                .position(|it| *it == [1]))
        };
        Ok(Self {
            name,
            leader: until(find_leader).context("no leader")?,
            servers,
            acknowledged: 0,
            before: Vec::new(),
            elapsed: Duration::ZERO,
            _data: data,
        })
    }

    fn write_for(&mut self, clients: u64, duration: Duration) -> Result<()> {
        let leader = &mut self.servers[self.leader];
        let started = Instant::now();
        let [] = leader.ask(&format!("start {clients}"))?;
        thread::sleep(duration);
        [self.acknowledged] = leader.ask("stop")?;
        self.elapsed += started.elapsed();
        Ok(())
    }

    fn begin_measurement(&mut self) -> Result<()> {
        self.await_replicas()?;
        self.before = ask_all(&mut self.servers, "counters")?;
        self.elapsed = Duration::ZERO;
        Ok(())
    }

    fn await_replicas(&mut self) -> Result<()> {
        let are_equal = || {
            let states = ask_all::<2>(&mut self.servers, "state")?;
            let expected = [self.acknowledged, states[self.leader][1]];
            Ok(states.iter().all(|it| *it == expected).then_some(()))
        };
        until(are_equal).context("the replicas do not have exactly the acknowledged writes")
    }

    /// Prints a row, whose CPU time, syncs and snapshots are those of all three servers. Returns
    /// the writes per CPU second.
    fn finish(&mut self, clients: u64) -> Result<f64> {
        self.await_replicas()?;
        let after = ask_all::<4>(&mut self.servers, "counters")?;
        ensure!(
            self.servers[self.leader].ask("leads")? == [1],
            "the leader has changed: use an idle machine"
        );
        let total = |counter: usize| {
            let pairs = after.iter().zip(&self.before);
            pairs
                .map(|(new, old)| (new[counter] - old[counter]) as f64)
                .sum()
        };
        let [cpu_micros, writes, syncs, snapshots]: [f64; 4] = std::array::from_fn(total);
        ensure!(writes > 0.0 && syncs > 0.0, "no durable write was counted");
        let per_cpu_second = writes / cpu_micros * 1e6;
        println!(
            "| {clients} | {} | {per_cpu_second:.0} | {:.0} | {:.3} | {snapshots} |",
            self.name,
            writes / self.elapsed.as_secs_f64(),
            syncs / writes
        );
        Ok(per_cpu_second)
    }

    fn print_idle_load(&mut self, groups: u64, duration: Duration) -> Result<()> {
        thread::sleep(duration);
        let before = ask_all::<4>(&mut self.servers, "counters")?;
        thread::sleep(duration);
        let after = ask_all::<4>(&mut self.servers, "counters")?;
        let micros = after.iter().zip(before).map(|(new, old)| new[0] - old[0]);
        let percent = micros.fold(0, u64::max) as f64 / 1e4 / duration.as_secs_f64();
        println!("| 0 | {groups} idle groups, % of a core, busiest process | {percent:.3} | | | |");
        Ok(())
    }
}

fn until<T>(mut find: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    for _ in 0..600 {
        match find()? {
            Some(found) => return Ok(found),
            None => thread::sleep(Duration::from_millis(50)),
        }
    }
    bail!("timed out")
}

fn ask_all<const N: usize>(servers: &mut [Process], request: &str) -> Result<Vec<[u64; N]>> {
    servers
        .iter_mut()
        .map(|server| server.ask(request))
        .collect()
}

struct Process {
    child: Child,
    replies: BufReader<ChildStdout>,
}

impl Process {
    fn spawn(name: &str, id: u64, dir: &Path, addresses: &[String], groups: u64) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        let id = id.to_string();
        command
            .args(["--serve", name, &id])
            .arg(dir.join(&id))
            .args(addresses)
            .arg(groups.to_string());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        Ok(Self {
            replies: BufReader::new(child.stdout.take().context("no pipe")?),
            child,
        })
    }

    fn ask<const N: usize>(&mut self, request: &str) -> Result<[u64; N]> {
        writeln!(self.child.stdin.as_ref().context("no pipe")?, "{request}")?;
        let mut line = String::new();
        ensure!(
            self.replies.read_line(&mut line)? > 0,
            "a server has exited"
        );
        let numbers: Vec<u64> = line
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        Ok(numbers[..].try_into()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _exited = self.child.kill().and_then(|()| self.child.wait());
    }
}
