//! A pool of VMs that are cloned from one snapshot, and controlled through their consoles.

use std::time::Duration;

use anyhow::{Context, Result};
use machine::cluster::Machines;
use machine::cluster::virtual_lan::{Lan, Link};
use machine::snapshot::SavedMachine;
use machine::{Machine, greeting};
use vm_cluster::{Guests, Software};
use vm_memory::{Bytes, GuestAddress};

/// The site's VMs. Unused network ports hold placeholder VMs.
pub(super) struct Site {
    pub(super) machines: Machines,
    /// The number of console bytes consumed, per VM.
    read: Vec<usize>,
    command_id: usize,
    /// RAM per VM in bytes.
    memory: u64,
    /// A snapshot of a booted VM that runs no service yet.
    template: SavedMachine,
    /// The boot time in virtual nanoseconds.
    pub(super) boot: u64,
}

impl Site {
    /// Boots the template VM with `memory` bytes, and runs `software.start` in it.
    pub(super) fn new(
        mut software: Software,
        memory: u64,
        ports: usize,
        threads: usize,
    ) -> Result<Self> {
        let prepare = software.start.unwrap_or_default();
        software.start = Some(include_str!("agent.sh").replace("@PREPARE@", &prepare));
        let guests = Guests::new(&software, 1, memory)?;
        let describe = move |number| match number {
            0 => guests.builder(0),
            _ => Machine::builder(greeting("")).memory(memory),
        };
        let lan = Lan::new(ports, Link::default(), 0);
        let mut machines = Machines::new(lan, threads, describe)?;
        machines.with(0, |machine| machine.type_text("0\n"))?;
        machines.run_until(0, "this machine is up", COMMAND_TIMEOUT)?;
        let boot = machines.now();
        machines.run_until(0, "it can be anything", COMMAND_TIMEOUT)?;
        let template = machines.with(0, Machine::save)??;
        Ok(Self {
            boot,
            machines,
            read: vec![0; ports],
            command_id: 0,
            memory,
            template,
        })
    }

    /// Restores a snapshot, by default the template, on port `to`. The clone gets the MAC and IP
    /// addresses of port `address`.
    pub(super) fn clone_vm(
        &mut self,
        of: Option<&SavedMachine>,
        to: usize,
        address: usize,
    ) -> Result<()> {
        let saved = of.unwrap_or(&self.template).clone();
        self.machines.put(to, saved)?;
        let own = address + 1;
        let command = format!(
            "ifconfig eth0 down; ifconfig eth0 hw ether 52:54:00:00:00:{address:02x}; ifconfig eth0 10.0.0.{own} netmask 255.255.255.0 up"
        );
        self.run_command(to, &command)?;
        Ok(())
    }

    /// Runs a shell command in a VM, and returns its output.
    pub(super) fn run_command(&mut self, number: usize, command: &str) -> Result<String> {
        let command_id = self.begin(number, command)?;
        self.finish(number, command_id)
    }

    /// Starts a shell command, and returns its ID for [`finish`](Self::finish).
    pub(super) fn begin(&mut self, number: usize, command: &str) -> Result<usize> {
        self.command_id += 1;
        let text = format!("{} {command}\n", self.command_id);
        let _ = self.machines.lines_from(number, &mut self.read[number]);
        self.machines
            .with(number, move |machine| machine.type_text(&text))?;
        Ok(self.command_id)
    }

    pub(super) fn finish(&mut self, number: usize, command_id: usize) -> Result<String> {
        let end = format!("answer {command_id} ends\r\n");
        let ended = self.machines.run_until(number, &end, COMMAND_TIMEOUT);
        ended.with_context(|| format!("machine {number}"))?;
        let printed = self.machines.lines_from(number, &mut self.read[number]);
        Ok(printed.replace(&end, "").replace('\r', ""))
    }

    /// The VM's unread console lines.
    pub(super) fn printed(&mut self, number: usize) -> String {
        self.machines.lines_from(number, &mut self.read[number])
    }

    /// Simulates a pre-copy migration to port `to`. Returns the downtime in nanoseconds, and the
    /// number of pages sent. `address` is the one passed to [`clone_vm`](Self::clone_vm).
    pub(super) fn migrate(
        &mut self,
        from: usize,
        to: usize,
        address: usize,
    ) -> Result<(u64, usize)> {
        let memory = self.memory;
        // The destination starts with zeroed pages.
        let mut there = vec![hash(&[0; PAGE]); usize::try_from(memory)? / PAGE];
        let mut copied = 0;
        loop {
            let here = self
                .machines
                .with(from, move |machine| pages(machine, memory))??;
            let written = here.iter().zip(&there).filter(|(new, old)| new != old);
            let written = written.count();
            copied += written;
            there = here;
            let takes = (written * PAGE) as u64 * 1_000_000_000 / BANDWIDTH;
            if takes > MAX_DOWNTIME_NS {
                self.machines.run_to(self.machines.now() + takes)?;
                continue;
            }
            let saved = self.machines.with(from, Machine::save)??;
            self.machines.put(to, saved)?;
            let now = self.machines.now();
            self.machines.pause(to, now + takes);
            self.machines.pause(from, u64::MAX);
            // A RARP broadcast teaches the switch the VM's new port.
            let address = [0x52, 0x54, 0, 0, 0, u8::try_from(address)?];
            let announcement = [&[0xff; 6], &address[..], &[0x80, 0x35], &[0; 46]].concat();
            let lan = self.machines.lan_mut();
            lan.send(to, now, &announcement, |_| {})?;
            return Ok((takes, copied));
        }
    }
}

/// Hashes each page of a VM's memory, to find dirty pages.
fn pages(machine: &Machine, memory: u64) -> Result<Vec<u64>> {
    let mut page = [0; PAGE];
    let starts = (0..memory).step_by(PAGE);
    starts
        .map(|start| {
            machine.ram().read_slice(&mut page, GuestAddress(start))?;
            Ok(hash(&page))
        })
        .collect()
}

fn hash(page: &[u8; PAGE]) -> u64 {
    twox_hash::XxHash3_64::oneshot(page)
}

const PAGE: usize = 4096;
/// The migration bandwidth in bytes per second: 10 Gbit/s.
const BANDWIDTH: u64 = 1_250_000_000;
/// The downtime limit in nanoseconds.
const MAX_DOWNTIME_NS: u64 = 1_000_000;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
