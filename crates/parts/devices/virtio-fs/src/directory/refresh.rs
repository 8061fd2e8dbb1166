//! Keeps the guest's mappings up to date, with the help of an agent in the guest.
//!
//! The guest accesses a mapped page without sending a request. However, when a file is opened
//! without `FOPEN_KEEP_CACHE`, Linux writes back its dirty pages and drops all its cached pages.
//! The agent triggers such a refresh by opening the file through a hidden alias. Requests that
//! depend on the refresh are postponed until the agent has closed the file.

use std::fs::File;
use std::sync::{Arc, Weak};

use rustix::io::Result;

use super::eviction::Location;
use super::guest::NodeKey;
use super::lookup::Caching;
use super::nodes::{Name, Node};
use super::page_cache::{Stamp, current_stamp};
use super::wire::append_u64s_then_u32s;
use super::{Directory, Guest, POSTPONE};

/// The prefix of an alias, which is a hidden name in the root directory through which the agent
/// opens an outdated file. The prefix is followed by the node ID and the number of refreshes
/// started.
const ALIAS_PREFIX: &str = ".virtio-fs-outdated-";
/// The number of retries of a postponed request (about 30 s) after which the agent is considered
/// dead.
const POLLS_MAX: u32 = 6000;
const WAITS_MAX: usize = 2048;
const NO_AGENT: &str = "this guest has no agent, so its locks do not cover its mapped files: \
    map them only while holding the lock";

/// The state of a file that could be mapped. It is shared, because a lock in any of the guest's
/// directories may have to refresh the file.
#[derive(Debug, Default)]
pub(super) struct OpenFile {
    file: Weak<File>,
    /// Where the file is, if it has no descriptor.
    evicted: Option<Location>,
    /// The root in which the alias is, because each of the guest's file systems has its own cache.
    tree: u64,
    expected: Option<Stamp>,
    has_pages: bool,
    is_mapped: bool,
    is_writable: bool,
    is_program: bool,
    is_reserved: bool,
    /// Whether the file is a database or journal, which `SQLite` changes only with `write`.
    pub(super) is_sqlite: bool,
    /// The numbers of refreshes that were requested, started and finished.
    wanted: u64,
    started: u64,
    finished: u64,
}

impl OpenFile {
    pub(super) fn start_refresh(&mut self) {
        self.started += 1;
    }

    pub(super) fn finish_refresh(&mut self) {
        self.finished = self.started;
    }

    fn is_awaited(&self) -> bool {
        self.started < self.wanted
    }

    fn is_outdated(&self) -> bool {
        let file = self
            .file
            .upgrade()
            .or_else(|| self.evicted.as_ref()?.open());
        file.is_some_and(|file| has_changed(&file, self.expected, self.has_pages))
    }

    /// Requests a refresh of the file if `barrier` needs one. Returns the value that `finished`
    /// must reach to satisfy the barrier, or `None` if it is already satisfied.
    fn request_refresh(&mut self, barrier: Barrier, scope: Scope) -> Option<u64> {
        let is_exempt = scope == Scope::Transaction && self.is_sqlite && !self.is_mapped;
        let may_be_mapped = self.has_pages && !is_exempt;
        let is_needed = match barrier {
            _ if may_be_mapped && self.is_writable => true,
            Barrier::Release => false,
            // If the file has no cached pages, the guest's own write needs no refresh, because the
            // guest already knows the resulting size.
            Barrier::Acquire if matches!(scope, Scope::File(_)) && !self.has_pages => false,
            Barrier::Acquire => may_be_mapped && !self.is_program || self.is_outdated(),
        };
        let target = self.started + u64::from(is_needed);
        self.wanted = self.wanted.max(target);
        (self.finished < target).then_some(target)
    }
}

impl Guest {
    /// Asks the agent to write all stores to shared mappings to the host.
    pub fn request_write_back(&self) {
        for file in self.state().files.values_mut() {
            file.request_refresh(Barrier::Release, Scope::CachedFiles);
        }
    }

    /// Whether the agent has yet to finish a [write-back](Self::request_write_back).
    #[must_use]
    pub fn is_writing_back(&self) -> bool {
        self.state()
            .files
            .values()
            .any(|file| file.is_writable && file.finished < file.wanted)
    }
}

