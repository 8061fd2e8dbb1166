//! Interprets the instructions from an exit to the last exiting instruction of its cluster.
//!
//! A cluster changes only general registers, flags and memory, so nothing else is written back. On
//! a fault, a pending interrupt or modified code, the KVM vCPU takes over again.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use guest_boot::kernel::Ram;
use kvm_bindings::{kvm_regs, kvm_sregs};
use kvm_state::processor;
use pc_board::{Board, TSC_HZ};
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::vmm::{Cluster, ClusterPolicy, ClusterRole};
use x86_dbt::{Clock, Cpu, Cpuid, Features, InterruptSource, Mmio, PortIo, Vendor};

use super::super::{RFLAGS_IF, board_has_nmi, current_guest_ns};
use super::ClusterCounters;
use crate::stop::EngineError;

/// The cluster interpreter and its caches of decoded guest code.
pub(in crate::kvm) struct Clusters {
    cpu: Cpu,
    ram: Ram,
    policy: ClusterPolicy,
    /// The system registers currently loaded into the interpreter.
    system: Option<kvm_sregs>,
    /// Decoded code pages by GPA.
    pages: HashMap<u64, Page>,
    /// End addresses (GVA) of instructions that have caused MMIO exits.
    mmio_sites: HashSet<u64>,
    /// Maps the GVA of each exit that has no cluster to the number of exits left until it is
    /// scanned again.
    isolated_exits: HashMap<u64, u8>,
    pub(super) counters: ClusterCounters,
}

/// A copy of a code page, and its clusters by offset, RIP and bitness. Only a cluster's own bytes
/// need revalidation, because the interpreter executes nothing outside them.
struct Page {
    bytes: Vec<u8>,
    clusters: HashMap<(usize, u64, u32), Cluster>,
}

/// The location of an exit, and the registers after its access completed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExitState<'a> {
    /// The value of RIP at the exit. It points at either the exiting instruction or the next one.
    pub(super) from: u64,
    pub(super) regs: &'a kvm_regs,
    pub(super) sregs: &'a kvm_sregs,
}

