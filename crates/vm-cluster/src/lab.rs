//! Boots the nodes, and runs their clients under a schedule of faults.

use std::fmt;
use std::time::Duration;

use machine::virtual_lan::{Fault, Lan, SplitMix64};
use machine::{ClusterCheckpoint, Machine, Machines};

use crate::clients::Clients;
use crate::disks::LossyDisk;
use crate::error::{Error, Result};
use crate::gdb::{self, Place};
use crate::guests::{Guests, READY};
use crate::run::{Line, Progress, Run, silent};
use crate::schedule::{Schedule, Trouble, What};

/// VMs on a simulated network, ready to run clients under faults.
pub struct Lab {
    machines: Machines,
    /// One per node, or empty.
    disks: Vec<LossyDisk>,
    /// The virtual time at which runs start. The times of faults are relative to it.
    begins: u64,
    pub(crate) moment: Option<ClusterCheckpoint>,
    /// Makes the next run wait for gdb. The command that connects is printed to standard error.
    pub debugged: Option<Place>,
}

impl Lab {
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
    pub fn new(guests: Guests, lan: Lan, threads: usize, has_servers: bool) -> Result<Self> {
        let count = lan.ports();
        assert_eq!(count, guests.count(), "each guest needs one network port");
        let disks = guests.disks.clone();
        let mut machines = Machines::new(lan, threads, move |number| guests.describe(number))?;
        for number in 0..count {
            machines.with(number, |machine| machine.type_text("0\n"))?;
        }
        for number in (0..count).filter(|_| has_servers) {
            let ready = machines.run_until(number, READY, TO_START);
            ready.map_err(|source| Error::NotReady {
                node: number,
                source,
            })?;
        }
        Ok(Self {
            begins: machines.now(),
            disks,
            machines,
            moment: None,
            debugged: None,
        })
    }

    /// The virtual time that the nodes took to become ready.
    pub fn started_after(&self) -> Duration {
        Duration::from_nanos(self.begins)
    }

    /// Saves the cluster, so that each later run first rolls back to this state. To run more than
    /// once, call this before the first run.
    ///
    /// # Errors
    ///
    /// If a VM cannot be saved.
    pub fn keep(&mut self) -> Result<()> {
        self.moment = Some(self.machines.checkpoint()?);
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
        mut tell: impl FnMut(&Line),
    ) -> Result<Run> {
        schedule.check(self.machines.lan())?;
        if let Some(moment) = &self.moment {
            self.machines.go_back(moment)?;
        }
        let count = self.machines.lan().ports();
        let mut progress = vec![Progress::default(); count];
        for (number, progress) in progress.iter_mut().enumerate() {
            let _ = self.machines.lines_from(number, &mut progress.read);
            self.type_to(number, format!("{seed}\n"))?;
        }
        let lan = self.machines.lan_mut();
        lan.set_seed(seed);
        for trouble in &schedule.0 {
            if let Trouble::Network(fault) = trouble {
                let added = lan.add_fault(later(fault, self.begins));
                added.expect("the schedule was checked against this network");
            }
        }
        let mut troubles: Vec<_> = schedule.0.iter().collect();
        troubles.sort_by_key(|trouble| trouble.fault().during.start);
        let mut troubles = troubles.into_iter().peekable();
        let mut debugged = self.debugged.take();
        if let Some(place) = debugged {
            self.machines.follow(place.node)?;
        }

        let mut lines = Vec::new();
        let mut clients = Clients::default();
        let end = self.begins + length;
        let mut is_cut_short = false;
        loop {
            let now = self.machines.now() - self.begins;
            let is_over = now >= length || self.have_all_ended();
            if let Some(place) = debugged.take_if(|place| is_over || place.at <= now) {
                is_cut_short = gdb::attend(&mut self.machines, place.node)?;
            }
            if is_over || is_cut_short {
                break;
            }
            while let Some(trouble) = troubles.next_if(|next| next.fault().during.start <= now) {
                let line = Line {
                    at: now,
                    node: None,
                    text: trouble.to_string(),
                    is_clients: false,
                };
                tell(&line);
                lines.push(line);
                if let Trouble::Machines { what, like } = trouble {
                    self.trouble(*what, like, seed, &mut clients, &mut progress)?;
                }
            }
            let next = troubles.peek().map(|next| next.fault().during.start);
            let next = next.into_iter().chain(debugged.map(|place| place.at));
            let next = next.map(|at| at.saturating_add(self.begins)).min();
            self.machines.advance(next.unwrap_or(end).min(end))?;
            let at = self.machines.now() - self.begins;
            for (node, progress) in progress.iter_mut().enumerate() {
                for text in progress.read(&self.machines, node) {
                    let told = clients.read(node, at, &text);
                    let is_clients = told.map_err(|source| Error::Client {
                        node,
                        line: text.clone(),
                        source,
                    })?;
                    let node = Some(node);
                    let line = Line {
                        at,
                        node,
                        text,
                        is_clients,
                    };
                    if !is_clients {
                        tell(&line);
                    }
                    lines.push(line);
                }
            }
        }
        let run = self.judge(clients, &progress, schedule, lines)?;
        Ok(Run {
            is_cut_short,
            ..run
        })
    }

