//! Leases, which let the guest cache the names of frequently used directories for one timer tick
//! without losing coherence.
//!
//! Before Linux uses a cached name, it checks the permissions of the parent directory. The parent's
//! attributes are never cached, so the check sends a GETATTR. The server then compares the leased
//! names with the host's, and postpones the reply until any outdated lease has expired. Resolving a
//! path thus takes one request per component instead of two.

use host_directory::host;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::io::Result;

use super::lookup::{Caching, Static};
use super::nodes::{Identity, Name, ROOT};
use super::{Activity, Directory, POSTPONE};

/// The term of a lease. In the guest, a timeout of 1 ns lasts up to two ticks, of at most 10 ms
/// each.
const TERM_NS: u64 = 30_000_000;
/// The term of an unconfirmed lease. The guest's timeout starts only when the thread handles the
/// reply, and the server cannot know that this has happened until the thread's next request.
const UNCONFIRMED_NS: u64 = 1_000_000_000;
/// The maximum advance of the lease clock between two requests, about one guest tick. The guest's
/// jiffies stand still while the host deschedules the timekeeping vCPU, and another vCPU takes over
/// only after five of its own ticks. A long pause on the host therefore does not prove that a lease
/// has expired.
const STEP_MAX_NS: u64 = 5_000_000;
/// The number of lookups after which a name is leased. Each lease adds a `statx` to every GETATTR
/// of its parent, so the threshold avoids leases for a tree walk that visits each directory only
/// once.
const LOOKUPS_MIN: u8 = 4;
const SIBLINGS_MAX: usize = 16;
const DIRECTORIES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The clock against which leases expire.
    now: u64,
    by_parent: FxHashMap<u64, Vec<Lease>>,
    lookups: FxHashMap<Identity, u8>,
    /// Parents in which the host has changed a leased name. They get no new leases, so each stalls
    /// the guest only once.
    contended: FxHashSet<u64>,
}

#[derive(Debug)]
struct Lease {
    node: u64,
    name: Box<[u8]>,
    identity: Identity,
    /// The time at which the lease was last granted or confirmed.
    since: u64,
    unconfirmed: u32,
}

impl Lease {
    fn is_live(&self, now: u64) -> bool {
        let term = if self.unconfirmed == 0 {
            TERM_NS
        } else {
            UNCONFIRMED_NS
        };
        now.saturating_sub(self.since) < term
    }
}

impl Leases {
    pub(super) fn advance(&mut self, elapsed_ns: u64) {
        self.now += elapsed_ns.min(STEP_MAX_NS);
    }

    fn try_grant(&mut self, name: Name<'_>, node: u64, identity: Identity) -> bool {
        let now = self.now;
        if self.lookups.len() >= DIRECTORIES_MAX {
            self.lookups.clear();
            self.contended.clear();
            self.by_parent
                .retain(|_, all| all.iter().any(|lease| lease.is_live(now)));
        }
        let lookups = self.lookups.entry(identity).or_default();
        *lookups = lookups.saturating_add(1);
        if *lookups < LOOKUPS_MIN || self.contended.contains(&name.0) {
            return false;
        }
        let old = self.take(name, node);
        let siblings = self.by_parent.entry(name.0).or_default();
        if old.is_none() && siblings.len() >= SIBLINGS_MAX {
            return false;
        }
        siblings.push(Lease {
            node,
            name: name.1.into(),
            identity,
            since: now,
            unconfirmed: old.map_or(1, |old| old.unconfirmed.saturating_add(1)),
        });
        true
    }

    /// Confirms a lease after the thread that received it has made another request. The guest's
    /// timeout has started by then, so the lease's term restarts now.
    pub(super) fn confirm(&mut self, parent: u64, node: u64) {
        let siblings = self.by_parent.get_mut(&parent).into_iter().flatten();
        for lease in siblings.filter(|lease| lease.node == node) {
            (lease.since, lease.unconfirmed) = (self.now, lease.unconfirmed.saturating_sub(1));
        }
    }

    /// Updates a lease after the guest's own rename or removal, which the guest also applies to its
    /// cache.
    pub(super) fn rename_or_remove(&mut self, node: u64, old: Name<'_>, new: Option<Name<'_>>) {
        if let (Some(mut lease), Some(new)) = (self.take(old, node), new) {
            lease.name = new.1.into();
            self.by_parent.entry(new.0).or_default().push(lease);
        }
    }

    fn take(&mut self, name: Name<'_>, node: u64) -> Option<Lease> {
        let siblings = self.by_parent.get_mut(&name.0)?;
        let at = siblings
            .iter()
            .position(|lease| lease.node == node && *lease.name == *name.1)?;
        let lease = siblings.swap_remove(at);
        if siblings.is_empty() {
            self.by_parent.remove(&name.0);
        }
        Some(lease)
    }

    /// The parent, name and node of each live lease.
    pub(super) fn state(&self) -> Vec<LeaseState> {
        let mut all = Vec::new();
        for (&parent, siblings) in &self.by_parent {
            let live = siblings.iter().filter(|lease| lease.is_live(self.now));
            all.extend(live.map(|lease| (parent, lease.name.clone(), lease.node)));
        }
        all.sort_unstable();
        all
    }
}

pub(super) type LeaseState = (u64, Box<[u8]>, u64);

impl Directory {
    /// Tries to lease `name`, which the thread `pid` has just resolved to the node `id`. Returns
    /// whether the guest may cache the name.
    pub(super) fn try_lease(&mut self, pid: u32, name: Name<'_>, id: u64) -> bool {
        // Grant leases only if the guest will check the parent with GETATTR. That requires Linux's
        // driver, which the agent's presence implies, and rules out a static root, whose attributes
        // are cached.
        let is_checked =
            self.agent.exists && (name.0 != ROOT || self.static_part == Static::Nothing);
        let is_granted = is_checked
            && !self.leads_to_mount(name.0, None)
            && self.nodes.peek(id).is_some_and(|node| {
                node.kind.is_dir()
                    && node.caching == Caching::Never
                    && self.leases.try_grant(name, id, node.identity())
            });
        if is_granted {
            self.note_activity(
                pid,
                Activity::Leasing {
                    parent: name.0,
                    node: id,
                },
            );
        }
        is_granted
    }

    /// Postpones the request while the guest may have an outdated name in `parent`.
    pub(super) fn check_leases(&mut self, parent: u64) -> Result<()> {
        let Some(siblings) = self.leases.by_parent.get_mut(&parent) else {
            return Ok(());
        };
        siblings.retain_mut(|lease| {
            lease.since = lease.since.min(self.leases.now);
            lease.is_live(self.leases.now)
        });
        let directory = self.nodes.directory(parent)?;
        let is_current = |lease: &Lease| {
            host::entry_status(&directory, &lease.name).is_ok_and(|found| {
                host::kind(&found).is_dir() && super::nodes::identity(&found) == lease.identity
            })
        };
        if siblings.iter().all(is_current) {
            return Ok(());
        }
        self.leases.contended.insert(parent);
        Err(POSTPONE)
    }

    /// Restores saved leases. The term of a restored lease starts when `check_leases` first
    /// examines it.
    pub(super) fn restore_leases(&mut self, saved: &[LeaseState]) {
        for (parent, name, node) in saved.iter().cloned() {
            if let Some(known) = self.nodes.peek(node) {
                self.leases
                    .by_parent
                    .entry(parent)
                    .or_default()
                    .push(Lease {
                        node,
                        name,
                        identity: known.identity(),
                        since: u64::MAX,
                        unconfirmed: 0,
                    });
            }
        }
    }
}
