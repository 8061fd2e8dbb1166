//! Keeps the guest's mappings up to date, with the help of an agent in the guest.
//!
//! A mapped page is used without any request. But when a file is opened without `FOPEN_KEEP_CACHE`,
//! Linux writes its dirty pages back and drops all. The agent opens an alias for this purpose, and
//! requests that depend on it are postponed until it has closed the file.

use rustc_hash::FxHashMap;
use rustix::io::Result;

use super::lookup::Caching;
use super::nodes::{Name, Node, ROOT};
use super::page_cache::current_stamp;
use super::wire::put;
use super::{Directory, POSTPONE};

/// With a node ID and a count, this names an outdated file in the root directory.
const ALIAS_PREFIX: &str = ".virtio-fs-outdated-";
/// Repetitions of a request, about 30 s, after which the agent counts as dead.
const POLLS_MAX: u32 = 6000;
const WAITS_MAX: usize = 2048;

/// Counts of a file's refreshes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) struct Refreshes {
    wanted: u64,
    started: u64,
    finished: u64,
}

impl Refreshes {
    pub(super) fn start(&mut self) {
        self.started = self.started.saturating_add(1);
    }

    pub(super) fn finish(&mut self) {
        self.finished = self.started;
    }
}

#[derive(Debug, Default)]
pub(super) struct Agent {
    pub(super) exists: bool,
    has_timed_out: bool,
    /// The thread that has looked up an alias, and the node that it is about to open.
    pub(super) opening: Option<(u32, u64)>,
    /// By request ID.
    pub(super) waits: FxHashMap<u64, Wait>,
}

#[derive(Debug)]
pub(super) struct Wait {
    barrier: Barrier,
    /// Node IDs, and the refresh that each must finish.
    targets: Vec<(u64, u64)>,
    polls: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Barrier {
    /// The host must have the guest's stores.
    Release,
    /// The guest must see the host's content.
    Acquire,
}

/// The open files that a barrier covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    File(u64),
    /// All with cached pages, because mapping those causes no request.
    CachedFiles,
    /// Those that the guest is known to have mapped, or that have changed on the host.
    MappedFiles,
}

impl Directory {
    /// Extends the guarantees of locks to mapped files. In return, an agent in the guest must open
    /// the [`awaited_files`](Self::awaited_files) promptly, or at least the
    /// [`outdated_files`](Self::outdated_files) periodically.
    #[must_use]
    pub fn with_refresh_agent(mut self) -> Self {
        self.agent.exists = true;
        self
    }

    /// Whether the guest has an agent; a restored directory keeps the saved setting.
    #[must_use]
    pub fn has_refresh_agent(&self) -> bool {
        self.agent.exists
    }

    /// Unlisted names in the root directory for the guest's open files that the host has changed.
    /// Opening such a name drops the file's cached and mapped pages.
    #[must_use]
    pub fn outdated_files(&self) -> Vec<String> {
        self.aliases(self.handles.nodes(), |node| {
            is_awaited(node) || is_outdated(node)
        })
    }

    /// The [`outdated_files`](Self::outdated_files) that a thread of the guest is waiting for. Each
    /// name must be opened once. This makes no system call.
    #[must_use]
    pub fn awaited_files(&self) -> Vec<String> {
        let targets = self.agent.waits.values().flat_map(|wait| &wait.targets);
        self.aliases(targets.map(|target| target.0), is_awaited)
    }

    fn aliases(&self, ids: impl Iterator<Item = u64>, test: fn(&Node) -> bool) -> Vec<String> {
        let alias = |id| {
            let node = self.nodes.peek(id).filter(|node| test(node))?;
            Some(format!(
                "{ALIAS_PREFIX}{id}-{}",
                node.pages.refreshes.started
            ))
        };
        distinct(ids).into_iter().filter_map(alias).collect()
    }

