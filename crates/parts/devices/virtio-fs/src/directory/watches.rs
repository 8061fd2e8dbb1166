//! Makes the guest see the host's changes in order, even though it caches some files.
//!
//! Each directory is watched with inotify before the guest may cache anything in it. After a
//! change, all of the guest's servers hold back their replies until the outdated cache entries are
//! gone. Entries of static trees expire by themselves, and the agent drops the entries of an
//! overlay by remounting it. A static directory that has changed is never cached again, so that it
//! stalls the guest only once.

use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};

use host_directory::{host, is_remote};
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::{Errno, Result};

use super::guest::NodeKey;
use super::lookup::{Caching, STATIC_SECONDS, Static};
use super::nodes::{Name, ROOT};
use super::page_cache::file_version;
use super::wire::{self, Fields};
use super::{Directory, Guest, POSTPONE};
use crate::Request;

/// How long to wait for a cached entry to expire. The guest's timeout begins only when it has
/// processed the reply.
const EXPIRY_NS: u64 = STATIC_SECONDS * 1_000_000_000 + 250_000_000;
const REMOUNT_TIMEOUT_NS: u64 = 30_000_000_000;
/// All of the user's processes share `fs.inotify.max_user_watches`.
const WATCHES_MAX: usize = 8192;
const NODES_MAX: usize = 1 << 16;
/// The maximum number of names tracked per directory. A directory with more is watched for all
/// names.
const NAMES_MAX: usize = 1024;
const UNWATCHED: &str = "the host's new files may appear late in the overlay, whose directories are \
    too many for inotify or on a network file system: share those that change";

#[derive(Debug, Default)]
pub(super) struct Watches {
    inotify: Option<OwnedFd>,
    by_node: FxHashMap<NodeKey, i32>,
    by_descriptor: FxHashMap<i32, Watch>,
    /// The time at which the guest's last outdated cache entry for a static tree expires.
    expiry: u64,
    /// The number of host changes detected in static trees so far.
    pub(super) static_changes: u64,
    pub(super) has_overlay: bool,
    /// A counter that is incremented whenever the guest's overlay becomes outdated. `remounted`
    /// holds its value at the last remount.
    generation: u64,
    remounted: u64,
    remount_deadline: Option<u64>,
    /// Whether the overlay must be remounted once more, because a remount does not drop entries
    /// that are in use. Replies are not delayed for this extra remount.
    pub(super) repeats_remount: bool,
    /// Whether a directory that may be in the overlay could not be watched.
    is_incomplete: bool,
}

#[derive(Debug, Default)]
struct Watch {
    /// The names in the directory that the guest has looked up.
    names: FxHashSet<Box<[u8]>>,
    /// Those that the host has changed since.
    changed: FxHashSet<Box<[u8]>>,
    /// In a static tree, the time by which everything that the guest has cached expires.
    expiry: Option<u64>,
    /// Whether the guest caches the attributes and the listing of the directory itself.
    is_listed: bool,
    has_changed: bool,
}

impl Watches {
    fn add_inotify_watch(
        &mut self,
        key: NodeKey,
        is_static: bool,
        directory: &File,
    ) -> Result<i32> {
        if (is_static || self.has_overlay) && self.by_descriptor.len() >= WATCHES_MAX {
            return Err(Errno::NOSPC);
        }
        if is_remote(directory)? {
            return Err(Errno::REMOTE);
        }
        let inotify = match &mut self.inotify {
            Some(inotify) => inotify,
            none => none.insert(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?),
        };
        let mut flags =
            WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::ATTRIB;
        // Watch `CLOSE_WRITE` too, because writes through a mapping cause no event until the file
        // is unmapped.
        flags.set(WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE, is_static);
        let path = format!("{}/{}", host::DESCRIPTORS, directory.as_raw_fd());
        let descriptor = inotify::add_watch(inotify, path, flags | WatchFlags::MASK_ADD)?;
        if self.by_node.len() == NODES_MAX {
            self.by_node.clear();
        }
        self.by_node.insert(key, descriptor);
        Ok(descriptor)
    }

