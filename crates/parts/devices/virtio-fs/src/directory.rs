//! FUSE servers for a host directory.

mod agent;
mod attributes;
mod directory_locks;
mod eviction;
mod files;
mod guest;
mod leases;
mod listings;
mod locks;
mod lookup;
mod names;
mod nodes;
mod open;
mod overlay;
mod page_cache;
mod private;
mod read_only;
mod refresh;
mod state;
mod submounts;
mod watches;
mod wire;
mod xattr;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use host_directory::{Export, View, host};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use rustix::fs::{AtFlags, FileType, fsync, readlinkat};
use rustix::io::{Errno, Result};

use crate::device::{RETRY, Request, Server};
use agent::Agent;
use leases::Leases;
use listings::Listings;
use locks::Locks;
use lookup::{Caching, Static};
use nodes::Nodes;
use open::Handles;
use submounts::Submounts;
use wire::{Fields, append_u64s_then_u32s};

pub use guest::Guest;
pub use locks::{LockWaiter, LockWaiters};
pub use private::WriteBackError;
pub use read_only::ReadOnlyFolder;
pub use state::DirectoryState;

const POSTPONE: Errno = Errno::from_raw_os_error(RETRY as i32);
const THREADS_MAX: usize = 1 << 16;

/// A FUSE server for a host directory that both the guest and the host may modify. The guest can
/// access everything inside the directory, and nothing outside it.
#[derive(Debug)]
pub struct Directory {
    static_part: Static,
    private: Option<Box<Mutex<private::Private>>>,
    /// The directories on which the guest mounts others, relative to the root.
    covered: Vec<PathBuf>,
    nodes: Nodes,
    handles: Handles,
    listings: Listings,
    submounts: Submounts,
    locks: Locks,
    leases: Leases,
    /// Whether the driver keeps mappings coherent with I/O that bypasses its cache.
    has_streams: bool,
    guest: Guest,
    /// Identifies this server in the guest's state.
    id: u64,
    /// The time of the latest request.
    now: u64,
    /// The results that wait until the guest's caches are current, by request ID.
    held_replies: FxHashMap<u64, Result<Vec<u8>>>,
    /// The value of `Watches::static_changes` when the descriptors of static directories were last
    /// closed.
    static_changes: u64,
    /// Whether the guest was restored, and its cached files are not watched yet.
    lacks_watches: bool,
    agent: Agent,
    /// The latest activity of each guest thread, by thread ID.
    activities: FxHashMap<u32, Activity>,
    /// The static node whose open most recently failed with `ESTALE`.
    stale_open: Option<u64>,
    /// The file systems that were found in the directory, beginning with its own.
    devices: Vec<u64>,
    /// One file on each nested file system that the guest has changed, by device number.
    changed_mounts: FxHashMap<u64, Arc<File>>,
    is_mounted: bool,
    has_ended: Arc<AtomicBool>,
    warnings: BTreeSet<&'static str>,
    failure: Option<io::Error>,
}

/// The operation that a guest thread is in, as inferred from its latest request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    /// The thread has checked its permissions on this directory. If its next request concerns an
    /// entry of the directory and is not a LOOKUP, the thread has used a cached name.
    Searching(u64),
    /// The thread was just granted a lease. The guest starts the lease's timeout before the
    /// thread's next request.
    Leasing { parent: u64, node: u64 },
    /// The thread is in `read` on this handle. Any other READ comes from a page fault.
    Reading(u64),
    /// The thread may be in the middle of an append that Linux has split into several writes. The
    /// next write would carry the recorded guest offset, and must be written at `host_offset`.
    Appending {
        handle: u64,
        offset: u64,
        host_offset: u64,
    },
}

impl Directory {
    /// Shares `path`.
    ///
    /// # Errors
    ///
    /// The host's error if `path` is not a directory that this process can reach. `Unsupported` if
    /// `/proc`, through which files are opened, is not mounted.
    pub fn open(path: impl AsRef<Path>, read_only: bool) -> io::Result<Self> {
        let export = Export::open(path.as_ref(), read_only)?;
        let status = host::status(export.root())?;
        Ok(Self {
            static_part: Static::Nothing,
            private: None,
            covered: Vec::new(),
            nodes: Nodes::new(export, &status),
            handles: Handles::default(),
            listings: Listings::default(),
            submounts: Submounts::default(),
            locks: Locks::default(),
            leases: Leases::default(),
            has_streams: false,
            guest: Guest::default(),
            id: guest::new_server_id(),
            now: 0,
            held_replies: FxHashMap::default(),
            static_changes: 0,
            lacks_watches: false,
            agent: Agent::default(),
            activities: FxHashMap::default(),
            stale_open: None,
            devices: vec![host::device(&status)],
            changed_mounts: FxHashMap::default(),
            is_mounted: false,
            has_ended: Arc::default(),
            warnings: BTreeSet::new(),
            failure: None,
        })
    }