impl Clusters {
    pub(super) fn new(ram: &Ram, policy: ClusterPolicy) -> Result<Self, EngineError> {
        let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, TSC_HZ);
        let pinned = x86_dbt::Ram::new(ram.clone())
            .map_err(EngineError::Ram)?
            .with_reported_writes();
        let mut cpu = Cpu::new(cpuid, pinned).map_err(EngineError::Stubs)?;
        cpu.jit_mut().set_threshold(None);
        // Leave exception delivery to the KVM vCPU.
        cpu.debug_mut().catch_exceptions(u32::MAX);
        Ok(Self {
            cpu,
            ram: ram.clone(),
            policy,
            system: None,
            pages: HashMap::new(),
            mmio_sites: HashSet::new(),
            isolated_exits: HashMap::new(),
            counters: ClusterCounters::default(),
        })
    }

    /// Whether to scan for a cluster after an exit at `rip`.
    pub(super) fn should_scan(&mut self, sregs: &kvm_sregs, rip: u64) -> bool {
        let Some(left) = self
            .isolated_exits
            .get_mut(&sregs.cs.base.wrapping_add(rip))
        else {
            return true;
        };
        *left = left.saturating_sub(1);
        *left == 0
    }

    /// Interprets the cluster that follows an exit, if any, and returns the resulting registers.
    pub(super) fn interpret_after_exit(
        &mut self,
        left: ExitState<'_>,
        is_mmio: bool,
        board: &mut Board,
        clock: (u64, Instant),
    ) -> Option<kvm_regs> {
        let next = left.regs.rip;
        if left.regs.rflags & RFLAGS_TF != 0 || !self.load_registers(left) {
            return None;
        }
        let base = left.sregs.cs.base;
        if is_mmio
            && self.mmio_sites.len() < MAX_SITES
            && self.mmio_sites.insert(base.wrapping_add(next))
        {
            // A new MMIO site can extend clusters, so discard the cached scans.
            self.isolated_exits.clear();
            self.pages
                .values_mut()
                .for_each(|page| page.clusters.clear());
        }
        let is_behind = (1..=LONGEST_INSTRUCTION).contains(&next.wrapping_sub(left.from));
        let start = if is_behind { left.from } else { next };
        let found = self.cluster(left.sregs, start);
        // A cluster is worth interpreting if it is not too long, and is a loop or contains an exit
        // other than the one that has already happened.
        let worth = |(_, cluster): &(u64, Cluster)| {
            let length = cluster.rip.end.wrapping_sub(cluster.rip.start);
            let is_more = cluster.exits > usize::from(is_behind) || cluster.is_loop;
            is_more && length <= MAX_CLUSTER_BYTES as u64
        };
        let Some((gpa, cluster)) = found.filter(worth) else {
            if self.isolated_exits.len() == MAX_SITES {
                self.isolated_exits.clear();
            }
            self.isolated_exits
                .insert(base.wrapping_add(left.from), RESCAN_AFTER_EXITS);
            return None;
        };
        let done = self.interpret_cluster(&cluster, gpa, board, clock);
        if done == 0 {
            return None;
        }
        self.counters.clusters += 1;
        self.counters.instructions += done;
        Some(processor::general(&self.cpu.registers()))
    }

    /// Loads the guest's registers. Returns `false` if the interpreter does not support their mode.
    fn load_registers(&mut self, left: ExitState<'_>) -> bool {
        let sregs = left.sregs;
        if sregs.cr4 & CR4_KEYS != 0 {
            return false;
        }
        let registers = processor::registers(left.regs);
        // Every CR3 load rereads the PDPTEs, even if the value is unchanged.
        let has_pdptes = sregs.cr4 & CR4_PAE != 0 && sregs.efer & EFER_LMA == 0;
        if self.system.as_ref() == Some(sregs) && !has_pdptes {
            self.cpu.set_registers(&registers);
        } else {
            let mut state = self.cpu.state();
            processor::take_system(&mut state, sregs);
            state.registers = registers;
            self.cpu.set_state(&state);
            let has = self.cpu.state();
            let is_alike = has.cr0 & CR0_PAGING == sregs.cr0 & CR0_PAGING
                && has.cr4 & CR4_PAGING == sregs.cr4 & CR4_PAGING
                && has.efer & EFER_PAGING == sregs.efer & EFER_PAGING;
            self.system = is_alike.then_some(*sregs);
        }
        // The guest may have changed its page tables.
        self.cpu.mmu_mut().flush_tlb();
        self.system.is_some()
    }

    /// Finds the cluster at `rip`, limited to one page, and returns it with its GPA.
    fn cluster(&mut self, sregs: &kvm_sregs, rip: u64) -> Option<(u64, Cluster)> {
        let bits = match (sregs.cs.l, sregs.cs.db) {
            (1, _) if sregs.efer & EFER_LMA != 0 => 64,
            (_, 1) => 32,
            _ => 16,
        };
        let linear = sregs.cs.base.wrapping_add(rip);
        let gpa = self.cpu.physical_address(linear)?;
        let offset = usize::try_from(gpa % PAGE).expect("within a page");
        let known = self.pages.get(&(gpa - gpa % PAGE));
        let known = known.and_then(|page| page.clusters.get(&(offset, rip, bits)));
        if let Some(cluster) = known.cloned()
            && self.is_unchanged(&cluster, gpa)
        {
            return Some((gpa, cluster));
        }
        let page = self.page(gpa - gpa % PAGE)?;
        let (code, policy) = (page.bytes[offset..].to_vec(), self.policy);
        let cluster = Cluster::by_role(&code, rip, bits, policy, |instruction| {
            let end = sregs.cs.base.wrapping_add(instruction.next_ip());
            match ClusterRole::of(instruction) {
                ClusterRole::Stays if self.mmio_sites.contains(&end) => ClusterRole::Exits,
                role => role,
            }
        });
        let page = self.pages.get_mut(&(gpa - gpa % PAGE))?;
        page.clusters.insert((offset, rip, bits), cluster.clone());
        Some((gpa, cluster))
    }

    /// Returns the cached page at `gpa`, invalidating its decoded code if the guest modified it.
    fn page(&mut self, gpa: u64) -> Option<&Page> {
        let mut bytes = vec![0; 4096];
        self.ram.read_slice(&mut bytes, GuestAddress(gpa)).ok()?;
        let is_known = |page: &Page| page.bytes == bytes;
        if !self.pages.get(&gpa).is_some_and(is_known) {
            if self.pages.len() == MAX_PAGES {
                self.pages
                    .keys()
                    .for_each(|&gpa| self.cpu.memory_written(gpa, PAGE));
                self.pages.clear();
            }
            self.cpu.memory_written(gpa, PAGE);
            let clusters = HashMap::new();
            self.pages.insert(gpa, Page { bytes, clusters });
        }
        self.pages.get(&gpa)
    }

    /// Interprets the cluster at `gpa` and returns the number of instructions executed.
    fn interpret_cluster(
        &mut self,
        cluster: &Cluster,
        gpa: u64,
        board: &mut Board,
        clock: (u64, Instant),
    ) -> u64 {
        let has_interrupts = self.cpu.registers().rflags & RFLAGS_IF != 0;
        let writes = self.cpu.counters().traced_writes;
        let mut devices = ClusterPlatform {
            board,
            clock,
            accesses: 0,
        };
        let (mut done, mut seen) = (0, 0);
        while done < MAX_CLUSTER_INSTRUCTIONS {
            let ran = self.cpu.vmm_mut().run_cluster(&mut devices, cluster, 1);
            done += ran;
            let reached = std::mem::replace(&mut seen, devices.accesses) != devices.accesses;
            if ran == 0 || self.cpu.counters().traced_writes != writes {
                break;
            }
            if reached {
                let is_wanted = has_interrupts && devices.board.interrupt_pending()
                    || board_has_nmi(devices.board)
                    || devices.board.outcome().is_some();
                // DMA may have overwritten the code.
                if is_wanted || !self.is_unchanged(cluster, gpa) {
                    break;
                }
            }
        }
        self.counters.saved += devices.accesses;
        if self.cpu.pending_exits().next().is_some() {
            // A fault may have changed the interpreter's CR2, so force a reload.
            self.system = None;
        }
        if self.cpu.counters().traced_writes != writes {
            // The cached copy of the page may be stale.
            self.pages.remove(&(gpa - gpa % PAGE));
        }
        done
    }

    /// Whether the cluster's bytes at `gpa` still match the decoded copy.
    fn is_unchanged(&self, cluster: &Cluster, gpa: u64) -> bool {
        let length = cluster.rip.end.wrapping_sub(cluster.rip.start);
        let mut bytes = [0; MAX_CLUSTER_BYTES];
        let Some(now) = bytes.get_mut(..usize::try_from(length).unwrap_or(MAX_CLUSTER_BYTES + 1))
        else {
            return false;
        };
        let read = self.ram.read_slice(now, GuestAddress(gpa));
        let offset = usize::try_from(gpa % PAGE).expect("within a page");
        let page = self.pages.get(&(gpa - gpa % PAGE));
        read.is_ok() && page.is_some_and(|page| page.bytes[offset..].starts_with(now))
    }
}

