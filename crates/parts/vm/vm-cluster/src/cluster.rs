//! Boots the nodes, and runs their clients under a schedule of faults.

use std::fmt;
use std::time::Duration;

use machine::Machine;
use machine::cluster::virtual_lan::{Fault, Lan, SplitMix64};
use machine::cluster::{ClusterCheckpoint, Machines};

use crate::clients::ClientHistory;
use crate::disks::LossyDisk;
use crate::error::{Error, Result};
use crate::gdb::{self, GdbStop};
use crate::guests::{Guests, READY_MARKER};
use crate::run::{LogLine, NodeProgress, Run, find_unresponsive_nodes};
use crate::schedule::{NodeFault, Schedule, ScheduledFault};

/// VMs on a simulated network, ready to run clients under faults.
pub struct Cluster {
    machines: Machines,
    /// The disk of each node. Empty if the nodes have no disks.
    disks: Vec<LossyDisk>,
    /// The virtual time at which runs start. The times of faults are relative to it.
    start_ns: u64,
    pub(crate) checkpoint: Option<ClusterCheckpoint>,
    /// Makes the next run wait for gdb. The command that connects is printed to standard error.
    pub gdb_stop: Option<GdbStop>,
}

impl Cluster {
    /// Creates one VM per port of `lan`, spread over `threads` threads. With `wait_until_ready`,
    /// boots them and starts their servers; otherwise a run starts at power-on.
    ///
    /// # Errors
    ///
    /// If a VM cannot be built, or its servers are not ready within 120 virtual seconds.
    ///
    /// # Panics
    ///
    /// If the numbers of guests and ports differ.
    pub fn new(guests: Guests, lan: Lan, threads: usize, wait_until_ready: bool) -> Result<Self> {
        let count = lan.ports();
        assert_eq!(count, guests.count(), "each guest needs one network port");
        let disks = guests.disks.clone();
        let mut machines = Machines::new(lan, threads, move |number| guests.builder(number))?;
        for number in 0..count {
            machines.with(number, |machine| machine.type_text("0\n"))?;
        }
        for number in (0..count).filter(|_| wait_until_ready) {
            let ready = machines.run_until(number, READY_MARKER, STARTUP_TIMEOUT);
            ready.map_err(|source| Error::NotReady {
                node: number,
                source,
            })?;
        }
        Ok(Self {
            start_ns: machines.now(),
            disks,
            machines,
            checkpoint: None,
            gdb_stop: None,
        })
    }

    /// The virtual time that the nodes took to become ready.
    pub fn startup_time(&self) -> Duration {
        Duration::from_nanos(self.start_ns)
    }

    /// Saves the cluster, so that each later run first rolls back to this state. To run more than
    /// once, call this before the first run.
    ///
    /// # Errors
    ///
    /// If a VM cannot be saved.
    pub fn checkpoint(&mut self) -> Result<()> {
        self.checkpoint = Some(self.machines.checkpoint()?);
        Ok(())
    }