    /// Maps the `host` user and group, which should be this process's, to `guest`, and gives the
    /// guest root's rights on that user's files. Both arguments are `(UID, GID)`.
    #[must_use]
    pub fn with_mapped_owners(mut self, host: (u32, u32), guest: (u32, u32)) -> Self {
        self.nodes.export.map_owners(host, guest);
        self
    }

    /// Keeps the guest from changing the host's directory `path`: see [`Export::protect`].
    ///
    /// # Errors
    ///
    /// Returns the errors of `Export::protect`.
    pub fn with_protected(mut self, path: &Path) -> io::Result<Self> {
        self.nodes.export.protect(path)?;
        Ok(self)
    }

    /// Restricts the guest to `view`, and makes the directory read-only.
    #[must_use]
    pub fn with_view(mut self, view: View) -> Self {
        self.nodes.export.set_view(view);
        self
    }

    /// Takes a flag that the caller sets when the guest's work has ended. The guest's shutdown then
    /// waits neither for the agent nor, in its final `sync`, for the host's disk.
    #[must_use]
    pub fn with_end_flag(mut self, has_ended: Arc<AtomicBool>) -> Self {
        self.has_ended = has_ended;
        self
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Messages for the user about conditions on the host that the guest cannot report. Each is
    /// returned for as long as it applies.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let contended = self.contended_files().map(|id| {
            let path = self.nodes.path(id);
            format!("the guest waits for {path:?}, which only one side can map at a time: close the database on the host or in the other run")
        });
        let texts = self
            .warnings
            .iter()
            .copied()
            .chain(self.guest.state().watches.warning());
        contended
            .chain(texts.map(String::from))
            .chain(self.submounts.warning())
            .chain(self.private_warnings())
            .chain(self.nodes.export.warning())
            .collect()
    }

    /// Whether a guest has mounted the directory. Until then the server has no state.
    #[must_use]
    pub fn is_mounted(&self) -> bool {
        self.is_mounted
    }

    /// Returns and clears an error that programs in the guest might not notice: a failed write-back
    /// of mapped pages, a torn append, or a lock that did not protect its data.
    pub fn take_write_back_error(&mut self) -> Option<io::Error> {
        self.failure.take()
    }

    fn fail(&mut self, message: String) {
        self.failure
            .get_or_insert_with(|| io::Error::other(message));
    }

    fn dispatch(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (node, mut fields) = (request.node, Fields(request.arguments));
        let previous = self.activities.remove(&request.pid);
        match previous {
            Some(Activity::Searching(parent)) => self.check_cached_name(request, parent)?,
            Some(Activity::Leasing { parent, node }) => self.leases.confirm(parent, node),
            // A page fault on the buffer of a write reads a file between the parts of that write.
            Some(appending @ Activity::Appending { .. }) if request.opcode == wire::READ => {
                self.note_activity(request.pid, appending);
            }
            _ => {}
        }
        match request.opcode {
            wire::INIT => self.init(fields, reply)?,
            wire::DESTROY => self.end_session(),
            wire::LOOKUP => self.look_up(request, reply)?,
            wire::FORGET => self.nodes.forget(node, fields.u64()?),
            wire::BATCH_FORGET => {
                for _ in 0..fields.u64()? & 0xffff_ffff {
                    self.nodes.forget(fields.u64()?, fields.u64()?);
                }
            }
            wire::GETATTR => self.get_attributes(request, reply)?,
            wire::STATFS => self.statfs(node, reply)?,
            wire::READLINK => {
                let target = readlinkat(self.nodes.descriptor(node)?, "", [])?;
                reply.extend(target.as_bytes());
            }
            wire::OPEN | wire::FLUSH if self.static_part == Static::Everything => {
                return Err(Errno::NOSYS);
            }
            wire::OPEN => self.open_file(request, reply)?,
            wire::FLUSH => self.flush(request)?,
            wire::RELEASE => self.release(request.unique, fields.u64()?)?,
            wire::READ => self.read(request, previous, reply)?,
            wire::GETLK | wire::SETLK | wire::SETLKW => self.lock(request, reply)?,
            wire::OPENDIR => self.open_directory(node, reply)?,
            wire::READDIR | wire::READDIRPLUS => self.read_directory(request, reply)?,
            wire::RELEASEDIR => self.release_directory(request)?,
            wire::FSYNC | wire::FSYNCDIR | wire::SYNCFS if self.nodes.export.is_read_only() => {}
            wire::SYNCFS => self.sync_file_systems()?,
            wire::FSYNC => self.sync(fields)?,
            wire::FSYNCDIR => fsync(self.nodes.open_for_reading(node, FileType::Directory)?)?,
            wire::GETXATTR | wire::LISTXATTR => self.read_xattr(request, reply)?,
            wire::LSEEK if self.is_below_overlay() => self.seek(request, reply)?,
            wire::IOCTL => self.ioctl(request, reply)?,
            wire::SETATTR => {
                self.apply_guest_change(node, |this| this.set_attributes(node, fields, reply))?;
            }
            wire::CREATE | wire::TMPFILE => self.prepare_to_modify(node)?.create(request, reply)?,
            wire::WRITE => {
                self.apply_guest_change(node, |this| this.write(request, previous, reply))?;
            }
            wire::FALLOCATE => self.apply_guest_change(node, |this| this.allocate(fields))?,
            wire::COPY_FILE_RANGE => self.prepare_to_modify(node)?.copy(fields, reply)?,
            wire::MKDIR | wire::MKNOD | wire::SYMLINK => {
                self.prepare_to_modify(node)?.make_node(request, reply)?;
            }
            wire::LINK => self.prepare_to_modify(node)?.link(node, fields, reply)?,
            wire::UNLINK => self
                .prepare_to_modify(node)?
                .remove(node, fields, AtFlags::empty())?,
            wire::RMDIR => {
                self.prepare_to_modify(node)?
                    .remove(node, fields, AtFlags::REMOVEDIR)?;
            }
            wire::RENAME | wire::RENAME2 => self.prepare_to_modify(node)?.rename(request)?,
            wire::SETXATTR => self.prepare_to_modify(node)?.set_xattr(node, fields)?,
            wire::REMOVEXATTR => self.prepare_to_modify(node)?.remove_xattr(node, fields)?,
            // Reject other requests, such as POLL and LSEEK, with ENOSYS, after which Linux stops
            // sending them.
            _ => return Err(Errno::NOSYS),
        }
        Ok(())
    }

    fn note_activity(&mut self, pid: u32, activity: Activity) {
        if self.activities.len() == THREADS_MAX {
            self.activities.clear();
        }
        self.activities.insert(pid, activity);
    }

    /// Fails with `ESTALE` if the request may have reached its node by an outdated name in
    /// `parent`. Linux then resolves the path again.
    fn check_cached_name(&mut self, request: Request<'_>, parent: u64) -> Result<()> {
        let is_by_path = match request.opcode {
            wire::GETATTR => attributes::read_handle(request).is_none(),
            opcode => opcode == wire::SETATTR,
        };
        match self.nodes.peek(request.node) {
            Some(node) if is_by_path && node.caching == Caching::Program => {
                self.nodes.check_names_in(request.node, parent)
            }
            _ => Ok(()),
        }
    }

    /// Prepares to modify the node `id`. Fails with `EROFS` if the share is read-only. If the node
    /// is on a nested file system, records that file system so that SYNCFS covers it.
    fn prepare_to_modify(&mut self, id: u64) -> Result<&mut Self> {
        if self.nodes.export.is_read_only() {
            return Err(Errno::ROFS);
        }
        let node = self
            .nodes
            .peek(id)
            .filter(|node| node.kind.is_dir() || node.kind.is_file());
        if let Some(device) = node.map(nodes::Node::device)
            && device != self.devices[0]
            && !self.changed_mounts.contains_key(&device)
        {
            let file = host::reference(&*self.nodes.descriptor(id)?)?;
            self.changed_mounts.insert(device, Arc::new(file));
        }
        Ok(self)
    }

    fn init(&mut self, mut fields: Fields<'_>, reply: &mut Vec<u8>) -> Result<()> {
        const TIME_GRANULARITY_NS: u32 = 1;
        self.end_session();
        let (major, minor) = (fields.u32()?, fields.u32()?);
        if (major, minor) < (wire::MAJOR, wire::MINOR) {
            return Err(Errno::PROTO);
        }
        let mut flags =
            wire::ASYNC_READ | wire::PARALLEL_DIROPS | wire::CACHE_SYMLINKS | wire::MAX_PAGES;
        if self.static_part != Static::Everything {
            // Do not enable FUSE_WRITEBACK_CACHE, which would make Linux ignore the host's file
            // sizes and times.
            flags |= wire::ATOMIC_O_TRUNC
                | wire::BIG_WRITES
                | wire::FLOCK_LOCKS
                | wire::POSIX_LOCKS
                | wire::AUTO_INVAL_DATA
                | wire::HANDLE_KILLPRIV_V2;
        }
        if self.static_part == Static::Nothing {
            flags |= wire::POSIX_ACL | wire::DONT_MASK;
        }
        if self.private.is_some() {
            flags |= wire::POSIX_ACL | wire::EXPORT_SUPPORT | wire::HANDLE_KILLPRIV_V2;
        }
        let (readahead, offered) = (fields.u32()?, fields.u32()?);
        self.submounts.has_driver_support = offered & wire::SUBMOUNTS != 0;
        let offered_high = fields.u32().ok().filter(|_| offered & wire::INIT_EXT != 0);
        let high = offered_high.unwrap_or(0) & wire::DIRECT_IO_ALLOW_MMAP;
        self.has_streams =
            high != 0 && minor >= wire::STREAMS_MINOR && self.static_part == Static::Nothing;
        if self.has_streams {
            flags |= wire::INIT_EXT;
        }
        let agreed = [wire::MAJOR, wire::MINOR, readahead, flags & offered];
        let pages_max = wire::TRANSFER_MAX / 4096;
        let limits = [0, wire::TRANSFER_MAX, TIME_GRANULARITY_NS, pages_max];
        append_u64s_then_u32s(reply, &[], &agreed.map(u64::from));
        append_u64s_then_u32s(reply, &[], &limits.map(u64::from));
        append_u64s_then_u32s(
            reply,
            &[],
            &[if self.has_streams { high.into() } else { 0 }],
        );
        append_u64s_then_u32s(reply, &[], &[0; 7]);
        self.is_mounted = true;
        Ok(())
    }

    fn end_session(&mut self) {
        self.nodes.clear();
        self.handles = Handles::default();
        self.listings = Listings::default();
        self.locks.clear();
        self.leases = Leases::default();
        self.held_replies.clear();
        self.guest.state().files.retain(|key, _| key.0 != self.id);
        self.agent.waits.clear();
        self.activities.clear();
        self.is_mounted = false;
    }
}