    fn read_events(&mut self) {
        let Some(inotify) = self.inotify.take() else {
            return;
        };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(&inotify, &mut buffer);
        while let Ok(event) = events.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.request_remount();
                for descriptor in Vec::from_iter(self.by_descriptor.keys().copied()) {
                    self.mark_outdated(descriptor);
                }
            } else if let Some(watch) = self.by_descriptor.get_mut(&event.wd()) {
                let changes_listing = !event
                    .events()
                    .intersects(ReadFlags::ATTRIB | ReadFlags::MODIFY | ReadFlags::CLOSE_WRITE);
                let is_known = event.file_name().is_none_or(|name| {
                    watch.names.len() == NAMES_MAX || watch.names.remove(name.to_bytes())
                });
                if is_known && changes_listing && self.has_overlay {
                    if watch.changed.len() == NAMES_MAX {
                        watch.changed.clear();
                    }
                    watch
                        .changed
                        .extend(event.file_name().map(|name| name.to_bytes().into()));
                }
                if is_known || watch.is_listed && changes_listing {
                    self.mark_outdated(event.wd());
                }
                // overlayfs caches names, but no listings.
                if is_known {
                    self.request_remount();
                }
            }
        }
        self.inotify = Some(inotify);
    }

    fn mark_outdated(&mut self, descriptor: i32) {
        let watch = self.by_descriptor.entry(descriptor).or_default();
        watch.has_changed = true;
        if let Some(expiry) = watch.expiry {
            self.expiry = self.expiry.max(expiry);
            self.static_changes += 1;
        }
        // Clear the name set if it is full, because a full set matches every name. Otherwise a
        // constantly changing directory would stall the guest forever.
        if watch.names.len() == NAMES_MAX {
            watch.names.clear();
        }
    }

    pub(super) fn request_remount(&mut self) {
        self.generation += u64::from(self.has_overlay);
    }

    pub(super) fn changed_names(&mut self, key: NodeKey) -> Option<&mut FxHashSet<Box<[u8]>>> {
        Some(&mut self.by_descriptor.get_mut(self.by_node.get(&key)?)?.changed)
    }

    fn is_current(&self, now: u64) -> bool {
        now >= self.expiry && self.remounted == self.generation
    }

    pub(super) fn poll_remount_request(&mut self, now: u64) -> Option<u64> {
        self.has_overlay = true;
        self.read_events();
        // Until then the overlay would fill again from outdated entries of its lower layer.
        if now < self.expiry {
            return None;
        }
        let is_outdated = self.remounted != self.generation;
        let is_repeated = std::mem::replace(&mut self.repeats_remount, is_outdated);
        (is_outdated || is_repeated || self.is_incomplete).then_some(self.generation)
    }

    pub(super) fn finish_remount(&mut self, generation: u64) {
        (self.remounted, self.remount_deadline) = (generation, None);
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        (self.has_overlay && self.is_incomplete).then_some(UNWATCHED)
    }
}

impl Guest {
    /// Returns whether the guest's caches are consistent with the host at the time `now`, which
    /// uses the same clock as [`Request::now`]. While they are not, the caller should delay any
    /// other input that could reveal the host's changes to the guest.
    #[must_use]
    pub fn is_current(&self, now: u64) -> bool {
        let watches = &mut self.state().watches;
        watches.read_events();
        watches.is_current(now)
    }
}

impl Directory {
    /// Like `dispatch`, but holds back the reply while the guest's caches are outdated, so that the
    /// guest sees the host's changes in order.
    pub(super) fn dispatch_in_order(
        &mut self,
        request: Request<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        if matches!(request.opcode, wire::FORGET | wire::BATCH_FORGET) {
            return self.dispatch(request, reply);
        }
        self.await_current_caches()?;
        if let Some(held) = self.held_replies.remove(&request.unique) {
            return held.map(|held| *reply = held);
        }
        let result = self.dispatch(request, reply);
        // Check the guest's caches after handling the request, so that the check covers every host
        // change that the reply may reflect.
        if !self.may_reveal_change(request, result, reply) || self.guest.is_current(self.now) {
            if result.is_ok() {
                self.note_ordered_attributes(request, reply);
            }
            self.check_overlay(request, reply);
            return result;
        }
        // Keep the guest from caching this reply, because it may predate the host's change.
        if request.opcode == wire::LOOKUP {
            self.nodes.forget(Fields(reply).u64().unwrap_or(0), 1);
        } else {
            if request.opcode == wire::GETATTR && result.is_ok() {
                reply[..8].fill(0);
            }
            self.held_replies
                .insert(request.unique, result.map(|()| reply.clone()));
        }
        Err(POSTPONE)
    }