    /// Runs the clients for `length` virtual nanoseconds, or until all nodes have stopped.
    /// `on_line` receives each injected fault, and each output line that is not a client's event.
    ///
    /// # Errors
    ///
    /// If a fault names an unknown node, a client prints a malformed event, or the host fails.
    /// Failures of the system under test are in the returned [`Run`].
    ///
    /// # Panics
    ///
    /// If [`gdb_stop`](Self::gdb_stop) names an unknown node.
    pub fn run(
        &mut self,
        seed: u64,
        schedule: &Schedule,
        length: u64,
        mut on_line: impl FnMut(&LogLine),
    ) -> Result<Run> {
        schedule.check(self.machines.lan())?;
        if let Some(checkpoint) = &self.checkpoint {
            self.machines.go_back(checkpoint)?;
        }
        let count = self.machines.lan().ports();
        let mut progress = vec![NodeProgress::default(); count];
        for (number, progress) in progress.iter_mut().enumerate() {
            let _ = self.machines.lines_from(number, &mut progress.read);
            self.send_input(number, format!("{seed}\n"))?;
        }
        let lan = self.machines.lan_mut();
        lan.set_seed(seed);
        for scheduled in &schedule.0 {
            if let ScheduledFault::Network(fault) = scheduled {
                let added = lan.add_fault(delay_fault(fault, self.start_ns));
                added.expect("the schedule was checked against this network");
            }
        }
        let mut faults: Vec<_> = schedule.0.iter().collect();
        faults.sort_by_key(|scheduled| scheduled.scope().during.start);
        let mut faults = faults.into_iter().peekable();
        let mut gdb_stop = self.gdb_stop.take();
        if let Some(stop) = gdb_stop {
            self.machines.follow(stop.node)?;
        }

        let mut lines = Vec::new();
        let mut clients = ClientHistory::default();
        let end = self.start_ns.saturating_add(length);
        let mut was_aborted = false;
        loop {
            let now = self.machines.now() - self.start_ns;
            let is_over = now >= length || self.have_all_ended();
            if let Some(stop) = gdb_stop.take_if(|stop| is_over || stop.at <= now) {
                was_aborted = gdb::serve_session(&mut self.machines, stop.node)?;
            }
            if is_over || was_aborted {
                break;
            }
            while let Some(scheduled) = faults.next_if(|next| next.scope().during.start <= now) {
                let line = LogLine {
                    at: now,
                    node: None,
                    text: scheduled.to_string(),
                    is_client_event: false,
                };
                on_line(&line);
                lines.push(line);
                if let ScheduledFault::Node { kind, scope } = scheduled {
                    self.inject(*kind, scope, seed, &mut clients, &mut progress)?;
                }
            }
            let next = faults.peek().map(|next| next.scope().during.start);
            let next = next.into_iter().chain(gdb_stop.map(|stop| stop.at));
            let next = next.map(|at| at.saturating_add(self.start_ns)).min();
            self.machines.advance(next.unwrap_or(end).min(end))?;
            let at = self.machines.now() - self.start_ns;
            for (node, progress) in progress.iter_mut().enumerate() {
                for text in progress.read_new_lines(&self.machines, node) {
                    let parsed = clients.parse_line(node, at, &text);
                    let is_client_event = parsed.map_err(|source| Error::Client {
                        node,
                        line: text.clone(),
                        source,
                    })?;
                    let node = Some(node);
                    let line = LogLine {
                        at,
                        node,
                        text,
                        is_client_event,
                    };
                    if !is_client_event {
                        on_line(&line);
                    }
                    lines.push(line);
                }
            }
        }
        let run = self.evaluate(clients, &progress, schedule, lines)?;
        Ok(Run { was_aborted, ..run })
    }

    /// Injects a fault into the nodes of `scope`.
    fn inject(
        &mut self,
        kind: NodeFault,
        scope: &Fault,
        seed: u64,
        clients: &mut ClientHistory,
        progress: &mut [NodeProgress],
    ) -> Result<()> {
        let end = scope.during.end.saturating_add(self.start_ns);
        for number in scope.links.ports() {
            match kind {
                NodeFault::Pause => {}
                NodeFault::Suspend => {
                    self.machines.suspend(number, end);
                    continue;
                }
                NodeFault::Kill => {
                    clients.abandon_pending(number);
                    self.restart(number, seed, &mut progress[number])?;
                }
                NodeFault::Clock(seconds) => self.send_input(number, format!("{seconds}\n"))?,
            }
            self.machines.pause(number, end);
        }
        Ok(())
    }

    fn evaluate(
        &self,
        clients: ClientHistory,
        progress: &[NodeProgress],
        schedule: &Schedule,
        lines: Vec<LogLine>,
    ) -> Result<Run> {
        let operations = clients.operations();
        let length = self.machines.now() - self.start_ns;
        let mut unresponsive = find_unresponsive_nodes(&clients, schedule, length);
        unresponsive.retain(|(node, _)| progress[*node].code.is_none());
        let unresponsive = unresponsive.into_iter().map(|(_, text)| text);
        let verdict = clients.evaluate()?;
        let failures = progress
            .iter()
            .enumerate()
            .filter_map(|(number, progress)| {
                let reason =
                    progress.describe_failure(self.machines.ended(number), verdict.is_some())?;
                Some(format!("n{number}: {reason}"))
            });
        Ok(Run {
            failures: failures.chain(unresponsive).collect(),
            lines,
            operations,
            verdict,
            counters: self.machines.lan().counters(),
            length,
            was_aborted: false,
        })
    }

