//! `cluster hosts`: three uses of live migration: load balancing, evacuating a host for
//! maintenance, and consolidation.
//!
//! Each simulated host has one CPU, which its busy guests share round-robin.

use anyhow::{Context, Result};
use linux_guests::output::complain;
use vm_cluster::Software;

use super::milliseconds;
use super::site::Site;

const HOSTS: usize = 3;
const NAMES: [&str; 3] = ["a", "b", "c"];
/// Each migration needs an unused network port, and each guest migrates at most twice.
const PORTS: usize = 3 * NAMES.len();
/// The lengths of a time slice and of a measurement, in nanoseconds.
const TIME_SLICE: u64 = 5_000_000;
const PERIOD: u64 = 200_000_000;
/// An endless loop that prints the sequence number of each finished job.
const WORK: &str = "(while :; do n=$((n+1)); i=0; while [ $i -lt 100 ]; do i=$((i+1)); done; \
    echo job $n; done) & worker=$!";

struct Guest {
    host: usize,
    /// The guest's network port.
    port: usize,
    is_busy: bool,
    last_job: u64,
}

struct Hosts {
    site: Site,
    guests: Vec<Guest>,
    /// The destination port of the next migration.
    free: usize,
    /// Whether the numbers of each guest's jobs have only risen.
    is_in_order: bool,
}

/// Runs the demonstration. Returns whether no guest repeated a job after a migration.
pub(crate) fn show(threads: usize) -> Result<bool> {
    let mut hosts = Hosts::start(threads)?;
    hosts.measure("at first")?;
    hosts.balance()?;
    hosts.measure("load balancing")?;
    hosts.evacuate(0)?;
    hosts.measure("maintenance of host 0")?;
    for guest in hosts
        .guests
        .iter_mut()
        .filter(|guest| guest.is_busy)
        .skip(1)
    {
        hosts.site.run_command(guest.port, "kill $worker")?;
        guest.is_busy = false;
    }
    hosts.consolidate()?;
    hosts.measure("consolidation, with less work")?;
    complain(match hosts.is_in_order {
        true => "each guest continued its jobs where it was",
        false => "a guest repeated jobs after a move",
    });
    Ok(hosts.is_in_order)
}

impl Hosts {
    /// Two busy guests share the first host, and an idle one has the second.
    fn start(threads: usize) -> Result<Self> {
        let mut site = Site::new(Software::default(), 128 << 20, PORTS, threads)?;
        let mut guests = Vec::new();
        for (port, (host, is_busy)) in [(0, true), (0, true), (1, false)].into_iter().enumerate() {
            site.clone_vm(None, port, port)?;
            guests.push(Guest {
                host,
                port,
                is_busy,
                last_job: 0,
            });
        }
        for guest in guests.iter().filter(|guest| guest.is_busy) {
            site.run_command(guest.port, WORK)?;
        }
        Ok(Self {
            site,
            free: guests.len(),
            guests,
            is_in_order: true,
        })
    }

    fn guests_on(&self, host: usize) -> impl Iterator<Item = usize> {
        (0..self.guests.len()).filter(move |&guest| self.guests[guest].host == host)
    }

    fn busy_on(&self, host: usize) -> Vec<usize> {
        self.guests_on(host)
            .filter(|&guest| self.guests[guest].is_busy)
            .collect()
    }

    /// The other host with the fewest busy guests, and of those with the fewest guests.
    fn least_loaded(&self, except: usize) -> Result<usize> {
        let load = |&host: &usize| (self.busy_on(host).len(), self.guests_on(host).count());
        let others = (0..HOSTS).filter(|&host| host != except);
        others.min_by_key(load).context("there is no other host")
    }

    /// Migrates busy guests that share a CPU to less loaded hosts.
    fn balance(&mut self) -> Result<()> {
        for host in 0..HOSTS {
            let (busy, to) = (self.busy_on(host), self.least_loaded(host)?);
            if busy.len() > self.busy_on(to).len() + 1 {
                self.migrate(busy[busy.len() - 1], to)?;
            }
        }
        Ok(())
    }

    fn evacuate(&mut self, host: usize) -> Result<()> {
        for guest in self.guests_on(host).collect::<Vec<_>>() {
            self.migrate(guest, self.least_loaded(host)?)?;
        }
        Ok(())
    }

    /// Migrates guests to the fullest host, unless two busy ones would share its CPU.
    fn consolidate(&mut self) -> Result<()> {
        let fullest = (0..HOSTS).max_by_key(|&host| self.guests_on(host).count());
        let to = fullest.context("there is no host")?;
        for guest in 0..self.guests.len() {
            let fits = !self.guests[guest].is_busy || self.busy_on(to).is_empty();
            if self.guests[guest].host != to && fits {
                self.migrate(guest, to)?;
            }
        }
        Ok(())
    }

    fn migrate(&mut self, number: usize, to: usize) -> Result<()> {
        let guest = &mut self.guests[number];
        let (downtime, pages) = self.site.migrate(guest.port, self.free, number)?;
        complain(format_args!(
            "  {} moves from host {} to host {to}: {} MiB, and a pause of {:.2} ms",
            NAMES[number],
            guest.host,
            pages / 256,
            milliseconds(downtime)
        ));
        (guest.host, guest.port) = (to, self.free);
        self.free += 1;
        Ok(())
    }

    /// Runs for a period, and prints the guests of each host and the jobs that all have done.
    fn measure(&mut self, title: &str) -> Result<()> {
        // Discards the jobs that finished during migrations.
        for guest in &self.guests {
            self.site.printed(guest.port);
        }
        for turn in 0..usize::try_from(PERIOD / TIME_SLICE)? {
            let end = self.site.machines.now() + TIME_SLICE;
            for host in 0..HOSTS {
                let busy = self.busy_on(host);
                for &guest in busy
                    .iter()
                    .filter(|&&guest| guest != busy[turn % busy.len()])
                {
                    self.site.machines.pause(self.guests[guest].port, end);
                }
            }
            self.site.machines.run_to(end)?;
        }
        let rate = self.count_jobs() * 1_000_000_000 / PERIOD;
        let hosts = (0..HOSTS).map(|host| {
            let names: Vec<_> = self.guests_on(host).map(|guest| NAMES[guest]).collect();
            format!("host {host} [{}]", names.join(" "))
        });
        let hosts = hosts.collect::<Vec<_>>().join(", ");
        complain(format_args!("{title}: {hosts}; {rate} jobs/s"));
        Ok(())
    }

    /// The number of jobs that the guests have reported since the last call.
    fn count_jobs(&mut self) -> u64 {
        let mut jobs = 0;
        for guest in &mut self.guests {
            let printed = self.site.printed(guest.port);
            // A migration may have truncated the first line.
            let numbers = printed
                .lines()
                .skip(1)
                .filter_map(|line| line.strip_prefix("job "));
            for number in numbers.filter_map(|number| number.trim().parse().ok()) {
                self.is_in_order &= number > guest.last_job;
                guest.last_job = number;
                jobs += 1;
            }
        }
        jobs
    }
}