    /// Injects a fault into the nodes of `scope`.
    fn trouble(
        &mut self,
        what: What,
        like: &Fault,
        seed: u64,
        clients: &mut Clients,
        progress: &mut [Progress],
    ) -> Result<()> {
        let end = like.during.end + self.begins;
        for number in like.links.ports() {
            match what {
                What::Pause => {}
                What::Suspend => {
                    self.machines.suspend(number, end);
                    continue;
                }
                What::Kill => {
                    clients.lose(number);
                    self.restart(number, seed, &mut progress[number])?;
                }
                What::Clock(seconds) => self.type_to(number, format!("{seconds}\n"))?,
            }
            self.machines.pause(number, end);
        }
        Ok(())
    }

    fn judge(
        &self,
        clients: Clients,
        progress: &[Progress],
        schedule: &Schedule,
        lines: Vec<Line>,
    ) -> Result<Run> {
        let answers = clients.answers();
        let length = self.machines.now() - self.begins;
        let mut silent = silent(&clients, schedule, length);
        silent.retain(|(node, _)| progress[*node].code.is_none());
        let silent = silent.into_iter().map(|(_, text)| text);
        let verdict = clients.judge()?;
        let failures = progress
            .iter()
            .enumerate()
            .filter_map(|(number, progress)| {
                let what = progress.failure(self.machines.ended(number), verdict.is_some())?;
                Some(format!("n{number}: {what}"))
            });
        Ok(Run {
            failures: failures.chain(silent).collect(),
            lines,
            answers,
            verdict,
            counters: self.machines.lan().counters(),
            length,
            is_cut_short: false,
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

    fn restart(&mut self, number: usize, seed: u64, progress: &mut Progress) -> Result<()> {
        if let Some(disk) = self.disks.get(number) {
            let which = [seed, number as u64, progress.restarts.into()];
            disk.lose_power(SplitMix64::of(which))?;
        }
        self.machines.restart(number)?;
        progress.restarts += 1;
        (progress.has_begun, progress.code) = (false, None);
        self.type_to(number, format!("{}\n{seed}\n", progress.restarts))
    }

    fn type_to(&mut self, number: usize, text: String) -> Result<()> {
        Ok(self
            .machines
            .with(number, move |machine| machine.type_text(&text))?)
    }

    fn have_all_ended(&self) -> bool {
        (0..self.machines.lan().ports()).all(|number| self.machines.ended(number).is_some())
    }
}

impl fmt::Debug for Lab {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("now", &self.machines.now())
            .finish_non_exhaustive()
    }
}

fn later(fault: &Fault, by: u64) -> Fault {
    let mut fault = fault.clone();
    let during = &fault.during;
    fault.during = during.start.saturating_add(by)..during.end.saturating_add(by);
    fault
}

/// The virtual time that a node's servers may take to start.
const TO_START: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use machine::virtual_lan::Link;
    use test_support::require;

    use super::*;
    use crate::guests::Software;

    /// `RUNS=100` makes 100 runs each on one thread, on three, and on three without translation.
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
            let mut lab = Lab::new(guests, Lan::new(2, link, 0), threads, false).unwrap();
            for number in 0..2 {
                let set = lab.machines.with(number, move |machine| {
                    if !translates {
                        machine.parts_mut().0.set_translation(None);
                    }
                });
                set.unwrap();
            }
            lab.machines.run_until(0, READY, TO_START).unwrap();
            lab.machines.run_until(1, READY, TO_START).unwrap();
            lab.begins = lab.machines.now();
            lab.keep().unwrap();
            for _ in 0..runs.unwrap_or(2) {
                let run = lab.run(5, &faults, 5_000_000_000, |_| {}).unwrap();
                let own = run.lines.iter().filter(|line| line.node == Some(0));
                let own: Vec<_> = own.map(|line| line.text.clone()).collect();
                let seconds = |at: usize| own[at].parse::<u64>().unwrap();
                let passed = seconds(own.len() - 1) - seconds(0);
                assert!((1002..=1005).contains(&passed), "{own:?}");
                states.insert((lab.digest().unwrap(), own));
            }
        }
        assert_eq!(states.len(), 1, "{states:?}");
    }
}
