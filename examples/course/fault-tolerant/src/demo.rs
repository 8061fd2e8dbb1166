//! Hosts as processes, counting clients, and the failures that they go through.

mod bug;
mod clients;
mod copies;
mod costs;
pub(crate) mod judge;
mod odds;
mod relay;
mod side;
mod table;
mod timeline;

use std::net::TcpListener;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use linux_guests::output::say;
use twox_hash::XxHash3_64;

use crate::report::{Report, now};
use crate::work::Work;
use clients::Clients;
use copies::DiskCopies;
use judge::judge;
use odds::odds;
use relay::Relay;
use side::HostProcess;
use table::{Takeover, table};
use timeline::timeline;
use vm_failover::Event;
use vm_failover::network::{Cable, Hub};

/// Options of the demonstration.
#[derive(Clone, Debug, Args)]
pub(crate) struct DemoArgs {
    /// Cut the connection between the hosts instead of killing one: both stay alive, and only one
    /// may continue.
    #[arg(long)]
    partition: bool,
    /// Release output before the backup has the log up to it, cut the connection, and kill the
    /// leading host: answers that clients received are lost. Exits with 1.
    #[arg(long, conflicts_with_all = ["partition", "hosts"])]
    no_output_rule: bool,
    /// Partition the network while the hosts ignore the arbiter: both continue the guest, each for
    /// half of the clients. Exits with 1.
    #[arg(long, conflicts_with_all = ["partition", "no_output_rule", "hosts", "disk", "busy", "flip"])]
    split_brain: bool,
    /// Instead of killing a host, send a request that crashes the guest's kernel: the backup
    /// crashes too. Exits with 1.
    #[arg(long, conflicts_with_all = ["partition", "no_output_rule", "split_brain", "hosts", "kills", "disk", "busy", "flip", "timeline"])]
    bug: bool,
    /// Number of hosts. Two use an arbiter; three or more replicate their log with Raft, and
    /// continue while a majority is alive.
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=7))]
    hosts: u8,
    /// Number of hosts to kill or cut off, one after the other. With two hosts a new one joins
    /// before each failure.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=100))]
    kills: u8,
    /// Seed for the moments at which hosts are killed, within the tenth of a second after
    /// --seconds.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Give the guest a disk, on which it stores each answer before sending it. Each host has a
    /// copy; at the end FILE is replaced by the surviving host's copy. FILE is a raw image with
    /// ext4, and is created if missing. Without FILE the disk is deleted at the end.
    #[arg(long, value_name = "FILE", num_args = 0..=1)]
    disk: Option<Option<PathBuf>>,
    /// Number of clients.
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    clients: u8,
    /// Seconds for which the clients send requests before and after each failure.
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Guest memory in MiB.
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = clap::value_parser!(u64).range(96..=2048))]
    memory: u64,
    /// Number of vCPUs, time-sliced on one thread.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    cpus: u8,
    /// How long a host may be silent before the other asks the arbiter, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    silence: u64,
    /// Change a register in the backup's guest: the difference is detected, and a new backup joins.
    #[arg(long, conflicts_with_all = ["partition", "no_output_rule", "hosts"])]
    flip: bool,
    /// Send the backup the guest's changed state at this interval, instead of its input.
    #[arg(long, value_name = "MS", conflicts_with_all = ["hosts", "flip"], value_parser = clap::value_parser!(u64).range(5..=10_000))]
    checkpoints: Option<u64>,
    /// Keep the guest busy, alternately with and without a backup, to measure the cost of
    /// replication.
    #[arg(long, value_name = "WORK", num_args = 0..=1, default_missing_value = "sha256sum", conflicts_with_all = ["partition", "no_output_rule", "hosts"])]
    busy: Option<Work>,
    /// Write a timeline of the run to this HTML file.
    #[arg(long, value_name = "FILE.html")]
    timeline: Option<PathBuf>,
    /// Print everything that the hosts print.
    #[arg(long)]
    verbose: bool,
}