    /// A hash of the state of all VMs; identical runs have the same digest.
    ///
    /// # Errors
    ///
    /// If a VM's state cannot be read.
    pub fn digest(&mut self) -> Result<u64> {
        let mut digest = 0u64;
        for number in 0..self.machines.lan().ports() {
            let own = self.machines.with(number, Machine::digest)??;
            digest = digest.rotate_left(7) ^ own;
        }
        Ok(digest)
    }

    fn restart(&mut self, number: usize, seed: u64, progress: &mut NodeProgress) -> Result<()> {
        if let Some(disk) = self.disks.get(number) {
            let which = [seed, number as u64, progress.restarts.into()];
            disk.lose_power(SplitMix64::of(which))?;
        }
        self.machines.restart(number)?;
        progress.restarts += 1;
        (progress.has_begun, progress.code) = (false, None);
        self.send_input(number, format!("{}\n{seed}\n", progress.restarts))
    }

    fn send_input(&mut self, number: usize, text: String) -> Result<()> {
        Ok(self
            .machines
            .with(number, move |machine| machine.type_text(&text))?)
    }

    fn have_all_ended(&self) -> bool {
        (0..self.machines.lan().ports()).all(|number| self.machines.ended(number).is_some())
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("now", &self.machines.now())
            .finish_non_exhaustive()
    }
}

fn delay_fault(fault: &Fault, by: u64) -> Fault {
    let mut fault = fault.clone();
    let during = &fault.during;
    fault.during = during.start.saturating_add(by)..during.end.saturating_add(by);
    fault
}

/// The virtual time that a node's servers may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use machine::cluster::virtual_lan::Link;
    use test_support::require;

    use super::*;
    use crate::guests::Software;

    /// Set `RUNS=100` to repeat the run 100 times in each configuration: on one thread, on three
    /// threads, and on three threads without translation.
    #[test]
    #[ignore = "long test"]
    fn long_runs_with_the_same_seed_are_identical() {
        require!("apt-get", linux_guests::debian::has_apt());
        let runs = std::env::var("RUNS").ok();
        let runs = runs.map(|runs| runs.parse().unwrap());
        let kinds: &[_] = match runs {
            None => &[(2, true)],
            Some(_) => &[(1, true), (3, true), (3, false)],
        };
        let pings = "date +%s; ping -c 4 n1 | grep time=; date +%s";
        let software = Software {
            commands: vec![pings.to_owned(), "sleep 5".to_owned()],
            ..Default::default()
        };
        let faults = "cut n1 @1+1; clock n0 +1000 @1; pause n1 @2.5+0.2";
        let faults = Schedule::parse(faults).unwrap();
        let mut states = BTreeSet::new();
        for &(threads, translates) in kinds {
            let guests = Guests::new(&software, 2, 128 << 20).unwrap();
            let link = Link::default().jitter(Duration::from_millis(1));
            let mut cluster = Cluster::new(guests, Lan::new(2, link, 0), threads, false).unwrap();
            for number in 0..2 {
                let set = cluster.machines.with(number, move |machine| {
                    if !translates {
                        machine.parts_mut().0.set_translation(None);
                    }
                });
                set.unwrap();
            }
            cluster
                .machines
                .run_until(0, READY_MARKER, STARTUP_TIMEOUT)
                .unwrap();
            cluster
                .machines
                .run_until(1, READY_MARKER, STARTUP_TIMEOUT)
                .unwrap();
            cluster.start_ns = cluster.machines.now();
            cluster.checkpoint().unwrap();
            for _ in 0..runs.unwrap_or(2) {
                let run = cluster.run(5, &faults, 5_000_000_000, |_| {}).unwrap();
                let own = run.lines.iter().filter(|line| line.node == Some(0));
                let own: Vec<_> = own.map(|line| line.text.clone()).collect();
                let seconds = |at: usize| own[at].parse::<u64>().unwrap();
                let passed = seconds(own.len() - 1) - seconds(0);
                assert!((1002..=1005).contains(&passed), "{own:?}");
                states.insert((cluster.digest().unwrap(), own));
            }
        }
        assert_eq!(states.len(), 1, "{states:?}");
    }
}