/// The interpreter's view of the board: time follows the host clock, and interrupts stay pending
/// for the KVM vCPU.
struct ClusterPlatform<'a> {
    board: &'a mut Board,
    clock: (u64, Instant),
    accesses: u64,
}

impl ClusterPlatform<'_> {
    fn begin_access(&mut self) -> &mut Board {
        self.accesses += 1;
        self.board.skip_idle_to(current_guest_ns(self.clock));
        self.board
    }
}

impl PortIo for ClusterPlatform<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        self.begin_access().port_read(port, data);
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        self.begin_access().port_write(port, data);
    }
}

impl Mmio for ClusterPlatform<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        self.begin_access().mmio_read(gpa, data);
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        self.begin_access().mmio_write(gpa, data);
    }
}

impl InterruptSource for ClusterPlatform<'_> {
    fn interrupt_pending(&mut self) -> bool {
        false
    }

    fn acknowledge(&mut self) -> Option<u8> {
        None
    }
}

impl Clock for ClusterPlatform<'_> {
    fn set_retired(&mut self, _: u64) {}

    fn tsc(&mut self) -> u64 {
        0
    }

    fn deadline(&mut self) -> u64 {
        u64::MAX
    }
}

/// The maximum number of instructions to interpret per cluster, because a polling loop may never
/// end.
const MAX_CLUSTER_INSTRUCTIONS: u64 = 4096;
/// The number of exits after which a site without a cluster is scanned again.
const RESCAN_AFTER_EXITS: u8 = 200;
/// Cache capacities, in exit sites and code pages.
const MAX_SITES: usize = 4096;
const MAX_PAGES: usize = 64;
const PAGE: u64 = 4096;
/// The maximum size of a cluster. Its bytes are compared on every use, so longer clusters are not
/// interpreted.
const MAX_CLUSTER_BYTES: usize = 256;
const LONGEST_INSTRUCTION: u64 = 15;
const RFLAGS_TF: u64 = 1 << 8;
/// PE, WP, AM and PG.
const CR0_PAGING: u64 = 1 | 1 << 16 | 1 << 18 | 1 << 31;
/// PSE, PAE, LA57, SMEP, SMAP and CET.
const CR4_PAGING: u64 = 1 << 4 | 1 << 5 | 1 << 12 | 1 << 20 | 1 << 21 | 1 << 23;
/// PKE and PKS, unsupported because PKRU and PKRS are not synced at an exit.
const CR4_KEYS: u64 = 1 << 22 | 1 << 24;
const CR4_PAE: u64 = 1 << 5;
const EFER_LMA: u64 = 1 << 10;
/// LME, LMA and NXE.
const EFER_PAGING: u64 = 1 << 8 | EFER_LMA | 1 << 11;

#[cfg(test)]
mod tests;