/// Runs the demonstration. Returns whether the clients saw one machine.
pub(crate) fn run(args: &DemoArgs) -> Result<bool> {
    ensure!(
        args.hosts == 2 || args.partition || args.kills < args.hosts.div_ceil(2),
        "of {} hosts more than half must survive: --kills {} is too many",
        args.hosts,
        args.kills
    );
    Work::check(args.busy, args.disk.is_some())?;
    let mut demo = Demo::start(args)?;
    if args.bug {
        return bug::show(demo).map(|()| false);
    }
    let mut takeovers = Vec::new();
    if args.hosts > 2 {
        for _ in 0..args.kills {
            takeovers.push(demo.lose_cluster_leader()?);
        }
    } else if args.partition || args.no_output_rule || args.split_brain {
        takeovers.push(demo.cut_line()?);
    } else {
        if args.flip {
            demo.lose_backup()?;
        }
        if args.busy.is_some() {
            demo.compare()?;
        }
        for _ in 0..args.kills {
            takeovers.push(demo.kill_leader()?);
        }
    }
    let seen = demo.clients.finish()?;
    for side in &mut demo.sides {
        side.listen();
    }
    say(table(&seen, &takeovers, &demo.sides, args.busy.is_some()));
    if let Some(alone) = demo.joined_after {
        say(odds(alone));
    }
    if let Some(path) = &args.timeline {
        let page = timeline(&seen, &takeovers, &demo.sides);
        std::fs::write(path, page).with_context(|| path.display().to_string())?;
        say(format_args!("wrote the timeline to {}", path.display()));
    }
    // In a cluster the leader may also change by itself.
    let survivor = match takeovers.last() {
        Some(takeover) if args.hosts == 2 => takeover.goes_on.clone(),
        _ => demo.sides[last_leader(&demo.sides)?].name.clone(),
    };
    // Kills the last host, like the others.
    demo.sides.clear();
    let disk_is_right = match demo.copies {
        Some(copies) => tell_of_disk(copies.finish(&survivor, &seen.answers)?.as_deref()),
        None => true,
    };
    match judge(&seen) {
        None => {
            say("the clients saw one machine: each answer once, none lost");
            Ok(disk_is_right)
        }
        Some(wrong) => {
            say(format_args!("the clients did not see one machine: {wrong}"));
            Ok(false)
        }
    }
}

/// Reports the state of the disk, and returns whether it is correct.
fn tell_of_disk(wrong: Option<&str>) -> bool {
    match wrong {
        None => say("the disk is intact, and has each answer once"),
        Some(wrong) => say(format_args!("the disk is wrong: {wrong}")),
    }
    wrong.is_none()
}

struct Demo {
    args: DemoArgs,
    hub: Hub,
    arbiter: tempfile::TempDir,
    copies: Option<DiskCopies>,
    clients: Clients,
    /// All hosts so far; the last one leads.
    sides: Vec<HostProcess>,
    /// Address at which hosts can join the leading host.
    address: String,
    /// The connections of a cluster, each with the two hosts that it connects.
    lines: Vec<([usize; 2], Relay)>,
    /// How long the last backup took to start and to copy the guest.
    joined_after: Option<Duration>,
}

impl Demo {
    fn start(args: &DemoArgs) -> Result<Self> {
        let hub = Hub::new().context("cannot open a UDP socket on this host")?;
        let arbiter = tempfile::tempdir()?;
        let copies = args.disk.as_ref();
        let copies = copies.map(|file| DiskCopies::new(file.as_deref(), &host_name(0)));
        let copies = copies.transpose()?;
        let clients = Clients::start(
            Cable::connect(&hub.address.to_string())?,
            args.clients.into(),
        );
        let mut demo = Self {
            args: args.clone(),
            hub,
            arbiter,
            copies,
            clients,
            sides: Vec::new(),
            address: String::new(),
            lines: Vec::new(),
            joined_after: None,
        };
        if args.hosts > 2 {
            demo.start_cluster()?;
            demo.wait_for_answers(1)?;
            return Ok(demo);
        }
        say("host a boots Debian");
        let memory = args.memory.to_string();
        let rule = args.no_output_rule.then_some("--no-output-rule");
        let arbiter = demo.arbiter.path().to_string_lossy().into_owned();
        let cpus = args.cpus.to_string();
        let more = ["--memory", &memory, "--cpus", &cpus, "--arbiter", &arbiter];
        demo.add_host(&more.into_iter().chain(rule).collect::<Vec<_>>())?;
        demo.wait_for_answers(1)?;
        Ok(demo)
    }