impl Server for Directory {
    fn handle(
        &mut self,
        request: Request<'_>,
        reply: &mut Vec<u8>,
    ) -> core::result::Result<(), u16> {
        self.leases.advance(request.now.saturating_sub(self.now));
        self.now = request.now;
        if std::mem::take(&mut self.lacks_watches) {
            self.watch_restored_nodes();
        }
        let mut result = match self.parse_message(request) {
            Some(message) => self
                .answer_agent(request.node, message)
                .map(|answer| reply.extend(answer)),
            None if self.private.is_some() => self.dispatch_private(request, reply),
            None => self.dispatch_in_order(request, reply),
        };
        self.publish(request.node);
        if matches!(result, Err(Errno::STALE | Errno::ACCESS))
            && self
                .nodes
                .peek(request.node)
                .is_some_and(nodes::Node::has_evicted_handle)
        {
            self.warnings.insert(eviction::TOO_FEW_DESCRIPTORS);
        }
        // Report `EMFILE` as `ENFILE`, because the guest's process has not reached its own
        // descriptor limit.
        if result == Err(Errno::MFILE) {
            result = Err(Errno::NFILE);
            self.warnings.insert(eviction::TOO_FEW_DESCRIPTORS);
        }
        result.map_err(|error| u16::try_from(error.raw_os_error()).unwrap_or(u16::MAX))
    }
}
