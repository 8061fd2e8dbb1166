//! Measures durable writes per CPU second of `raft-node`, and of openraft with TiKV's raft-engine.
//!
//! Three servers run as processes on loopback. Closed-loop clients are tasks in the leader's
//! process, and put 16 bytes into a map in memory. Each server syncs its log before it acknowledges
//! an entry. Afterwards, all three must have applied exactly the acknowledged writes.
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

const USAGE: &str =
    "usage: raft_durable [--seconds 60] [--clients N | --groups N] [--only NAME] [--dir DIRECTORY]";
const OURS: &str = "raft-node";
/// Pipelining lowers the latency, but makes smaller batches. The ratio uses the better of the two.
const PEERS: [&str; 2] = ["openraft", "openraft-pipelined"];
const WARM_UP: Duration = Duration::from_secs(1);

fn main() -> Result<()> {
    let (mut seconds, mut client_counts, mut dir) = (60, vec![1, 256], PathBuf::from("."));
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
        let one = measure(OURS, groups, 1, duration, &dir)?;
        let many = measure(OURS, groups, groups, duration, &dir)?;
        println!(
            "| {groups} | CPU time per write, relative to one group | {:.2} | | | |",
            one / many
        );
        return Ok(());
    }
    for clients in client_counts {
        let mut results = Vec::new();
        for name in &names {
            results.push(measure(name, clients, 1, duration, &dir).context(*name)?);
        }
        if let [own, sequential, pipelined] = results[..] {
            let ratio = own / sequential.max(pipelined);
            println!("| {clients} | ratio to the better openraft | {ratio:.2} | | | |");
        }
    }
    Ok(())
}

/// Prints a row, whose CPU time, syncs and snapshots are those of all three servers. Returns the
/// writes per CPU second.
fn measure(name: &str, clients: u64, groups: u64, duration: Duration, dir: &Path) -> Result<f64> {
    let data = tempfile::tempdir_in(dir)?;
    let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    let addresses: Vec<_> = ports
        .into_iter()
        .map(|port| Ok(port?.local_addr()?.to_string()))
        .collect::<Result<_>>()?;
    let mut servers: Vec<_> = (1..=3)
        .map(|id| Process::spawn(name, id, data.path(), &addresses, groups))
        .collect::<Result<_>>()?;
    let leader = until(|| {
        Ok(ask_all(&mut servers, "leads")?
            .iter()
            .position(|leads| *leads == [1]))
    })
    .context("no leader")?;
    let [] = servers[leader].ask(&format!("start {clients}"))?;
    thread::sleep(WARM_UP);
    let (before, started) = (ask_all::<4>(&mut servers, "counters")?, Instant::now());
    thread::sleep(duration);
    let (after, elapsed) = (ask_all::<4>(&mut servers, "counters")?, started.elapsed());
    ensure!(
        servers[leader].ask("leads")? == [1],
        "the leader has changed: use an idle machine"
    );
    let [acknowledged] = servers[leader].ask("stop")?;
    until(|| {
        let states = ask_all::<2>(&mut servers, "state")?;
        Ok(states
            .iter()
            .all(|state| *state == [acknowledged, states[leader][1]])
            .then_some(()))
    })
    .context("the replicas do not have exactly the acknowledged writes")?;
    let total = |counter: usize| {
        after
            .iter()
            .zip(&before)
            .map(|(new, old)| (new[counter] - old[counter]) as f64)
            .sum()
    };
    let [cpu_micros, writes, syncs, snapshots]: [f64; 4] = std::array::from_fn(total);
    ensure!(writes > 0.0 && syncs > 0.0, "no durable write was counted");
    let (per_cpu_second, per_second) = (writes / cpu_micros * 1e6, writes / elapsed.as_secs_f64());
    println!(
        "| {clients} | {name} | {per_cpu_second:.0} | {per_second:.0} | {:.3} | {snapshots} |",
        syncs / writes
    );
    if groups > 1 {
        thread::sleep(duration / 2);
        let before = ask_all::<4>(&mut servers, "counters")?;
        thread::sleep(duration / 2);
        let after = ask_all::<4>(&mut servers, "counters")?;
        let micros = after
            .iter()
            .zip(before)
            .map(|(new, old)| new[0] - old[0])
            .fold(0, u64::max);
        let percent = micros as f64 / 1e4 / (duration / 2).as_secs_f64();
        println!("| 0 | {groups} idle groups, % of a core, busiest process | {percent:.3} | | | |");
    }
    Ok(per_cpu_second)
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
        let (mut command, id) = (Command::new(env::current_exe()?), id.to_string());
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