    fn add_host(&mut self, more: &[&str]) -> Result<()> {
        let name = host_name(self.sides.len());
        let args = &self.args;
        let disk = self.copies.as_ref().map(|copies| copies.of(&name));
        let given = [
            Some(format!("--hub={}", self.hub.address)),
            Some(format!("--silence={}", args.silence)),
            args.checkpoints
                .map(|every| format!("--checkpoints={every}")),
            args.busy.map(|work| format!("--busy={}", work.name())),
            disk.map(|disk| format!("--disk={}", disk.display())),
            args.split_brain.then(|| "--split-brain".to_owned()),
            args.bug.then(|| "--bug".to_owned()),
        ];
        let more = more.iter().copied().map(str::to_owned);
        let arguments: Vec<_> = given.into_iter().flatten().chain(more).collect();
        let mut side = HostProcess::start(&name, &arguments, self.args.verbose)?;
        let listens = |what: &Event| match what {
            Event::Listens(address) => Some(address.clone()),
            _ => None,
        };
        self.address = side.wait(listens)?.1;
        self.sides.push(side);
        Ok(())
    }

    /// Starts hosts that all begin with the same machine, with connections between them that can be
    /// cut.
    fn start_cluster(&mut self) -> Result<()> {
        let count = usize::from(self.args.hosts);
        // All sockets stay open until every port is chosen, so that the ports differ.
        let free: Vec<_> = (0..count)
            .map(|_| TcpListener::bind("127.0.0.1:0"))
            .collect::<Result<_, _>>()?;
        let addresses: Vec<_> = free
            .iter()
            .map(|listener| Ok(listener.local_addr()?.to_string()))
            .collect::<Result<_>>()?;
        drop(free);
        say(format_args!("{count} hosts boot Debian"));
        if let Some(copies) = &self.copies {
            // Must happen before the first guest writes to its disk.
            (1..count).try_for_each(|host| copies.share(&host_name(0), &host_name(host)))?;
        }
        let (memory, cpus) = (self.args.memory.to_string(), self.args.cpus.to_string());
        for own in 0..count {
            let mut members = Vec::new();
            for (other, address) in addresses.iter().enumerate() {
                if other == own {
                    members.push(address.clone());
                } else {
                    let line = Relay::to(address.clone())?;
                    members.push(line.address().to_string());
                    self.lines.push(([own, other], line));
                }
            }
            let (members, own) = (members.join(","), own.to_string());
            let first_start = self.arbiter.path().join(format!("first-start-{own}"));
            std::fs::write(&first_start, "")?;
            let first_start = format!("--first-start={}", first_start.display());
            let place = ["--members", &members, "--member", &own, &first_start];
            self.add_host(&[&place[..], &["--memory", &memory, "--cpus", &cpus]].concat())?;
        }
        let (leader, _) = self.cluster_leader(0)?;
        say(format_args!("host {} leads", self.sides[leader].name));
        Ok(())
    }