    /// Whether a reply can tell the guest of a host change that earlier replies have not shown.
    fn may_reveal_change(&self, request: Request<'_>, result: Result<()>, reply: &[u8]) -> bool {
        match (request.opcode, result) {
            (wire::FLUSH | wire::RELEASE | wire::RELEASEDIR, _)
            | (wire::WRITE, Ok(()))
            | (_, Err(POSTPONE)) => false,
            // Attributes that may be cached need the check, because it ends their caching.
            (wire::GETATTR, Ok(())) if self.static_part == Static::Nothing => {
                let node = self.nodes.peek(request.node);
                node.is_none_or(|node| node.ordered_attributes.as_ref() != reply.last_chunk())
            }
            _ => true,
        }
    }

    fn note_ordered_attributes(&mut self, request: Request<'_>, reply: &[u8]) {
        let id = match request.opcode {
            wire::LOOKUP => Fields(reply).u64().unwrap_or(0),
            wire::GETATTR | wire::SETATTR => request.node,
            _ => return,
        };
        if let Ok(node) = self.nodes.get(id) {
            node.ordered_attributes = reply.last_chunk().copied();
        }
    }

    fn await_current_caches(&mut self) -> Result<()> {
        let mut state = self.guest.state();
        let watches = &mut state.watches;
        if std::mem::replace(&mut self.static_changes, watches.static_changes)
            != watches.static_changes
        {
            self.nodes.close_static_directories();
        }
        if watches.is_current(self.now) {
            return Ok(());
        }
        let deadline = self.now.saturating_add(REMOUNT_TIMEOUT_NS);
        if watches.remounted != watches.generation
            && self.now > *watches.remount_deadline.get_or_insert(deadline)
        {
            watches.has_overlay = false;
            watches.finish_remount(watches.generation);
            drop(state);
            self.fail("the guest's agent did not respond, so the overlay has missed the host's changes; do not stop the agent".into());
        }
        Err(POSTPONE)
    }

    /// Starts watching `name` for changes on the host. The name `.` stands for the directory
    /// itself. Call this before reading the name's state from the host. Returns whether the guest
    /// may cache that state.
    pub(super) fn watch(&mut self, name: Name<'_>) -> bool {
        let is_static = self.is_static(name);
        if !matches!(self.static_part, Static::Trees(_)) {
            return is_static;
        }
        let (key, watches) = ((self.id, name.0), &mut self.guest.state().watches);
        let descriptor = match watches.by_node.get(&key) {
            Some(&known) => Ok(known),
            None => self
                .nodes
                .directory(name.0)
                .and_then(|file| watches.add_inotify_watch(key, is_static, &file)),
        };
        let Ok(descriptor) = descriptor else {
            // Record that a watch is missing, unless the directory is unreadable or has been
            // removed. Unreadable directories are expected, because ancestors of the overlay, such
            // as /home, need not be readable.
            watches.is_incomplete |= !matches!(descriptor, Err(Errno::ACCESS | Errno::STALE));
            return false;
        };
        let watch = watches.by_descriptor.entry(descriptor).or_default();
        watch.is_listed |= name.1 == b".";
        if watch.names.len() < NAMES_MAX && !watch.names.contains(name.1) {
            watch.names.insert(name.1.into());
        }
        let may_cache = is_static && !watch.has_changed;
        if may_cache {
            watch.expiry = Some(self.now.saturating_add(EXPIRY_NS));
        }
        may_cache
    }

    /// Like [`watch`](Self::watch), for the attributes of a node.
    pub(super) fn watch_node(&mut self, id: u64) -> bool {
        let Some(node) = self
            .nodes
            .peek(id)
            .filter(|node| node.caching == Caching::Static)
        else {
            return false;
        };
        let (names, is_listed) = (node.names.clone(), node.kind.is_dir() && id != ROOT);
        names.iter().all(|name| self.watch((name.0, &name.1)))
            && (!is_listed || self.watch((id, b".")))
    }

    /// After a restore, watches the nodes that the guest has cached, and marks the guest's caches
    /// as outdated if the host has changed any of these nodes in the meantime.
    pub(super) fn watch_restored_nodes(&mut self) {
        let cached = self
            .nodes
            .iter()
            .filter(|(id, node)| *id != ROOT && node.caching == Caching::Static);
        let cached: Vec<_> = cached.map(|(id, node)| (id, node.reported)).collect();
        for (id, reported) in cached {
            self.watch_node(id);
            if self.status(id).ok().as_ref().map(file_version) != reported {
                self.guest.state().watches.expiry = self.now.saturating_add(EXPIRY_NS);
            }
        }
        self.guest.state().watches.request_remount();
    }
}
