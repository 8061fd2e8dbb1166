//! Runs one guest with one adapter: it sends a TCP stream, and its exits are counted.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use linux_guests::Net;
use linux_guests::scripted::{Scripted, Setup};
use machine::Board;
use machine::network::Adapter;

/// Counters of the adapter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Exits by register or structure.
    pub(crate) exits: BTreeMap<&'static str, u64>,
    pub(crate) interrupts: u64,
    /// Number of frames that the guest sent, nearly all of them TCP segments.
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
    /// Guest time in nanoseconds.
    pub(crate) time: u64,
}

impl Counts {
    /// The difference between this run and `before`.
    pub(crate) fn since(&self, before: &Self) -> Self {
        let earlier = |name| before.exits.get(name).copied().unwrap_or(0);
        let exits = self.exits.iter();
        Self {
            exits: exits
                .map(|(&name, &count)| (name, count.saturating_sub(earlier(name))))
                .collect(),
            interrupts: self.interrupts.saturating_sub(before.interrupts),
            segments: self.segments.saturating_sub(before.segments),
            bytes: self.bytes.saturating_sub(before.bytes),
            time: self.time.saturating_sub(before.time),
        }
    }

    pub(crate) fn all_exits(&self) -> u64 {
        self.exits.values().sum()
    }
}

/// A guest that can be booted repeatedly.
#[derive(Debug)]
pub(crate) struct Prepared {
    guest: Scripted,
    net: Net,
    messages: bool,
    ns_per_instruction: u64,
    /// Whether the guest reads an e1000's first page of registers without an exit.
    readable: bool,
}

impl Prepared {
    /// Without `messages`, the adapter uses INTA# instead of MSIs.
    pub(crate) fn new(net: Net, messages: bool, ns_per_instruction: u64) -> Result<Self> {
        Ok(Self {
            guest: Scripted::new(Some(net))?,
            net,
            messages,
            ns_per_instruction,
            readable: false,
        })
    }

    /// The same guest, with an adapter whose first page of registers it reads without an exit.
    pub(crate) fn with_readable_registers(self) -> Self {
        Self {
            readable: true,
            ..self
        }
    }

    /// Boots, sends `writes` writes of one segment each, and powers off. `delay_ns` is the time
    /// before the adapter processes its queue.
    pub(crate) fn run(&self, writes: u32, delay_ns: u64) -> Result<Counts> {
        let script =
            format!("dd if=/dev/zero bs={SEGMENT} count={writes} 2>/dev/null | nc 10.0.2.2 9");
        let script = if self.readable {
            // An error is visible in the counters.
            format!("{script}; true")
        } else {
            script
        };
        let setup = Setup {
            script: &script,
            command_line: "cryptomgr.notests",
            adapter: self.net.adapter(),
            messages: self.messages,
            service_ns: delay_ns,
            ns_per_instruction: self.ns_per_instruction,
            record_interrupts: false,
        };
        let board = self.guest.run_on(&setup, |board| {
            if self.readable {
                board.map_adapter_to_read();
            }
        })?;
        counts(&board)
    }
}

fn counts(board: &Board) -> Result<Counts> {
    match board.network().context("the board has a network")? {
        Adapter::E1000(nic) => {
            let mut exits = BTreeMap::new();
            for register in nic.exits() {
                let name = e1000::registers::name(register.register);
                *exits.entry(name).or_default() += register.reads + register.writes;
            }
            let counts = nic.counters();
            Ok(Counts {
                exits,
                interrupts: counts.interrupts.raised,
                segments: counts.tx_frames,
                bytes: counts.tx_bytes,
                time: board.now(),
            })
        }
        Adapter::Virtio(device) => {
            let (exits, counts) = (device.exits(), device.net().counts());
            let [receive, transmit, control] = exits.kicks;
            let exits = [
                ("kick, receive", receive),
                ("kick, transmit", transmit),
                ("kick, control", control),
                ("ISR", exits.isr),
                ("configuration", exits.common + exits.device),
            ];
            Ok(Counts {
                exits: exits.into_iter().collect(),
                interrupts: device.interrupts(),
                segments: counts.tx_frames,
                bytes: counts.tx_bytes,
                time: board.now(),
            })
        }
    }
}

/// Bytes per segment with the options that Linux uses.
pub(crate) const SEGMENT: u32 = 1448;