    /// Returns the host that leads the cluster since a time after `since`, and that time.
    fn cluster_leader(&mut self, since: u64) -> Result<(usize, u64)> {
        let end = Instant::now() + TIMEOUT;
        loop {
            for (index, side) in self.sides.iter_mut().enumerate() {
                side.listen();
                let mut reports = side.reports.iter();
                let live = reports
                    .find(|report| report.at > since && matches!(report.what, Event::Live { .. }));
                if let Some(live) = live {
                    return Ok((index, live.at));
                }
            }
            ensure!(Instant::now() < end, "timed out: no host leads the cluster");
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Kills the leading host of a cluster, or cuts it off.
    fn lose_cluster_leader(&mut self) -> Result<Takeover> {
        self.let_clients_ask();
        let leader = last_leader(&self.sides)?;
        let at = now();
        if self.args.partition {
            let lines = self.lines.iter().filter(|(ends, _)| ends.contains(&leader));
            lines.for_each(|(_, line)| line.cut());
            say(format_args!("host {} is cut off", self.sides[leader].name));
            self.sides[leader].wait(|what| (*what == Event::Halted).then_some(()))?;
        } else {
            self.sides[leader].kill()?;
            say(format_args!("host {} is killed", self.sides[leader].name));
            if let Some(copies) = &self.copies {
                copies.forget(&self.sides[leader].name)?;
            }
        }
        let (winner, live) = self.cluster_leader(at)?;
        let lost = self.sides[leader].name.clone();
        let goes_on = self.sides[winner].name.clone();
        say(format_args!("host {goes_on} leads"));
        self.wait_for_answers(1)?;
        self.let_clients_ask();
        if self.args.partition {
            self.lines.iter().for_each(|(_, line)| line.mend());
            say(format_args!("host {lost} is back, and follows"));
        }
        Ok(Takeover {
            at,
            lost,
            goes_on,
            noticed: None,
            live,
        })
    }

    /// Starts a host that follows the leading host at `address`, and waits until it can take over.
    fn add_backup(&mut self, address: &str, more: &[&str]) -> Result<()> {
        let arbiter = self.arbiter.path().to_string_lossy().into_owned();
        let seen = self.sides.last().map_or(0, |leader| leader.reports.len());
        let join = ["--join", address, "--arbiter", &arbiter];
        let began = Instant::now();
        self.add_host(&[&join, more].concat())?;
        let [.., leader, backup] = &mut self.sides[..] else {
            unreachable!("there are two");
        };
        say(format_args!("host {} joins", backup.name));
        leader.wait_since(seen, |what| {
            matches!(what, Event::Paired { .. }).then_some(())
        })?;
        self.joined_after = Some(began.elapsed());
        Ok(())
    }

    /// Adds a backup whose guest gets a changed register, and waits until the difference is
    /// detected.
    fn lose_backup(&mut self) -> Result<()> {
        let address = self.address.clone();
        self.add_backup(&address, &["--flip", FLIP_MS])?;
        let mut backup = self.sides.pop().context("there is a backup")?;
        let leader = self.sides.last_mut().context("there is a leader")?;
        let (at, why) = leader.wait(|what| match what {
            Event::Diverged(why) => Some(why.clone()),
            _ => None,
        })?;
        let (flipped, ()) = backup.wait(|what| (*what == Event::Flipped).then_some(()))?;
        say(format_args!(
            "a register of host {}'s guest was changed, and detected after {} ms: {why}",
            backup.name,
            at.saturating_sub(flipped) / 1_000
        ));
        self.address = address;
        Ok(())
    }

    /// Runs the same host alternately without and with a backup.
    fn compare(&mut self) -> Result<()> {
        let address = self.address.clone();
        for _ in 0..TURNS {
            self.let_clients_ask();
            self.add_backup(&address, &[])?;
            self.let_clients_ask();
            let mut backup = self.sides.pop().context("there is a backup")?;
            backup.kill()?;
            say(format_args!("host {} is killed", backup.name));
        }
        self.address = address;
        Ok(())
    }

    /// Kills the leading host; its backup takes over.
    fn kill_leader(&mut self) -> Result<Takeover> {
        let address = self.address.clone();
        self.add_backup(&address, &[])?;
        self.let_clients_ask();
        thread::sleep(self.moment());
        let [.., leader, backup] = &mut self.sides[..] else {
            unreachable!("there are two");
        };
        let killed = leader.kill()?;
        say(format_args!("host {} is killed", leader.name));
        let takeover = Takeover::of(killed, leader, backup)?;
        if let Some(copies) = &self.copies {
            copies.forget(&takeover.lost)?;
        }
        self.wait_for_answers(1)?;
        self.let_clients_ask();
        Ok(takeover)
    }

    /// Cuts the connection between the two hosts; one of them continues.
    fn cut_line(&mut self) -> Result<Takeover> {
        let line = Relay::to(self.address.clone())?;
        self.add_backup(&line.address().to_string(), &[])?;
        self.let_clients_ask();
        line.cut();
        let cut = now();
        if self.args.split_brain {
            self.hub.split();
            say("the network is partitioned: each part has one host and half of the clients");
        } else {
            say("the connection between the hosts is cut");
        }
        if self.args.no_output_rule {
            // The leader keeps answering, and is killed before it notices the cut.
            self.wait_for_answers(LOST)?;
            let [.., leader, backup] = &mut self.sides[..] else {
                unreachable!("there are two");
            };
            leader.kill()?;
            say(format_args!("host {} is killed", leader.name));
            let takeover = Takeover::of(cut, leader, backup)?;
            self.wait_for_answers(LOST)?;
            return Ok(takeover);
        }
        let decided = |what: &Event| match what {
            Event::Decided { won } => Some(*won),
            _ => None,
        };
        let [.., leader, backup] = &mut self.sides[..] else {
            unreachable!("there are two");
        };
        let (_, first) = leader.wait(decided)?;
        let (_, second) = backup.wait(decided)?;
        if self.args.split_brain {
            say("both hosts continue");
            let takeover = Takeover::of(cut, leader, backup)?;
            self.let_clients_ask();
            return Ok(takeover);
        }
        ensure!(
            first != second,
            "the arbiter let {} hosts continue",
            if first { 2 } else { 0 }
        );
        let (winner, loser) = if first {
            (leader, backup)
        } else {
            (backup, leader)
        };
        loser.wait(|what| (*what == Event::Halted).then_some(()))?;
        say(format_args!(
            "host {} continues, host {} halts",
            winner.name, loser.name
        ));
        let takeover = Takeover::of(cut, loser, winner)?;
        self.wait_for_answers(1)?;
        self.let_clients_ask();
        Ok(takeover)
    }

    /// Returns when to kill the leading host, derived from the seed.
    fn moment(&self) -> Duration {
        let hosts = self.sides.len().to_le_bytes();
        let number = XxHash3_64::oneshot_with_seed(self.args.seed, &hosts);
        Duration::from_micros(number % 100_000)
    }

    fn let_clients_ask(&self) {
        thread::sleep(Duration::from_secs(self.args.seconds));
    }

    /// Waits until the clients have received `more` further answers.
    fn wait_for_answers(&mut self, more: u64) -> Result<()> {
        let wanted = self.clients.answered() + more;
        let end = Instant::now() + TIMEOUT;
        while self.clients.answered() < wanted {
            ensure!(
                Instant::now() < end,
                "timed out: the guest sends no answers"
            );
            if let Some(side) = self.sides.last_mut() {
                side.ensure_runs()?;
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

/// Returns the host that started to lead last.
fn last_leader(sides: &[HostProcess]) -> Result<usize> {
    let leads = |side: &HostProcess| {
        let live = |report: &&Report| matches!(report.what, Event::Live { .. });
        let last = side.reports.iter().rev().find(live);
        last.map(|report| report.at)
    };
    let leader = (0..sides.len()).max_by_key(|&side| leads(&sides[side]));
    leader.context("there are hosts")
}

/// Returns the name of the host that is started after `others` other hosts.
fn host_name(others: usize) -> String {
    let letter = ('a'..='z').cycle().nth(others);
    letter.unwrap_or('a').to_string()
}

/// Number of comparisons between a host alone and with a backup.
const TURNS: u32 = 3;
/// When to change a register: soon after the backup started to follow.
const FLIP_MS: &str = "1000";
/// Answers sent by a host before it is killed.
const LOST: u64 = 20;
const TIMEOUT: Duration = Duration::from_secs(120);