#[derive(Debug)]
pub(super) struct Wait {
    barrier: Barrier,
    /// The files that the request waits for, each with the number of refreshes that must have
    /// finished.
    targets: Vec<(NodeKey, u64)>,
    polls: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Barrier {
    /// The guest's writes to mapped pages must reach the host.
    Release,
    /// The guest's cached pages must reflect the host's current content.
    Acquire,
}

/// The open files that a barrier covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    File(u64),
    /// All files with cached pages, because the guest can map cached pages without sending a
    /// request.
    CachedFiles,
    /// The scope of a `SQLite` transaction. It is like `CachedFiles`, but includes a `SQLite`
    /// database or journal only if that file is known to be mapped or outdated.
    Transaction,
}

impl Directory {
    /// Extends the coherence guarantees of locks to mapped files. This requires an agent in the
    /// guest that opens the [`awaited_files`](Self::awaited_files) promptly, or at least opens the
    /// [`outdated_files`](Self::outdated_files) periodically. A polling agent is detected without
    /// this call.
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

    /// Returns hidden aliases in the root directory for the guest's open files that the host has
    /// changed. Opening an alias drops the file's cached and mapped pages.
    #[must_use]
    pub fn outdated_files(&self) -> Vec<String> {
        self.aliases_of_matching_files(|file| file.is_awaited() || file.is_outdated())
    }

    /// Returns those [`outdated_files`](Self::outdated_files) whose refresh a guest thread is
    /// waiting for. The agent must open each returned name once. This method makes no system call.
    #[must_use]
    pub fn awaited_files(&self) -> Vec<String> {
        self.aliases_of_matching_files(OpenFile::is_awaited)
    }

    pub(super) fn awaited_files_in(&self, tree: u64) -> Vec<String> {
        self.aliases_of_matching_files(|file| file.is_awaited() && file.tree == tree)
    }

    fn aliases_of_matching_files(&self, test: impl Fn(&OpenFile) -> bool) -> Vec<String> {
        let state = self.guest.state();
        let files = state
            .files
            .iter()
            .filter(|(key, file)| key.0 == self.id && test(file));
        files
            .map(|(key, file)| format!("{ALIAS_PREFIX}{}-{}", key.1, file.started))
            .collect()
    }

    pub(super) fn request_refresh_of_outdated_files(&self) {
        for (key, file) in &mut self.guest.state().files {
            if key.0 == self.id && file.evicted.is_some() {
                // The guest may have renamed the file or one of its ancestors.
                file.evicted = Some(self.location(key.1));
            }
            if key.0 == self.id && file.is_outdated() {
                file.wanted = file.started + 1;
            }
        }
    }

    /// Publishes the node's state to all of the guest's servers.
    pub(super) fn publish(&self, id: u64) {
        let node = self.nodes.peek(id);
        let Some(node) = node.filter(|node| node.kind.is_file() && node.caching != Caching::Static)
        else {
            return;
        };
        let files = &mut self.guest.state().files;
        // Do not track a file that is open only for writing, because `mmap` needs read access.
        if node.opens == node.write_only_opens {
            files.remove(&(self.id, id));
            return;
        }
        let file = files.entry((self.id, id)).or_insert_with(|| OpenFile {
            is_sqlite: node
                .names
                .iter()
                .any(|name| name.1.ends_with(b"-journal") || name.1.ends_with(b"-wal")),
            tree: self.nodes.tree(id),
            ..OpenFile::default()
        });
        file.file = node.open.first().map_or_else(Weak::new, Arc::downgrade);
        file.evicted = node.open.is_empty().then(|| self.location(id));
        file.expected = node.pages.expected;
        file.has_pages = node.pages.has_pages;
        file.is_mapped = node.pages.is_mapped;
        file.is_writable = node.read_write_opens > 0;
        file.is_program = node.caching == Caching::Program;
        file.is_reserved = self.locks.is_reserved(id);
    }

    pub(super) fn update_open_file(&self, id: u64, update: fn(&mut OpenFile)) {
        if let Some(file) = self.guest.state().files.get_mut(&(self.id, id)) {
            update(file);
        }
    }

