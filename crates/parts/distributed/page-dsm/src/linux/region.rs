//! The interface for applications.

use std::collections::BTreeSet;
use std::io;
use std::ops::Index;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};

use chandy_lamport::SnapshotId;
use durable_files::FileLock;
use rustix::io::Errno;

use super::engine::Engine;
use super::events::Events;
use super::frame::Hello;
use super::links::{self, JoinError};
use super::options::{Faults, Loss, OnLoss, Options};
use super::peer_memory;
use super::service::{Command, Service};
use super::signals::SigbusRegistration;
use super::statistics::{AccessEvent, Counters, Statistics};
use super::store::{self, Checksum, Joining, RunId};
use super::view::{Mapping, PAGE_SIZE};
use crate::{NodeId, PageId, ProtocolError};

/// An error from an operation on a [`Region`].
#[derive(Debug, thiserror::Error)]
pub enum RegionError {
    /// A system call failed, or this node is cut off from most others.
    #[error("cannot maintain the shared memory")]
    Memory(#[source] io::Error),
    /// The other nodes have declared this node failed and continued without it.
    #[error("the other nodes continued without this one")]
    Excluded(#[source] ProtocolError),
    /// A node has failed, or [`Options::snapshots`] is not set.
    #[error("no snapshot: a node is lost, or no snapshot directory is set")]
    NoSnapshot,
    /// The snapshot cannot be written.
    #[error("cannot write a snapshot")]
    Write(#[source] io::Error),
    /// The service thread has ended.
    #[error("the service thread has ended")]
    Ended,
}

/// State that the threads of the application and the service thread share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) view: Mapping,
    pub(super) parts: u8,
    pub(super) counters: Counters,
    pub(super) events: Events,
    lost: Mutex<BTreeSet<u32>>,
    lost_nodes: AtomicUsize,
    on_loss: Option<OnLoss>,
}

impl Shared {
    /// Records the lost nodes and pages, calls the `on_loss` callback, and then poisons the pages.
    pub(super) fn record_loss(&self, nodes: &[NodeId], pages: &[PageId]) -> io::Result<()> {
        self.announce_loss(nodes, pages);
        self.poison_pages(pages)
    }

    /// Like [`record_loss`](Self::record_loss), for a service that fails and thereby poisons all
    /// pages.
    pub(super) fn record_loss_of_all(&self, nodes: &[NodeId]) {
        self.announce_loss(nodes, &Vec::from_iter(self.all_pages()));
    }

    fn announce_loss(&self, nodes: &[NodeId], pages: &[PageId]) {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        let new = pages.iter().filter(|page| lost.insert(page.0));
        let loss = Loss {
            nodes: nodes.iter().map(|node| node.0).collect(),
            words: new.map(|page| self.first_word(page.0)).collect(),
        };
        drop(lost);
        self.lost_nodes.fetch_add(nodes.len(), SeqCst);
        if let Some(OnLoss(callback)) = &self.on_loss
            && (!loss.nodes.is_empty() || !loss.words.is_empty())
        {
            callback(&loss);
        }
    }

    /// Poisons the pages, so that blocked and future accesses to them raise SIGBUS.
    pub(super) fn poison_pages(&self, pages: &[PageId]) -> io::Result<()> {
        for &page in pages {
            match self.view.poison(page) {
                Ok(()) | Err(Errno::EXIST) => self.view.wake(page)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Unmaps and poisons every page, so that blocked and future accesses raise SIGBUS.
    pub(super) fn poison_all(&self) {
        for page in self.all_pages() {
            // If this fails as well, there is no way to report it.
            let _ = self.view.unmap(page);
            let _ = self.view.poison(page);
            let _ = self.view.wake(page);
        }
    }

    fn all_pages(&self) -> impl Iterator<Item = PageId> {
        let pages = size_of_val(self.view.words()) / PAGE_SIZE;
        (0..u32::try_from(pages).unwrap_or(u32::MAX)).map(PageId)
    }

    fn first_word(&self, page: u32) -> usize {
        let words = PAGE_SIZE / size_of::<AtomicU64>() / usize::from(self.parts);
        usize::try_from(page)
            .unwrap_or(usize::MAX)
            .saturating_mul(words)
    }
}

/// The directory for snapshots, and the number of the last one.
#[derive(Debug)]
struct Snapshots {
    directory: PathBuf,
    node: u8,
    run: RunId,
    last: AtomicU64,
    /// The checksum of this node's last file.
    checksum: AtomicU64,
    /// The first snapshot whose file this node has failed to write.
    failed: OnceLock<u64>,
    _lock: Option<FileLock>,
}

/// A distributed shared memory region. `region[i]` is the same [`AtomicU64`] in every process.
///
/// Call [`leave`](Self::leave) when done: the other nodes treat a dropped region as a crash.
///
/// # Examples
///
/// Two nodes, here threads for brevity, increment a shared counter:
///
/// ```no_run
/// use std::sync::atomic::Ordering::SeqCst;
/// use page_dsm::linux::{Options, Peers, Region};
///
/// let sockets = tempfile::tempdir()?;
/// std::thread::scope(|scope| {
///     for node in 0..2 {
///         let options = Options::new(node, 2, Peers::Folder(sockets.path().into()), 1);
///         scope.spawn(|| {
///             let region = Region::join(options).unwrap();
///             region[0].fetch_add(1, SeqCst);
///             while region[0].load(SeqCst) < 2 {
///                 std::thread::yield_now();
///             }
///             region.leave().unwrap();
///         });
///     }
/// });
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct Region {
    shared: Arc<Shared>,
    commands: Sender<Command>,
    snapshots: Option<Snapshots>,
    service: Option<JoinHandle<Result<Vec<AccessEvent>, RegionError>>>,
    _registration: Option<SigbusRegistration>,
}

impl Region {
    /// Connects to the other nodes and maps the region, blocking until all have joined. The region
    /// contains zeros, or the last snapshot if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the options are invalid or differ between nodes, if the nodes do not share their
    /// snapshot directory or another cluster uses it, if userfaultfd is unavailable, or if some
    /// node does not connect. A difference is reported only after [`Options::patience`], because
    /// the right node may still connect.
    pub fn join(options: Options) -> Result<Self, JoinError> {
        Self::join_with(options, Faults::default())
    }

    /// Like [`join`](Self::join), but selects the thread that handles faults. Each node may choose
    /// differently.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`join`](Self::join).
    pub fn join_with(options: Options, faults: Faults) -> Result<Self, JoinError> {
        let mut hello = options.hello()?;
        hello.sequential.check(NodeId(options.node))?;
        let mut lock = None;
        if let Some(directory) = &options.snapshots {
            let locked = store::lock(directory, options.node, options.patience);
            lock = locked.map_err(JoinError::Snapshot)?;
            let latest = store::latest_complete(directory, options.nodes);
            hello.snapshot = latest.map_err(JoinError::Snapshot)?;
        }
        let pages = usize::try_from(options.pages + options.release_pages).unwrap_or(usize::MAX);
        let uses_sigbus = faults != Faults::Service;
        let view =
            Mapping::new(pages, options.parts.into(), uses_sigbus).map_err(JoinError::Memory)?;
        let events = Events::new(view.userfault_fd(), uses_sigbus).map_err(JoinError::Memory)?;
        let shared = Arc::new(Shared {
            view,
            parts: options.parts,
            counters: Counters::default(),
            events,
            lost: Mutex::default(),
            lost_nodes: AtomicUsize::new(0),
            on_loss: options.on_loss,
        });
        let checksum = match &options.snapshots {
            Some(directory) => {
                load_snapshot(directory, &hello, &shared.view).map_err(JoinError::Snapshot)?
            }
            None => 0,
        };
        // Limit the frame size. The longest message is a recovery report with an entry for every
        // page.
        let mut limit = 4 * PAGE_SIZE + 64 * pages * usize::from(options.parts);
        if options.copies > 1 {
            // With replication, one message may carry the contents of all pages.
            limit += pages * PAGE_SIZE;
        }
        let memory = shared.view.file();
        let directory = options.snapshots.as_deref();
        let joining = directory.map(|it| Joining::new(it, options.node, options.nodes));
        let joining = joining.transpose().map_err(JoinError::Snapshot)?;
        let mut links = links::connect(
            &options.peers,
            &options.security,
            &hello,
            limit,
            options.patience,
            memory,
        )?;
        let run = match joining {
            Some(joining) => joining
                .finish(hello.snapshot, hello.node, options.nodes, options.patience)
                .map_err(JoinError::Snapshot)?,
            None => 0,
        };
        let snapshots = options.snapshots.map(|directory| Snapshots {
            directory,
            node: options.node,
            run,
            last: AtomicU64::new(hello.snapshot),
            checksum: AtomicU64::new(checksum),
            failed: OnceLock::new(),
            _lock: lock,
        });
        peer_memory::require_or_close_descriptors(&mut links, faults)?;
        let (commands, queue) = mpsc::channel();
        let service = Service::new(Arc::clone(&shared), &hello, links, queue, options.records)?;
        let engine = Arc::new(Engine::new(Arc::clone(&shared), service));
        let registration = uses_sigbus.then(|| SigbusRegistration::new(Arc::clone(&engine)));
        let registration = registration.transpose().map_err(JoinError::Memory)?;
        let service = thread::Builder::new()
            .name("page-dsm".into())
            .spawn(move || engine.run())
            .map_err(JoinError::Memory)?;
        Ok(Self {
            shared,
            commands,
            snapshots,
            service: Some(service),
            _registration: registration,
        })
    }

    /// Returns the region as a slice. Every process maps it at the same address if that address is
    /// free, so compare addresses before sharing pointers.
    ///
    /// # Panics
    ///
    /// Panics if pages are split into subpages, because the subpages are not contiguous in memory.
    /// Indexing with `region[i]` works in either case.
    #[must_use]
    pub fn words(&self) -> &[AtomicU64] {
        assert_eq!(
            self.shared.parts, 1,
            "the words of split pages are not in order"
        );
        self.shared.view.words()
    }

    /// Returns the number of words.
    #[must_use]
    pub fn len(&self) -> usize {
        self.shared.view.contents().len()
    }

    /// Always `false`: a region has at least one page.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Makes this process's writes to pages with release consistency visible to processes that
    /// acquire later. Call it before unlocking, or before arriving at a barrier.
    ///
    /// # Errors
    ///
    /// Fails if the service thread has stopped after an error.
    pub fn release(&self) -> Result<(), RegionError> {
        self.run_command(Command::Release)
    }

    /// Makes earlier releases by other processes visible to this one. Call it after locking, or
    /// after a barrier.
    ///
    /// # Errors
    ///
    /// Fails if the service thread has stopped after an error.
    pub fn acquire(&self) -> Result<(), RegionError> {
        self.run_command(Command::Acquire)
    }

    /// Writes this node's part of a snapshot to the directory, and returns its size in bytes. Only
    /// changed pages are written.
    ///
    /// Every node must call this after the same barrier, and must not write to the region between
    /// the barrier and the call. A node may continue, or leave, as soon as its own call returns.
    ///
    /// # Errors
    ///
    /// Fails if a node is lost, if this file could not be written, or if one of this node's earlier
    /// files is missing.
    pub fn snapshot(&self) -> Result<u64, RegionError> {
        let Snapshots {
            directory,
            node,
            run,
            last,
            checksum,
            failed,
            ..
        } = self.snapshots.as_ref().ok_or(RegionError::NoSnapshot)?;
        let number = last.fetch_add(1, SeqCst) + 1;
        let (done, wait) = mpsc::channel();
        let sent = self
            .commands
            .send(Command::Snapshot(SnapshotId(number), done));
        sent.map_err(|_| RegionError::Ended)?;
        self.wake_service_thread()?;
        let pages = wait.recv().map_err(|_| RegionError::NoSnapshot)?;
        // Checked only now, because the other nodes wait for this node's markers.
        if let Some(failed) = failed.get() {
            return Err(RegionError::Write(io::Error::other(format!(
                "it builds on snapshot {failed}, which was not written: restart all nodes"
            ))));
        }
        let previous = checksum.load(SeqCst);
        let saved = store::save(directory, number, *node, previous, *run, &pages);
        let (size, new_checksum) = saved
            .inspect_err(|_| _ = failed.set(number))
            .map_err(RegionError::Write)?;
        checksum.store(new_checksum, SeqCst);
        Ok(size)
    }

    /// Returns this node's counts of faults, messages and transferred pages.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.shared.counters.read()
    }

    /// Returns the number of failed nodes. Nodes that left gracefully are not counted.
    #[must_use]
    pub fn lost_nodes(&self) -> usize {
        self.shared.lost_nodes.load(SeqCst)
    }

    /// Returns the index of the first word of each lost page.
    #[must_use]
    pub fn lost(&self) -> Vec<usize> {
        let lost = self
            .shared
            .lost
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        lost.iter()
            .map(|&page| self.shared.first_word(page))
            .collect()
    }

    /// Transfers this node's pages to the others, and disconnects. Returns the access history if
    /// [`Options::records`] is set.
    ///
    /// Release-consistent pages are not transferred. A node must not leave while others still need
    /// the pages for which it is the home node.
    ///
    /// Replicas are not transferred either, so each departure reduces the number of failures that
    /// [`Options::copies`] tolerates by one.
    ///
    /// # Errors
    ///
    /// Fails if the service thread has stopped after an error.
    pub fn leave(mut self) -> Result<Vec<AccessEvent>, RegionError> {
        let result = self.run_command(Command::Leave);
        let service = self.service.take().ok_or(RegionError::Ended)?;
        let history = service.join().map_err(|_| RegionError::Ended)??;
        result.map(|()| history)
    }

    fn run_command(&self, command: fn(Sender<()>) -> Command) -> Result<(), RegionError> {
        let (done, wait) = mpsc::channel();
        let sent = self.commands.send(command(done));
        sent.map_err(|_| RegionError::Ended)?;
        self.wake_service_thread()?;
        wait.recv().map_err(|_| RegionError::Ended)
    }

    fn wake_service_thread(&self) -> Result<(), RegionError> {
        self.shared.events.notify().map_err(RegionError::Memory)
    }
}

/// Loads the snapshot into this node's memory, so that all nodes start with identical pages.
/// Returns the checksum of this node's file.
fn load_snapshot(directory: &Path, hello: &Hello, view: &Mapping) -> io::Result<Checksum> {
    let words = PAGE_SIZE / size_of::<AtomicU64>() / usize::from(hello.parts);
    let (pages, checksums) = store::load(directory, hello.snapshot, hello.sequential.nodes)?;
    for saved in pages {
        let start = usize::try_from(saved.page.0)
            .unwrap_or(usize::MAX)
            .saturating_mul(words);
        let page = view.contents().get(start..).unwrap_or_default();
        let (values, _) = saved.contents.as_chunks();
        if values.len() != words || page.len() < words {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "a snapshot of another memory",
            ));
        }
        for (word, value) in page.iter().zip(values) {
            word.store(u64::from_le_bytes(*value), SeqCst);
        }
    }
    Ok(checksums[usize::from(hello.node)])
}

impl Index<usize> for Region {
    type Output = AtomicU64;

    fn index(&self, word: usize) -> &AtomicU64 {
        const WORDS_PER_PAGE: usize = PAGE_SIZE / size_of::<AtomicU64>();
        let length = self.len();
        assert!(word < length, "word {word} of {length}");
        // Each subpage is accessed through its own mapping of the file, which has its own
        // protection.
        let part = (word % WORDS_PER_PAGE * usize::from(self.shared.parts)) / WORDS_PER_PAGE;
        &self.shared.view.words()[part * length + word]
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if let Some(service) = self.service.take() {
            let _ = self.commands.send(Command::Crash);
            let _ = self.wake_service_thread();
            let _ = service.join();
        }
    }
}