    /// Replies to the lookup of an outdated file's alias. Returns `None` for other names.
    pub(super) fn look_up_alias(
        &mut self,
        pid: u32,
        name: Name<'_>,
        reply: &mut Vec<u8>,
    ) -> Option<Result<()>> {
        let rest = name
            .1
            .strip_prefix(ALIAS_PREFIX.as_bytes())
            .filter(|_| name.0 == ROOT)?;
        let id = str::from_utf8(rest).ok()?.split_once('-')?.0.parse().ok()?;
        self.nodes
            .peek(id)
            .filter(|node| is_awaited(node) || is_outdated(node))?;
        let status = self.status(id).ok()?;
        let node = self.nodes.get(id).ok()?;
        node.lookups = node.lookups.saturating_add(1);
        self.agent.opening = Some((pid, id));
        self.agent.has_timed_out = false;
        put(reply, &[id, 0, 0, 0, 0], &[]);
        Some(self.put_attributes(id, &status, reply))
    }

    /// Whether the request `unique` has had its effect, and only waits for the agent.
    pub(super) fn is_acquiring(&self, unique: u64) -> bool {
        self.agent
            .waits
            .get(&unique)
            .is_some_and(|wait| wait.barrier == Barrier::Acquire)
    }

    /// Postpones the request `unique` until `barrier` holds.
    pub(super) fn await_agent(
        &mut self,
        unique: u64,
        barrier: Barrier,
        scope: Scope,
    ) -> Result<()> {
        let wait = self.agent.waits.remove(&unique);
        if !self.agent.exists || self.agent.has_timed_out || self.has_ended() {
            return Ok(());
        }
        let mut wait = wait.unwrap_or_else(|| {
            let ids = match scope {
                Scope::File(id) => vec![id],
                _ => distinct(self.handles.nodes()),
            };
            let targets = ids
                .into_iter()
                .filter_map(|id| Some((id, self.request_refresh(id, barrier, scope)?)));
            Wait {
                barrier,
                targets: targets.collect(),
                polls: 0,
            }
        });
        wait.targets.retain(|&(id, target)| {
            self.nodes
                .peek(id)
                .is_some_and(|node| node.opens > 0 && node.pages.refreshes.finished < target)
        });
        if wait.targets.is_empty() {
            return Ok(());
        }
        wait.polls += 1;
        self.agent.has_timed_out = wait.polls == POLLS_MAX || self.agent.waits.len() == WAITS_MAX;
        if self.agent.has_timed_out {
            let path = self.nodes.path(wait.targets[0].0);
            self.fail(format!("the guest's agent did not respond, so mappings of {path:?} may have missed changes; check the file, and do not stop the agent"));
        }
        self.agent.waits.insert(unique, wait);
        Err(POSTPONE)
    }

    /// The refresh of the node after which `barrier` holds. It may have finished already.
    fn request_refresh(&mut self, id: u64, barrier: Barrier, scope: Scope) -> Option<u64> {
        let node = self
            .nodes
            .get(id)
            .ok()
            .filter(|_| !self.locks.is_reserved(id))?;
        let may_be_mapped =
            node.pages.has_pages && (node.pages.is_mapped || scope != Scope::MappedFiles);
        let is_needed = match barrier {
            _ if may_be_mapped && node.read_write_opens > 0 => true,
            Barrier::Release => false,
            Barrier::Acquire => {
                may_be_mapped && node.caching == Caching::Never || is_outdated(node)
            }
        };
        let refreshes = &mut node.pages.refreshes;
        let target = refreshes.started.saturating_add(is_needed.into());
        refreshes.wanted = refreshes.wanted.max(target);
        Some(target)
    }

    /// Runs a change that the guest also applies to its pages, which so need no refresh.
    pub(super) fn own_change(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let node = self.writable(id)?.nodes.peek(id);
        let current = node
            .and_then(|node| node.open.first().filter(|_| !is_outdated(node)))
            .cloned();
        change(self)?;
        if let Some(file) = current {
            self.nodes.get(id)?.pages.expected = current_stamp(&file);
        }
        Ok(())
    }
}

fn is_awaited(node: &Node) -> bool {
    node.opens > 0 && node.pages.refreshes.started < node.pages.refreshes.wanted
}

fn is_outdated(node: &Node) -> bool {
    node.pages.has_pages
        && node
            .open
            .first()
            .is_some_and(|file| current_stamp(file) != node.pages.expected)
}

fn distinct(ids: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut ids: Vec<_> = ids.collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}