    /// Replies to the lookup of an outdated file's alias. Returns `None` for other names.
    pub(super) fn look_up_alias(
        &mut self,
        pid: u32,
        name: Name<'_>,
        reply: &mut Vec<u8>,
    ) -> Option<Result<()>> {
        let rest = name.1.strip_prefix(ALIAS_PREFIX.as_bytes())?;
        let id = str::from_utf8(rest).ok()?.split_once('-')?.0.parse().ok()?;
        self.guest
            .state()
            .files
            .get(&(self.id, id))
            .filter(|file| file.tree == name.0 && (file.is_awaited() || file.is_outdated()))?;
        let status = self.status(id).ok()?;
        let node = self.nodes.get(id).ok()?;
        node.lookups = node.lookups.saturating_add(1);
        self.agent.opening = Some((pid, id));
        self.agent.has_timed_out = false;
        append_u64s_then_u32s(reply, &[id, 0, 0, 0, 0], &[]);
        Some(self.put_attributes(id, &status, reply))
    }

    /// Returns whether the request `unique` has already been carried out, and is only waiting for
    /// the agent to complete an acquire barrier.
    pub(super) fn is_acquiring(&self, unique: u64) -> bool {
        self.agent
            .waits
            .get(&unique)
            .is_some_and(|wait| wait.barrier == Barrier::Acquire)
    }

    /// Postpones the request `unique` until the agent has refreshed the files in `scope` as
    /// `barrier` requires.
    pub(super) fn await_agent(
        &mut self,
        unique: u64,
        barrier: Barrier,
        scope: Scope,
    ) -> Result<()> {
        let wait = self.agent.waits.remove(&unique);
        let mut state = self.guest.state();
        let is_mapped_data =
            |file: &OpenFile| file.is_mapped && !file.is_program && !file.is_reserved;
        if !self.agent.exists && state.files.values().any(is_mapped_data) {
            self.warnings.insert(NO_AGENT);
        }
        if !self.agent.exists || self.agent.has_timed_out || self.has_ended() {
            return Ok(());
        }
        let mut wait = wait.unwrap_or_else(|| {
            let targets = state
                .files
                .iter_mut()
                .filter_map(|(&key, file)| match scope {
                    _ if file.is_reserved => None,
                    Scope::File(id) if key != (self.id, id) => None,
                    _ => Some((key, file.request_refresh(barrier, scope)?)),
                });
            Wait {
                barrier,
                targets: targets.collect(),
                polls: 0,
            }
        });
        // Keep only the files whose refresh has not finished. Limit each target to `wanted`,
        // because the counters restart from zero when a file is closed and reopened.
        wait.targets.retain(|(key, target)| {
            state
                .files
                .get(key)
                .is_some_and(|file| file.finished < file.wanted.min(*target))
        });
        drop(state);
        if wait.targets.is_empty() {
            return Ok(());
        }
        wait.polls += 1;
        self.agent.has_timed_out = wait.polls == POLLS_MAX || self.agent.waits.len() == WAITS_MAX;
        if self.agent.has_timed_out {
            self.fail("the guest's agent did not respond, so mapped files may have missed changes; check them, and do not stop the agent".into());
        }
        self.agent.waits.insert(unique, wait);
        Err(POSTPONE)
    }

    /// Runs `change`, a modification requested by the guest, and updates the file's expected
    /// `Stamp`. The guest applies the same modification to its cached pages, so they need no
    /// refresh.
    pub(super) fn apply_guest_change(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        self.prepare_to_modify(id)?.reopen_reader(id);
        let node = self.nodes.peek(id);
        // Update the expected stamp only if the file is open for reading. Otherwise the file cannot
        // be mapped, and the next open revalidates it anyway.
        let current = node
            .filter(|node| node.opens > node.write_only_opens)
            .and_then(|node| node.open.first().filter(|_| !is_outdated(node)))
            .cloned();
        change(self)?;
        if let Some(file) = current {
            let expected = &mut self.nodes.get(id)?.pages.expected;
            *expected = expected.and_then(|_| current_stamp(&file));
        }
        Ok(())
    }
}

fn is_outdated(node: &Node) -> bool {
    let file = node.open.first();
    file.is_some_and(|file| has_changed(file, node.pages.expected, node.pages.has_pages))
}

/// Returns whether the host has changed the file. This matters even without cached pages, because
/// the guest's cached size limits `splice` and page faults.
fn has_changed(file: &File, expected: Option<Stamp>, has_pages: bool) -> bool {
    match (current_stamp(file), expected) {
        (current, _) if has_pages => current != expected,
        (Some(((size, _), _)), Some(((known, _), _))) => size > known,
        _ => false,
    }
}
