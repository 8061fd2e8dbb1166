//! The interface for applications.

use std::collections::BTreeSet;
use std::io;
use std::ops::Index;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use chandy_lamport::SnapshotId;
use rustix::io::Errno;

use super::engine::Engine;
use super::events::Events;
use super::frame::Hello;
use super::links::{self, JoinError};
use super::options::{Faults, Loss, OnLoss, Options};
use super::peer_memory;
use super::service::{Command, Service};
use super::signals::Served;
use super::statistics::{Counters, Moment, Statistics};
use super::store;
use super::view::{PAGE_SIZE, View};
use crate::{NodeId, PageId, ProtocolError};

/// Why a node had to stop.
#[derive(Debug, thiserror::Error)]
pub enum RegionError {
    /// An error of the kernel.
    #[error("cannot keep the memory")]
    Memory(#[source] io::Error),
    /// The other nodes consider this one lost, and have continued without it.
    #[error("the other nodes continued without this one")]
    Excluded(#[source] ProtocolError),
    /// A snapshot needs all nodes, and a directory.
    #[error("no snapshot: a node is lost, or there is no folder for it")]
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
    pub(super) view: View,
    pub(super) parts: u8,
    pub(super) counters: Counters,
    pub(super) events: Events,
    lost: Mutex<BTreeSet<u32>>,
    lost_nodes: AtomicUsize,
    on_loss: Option<OnLoss>,
}

impl Shared {
    /// Records the lost pages, then lets accesses to them fail.
    pub(super) fn record_loss(&self, nodes: &[NodeId], pages: &[PageId]) -> io::Result<()> {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        let new = pages.iter().filter(|page| lost.insert(page.0));
        let loss = Loss {
            nodes: nodes.iter().map(|node| node.0).collect(),
            words: new.map(|page| self.first_word(page.0)).collect(),
        };
        drop(lost);
        self.lost_nodes.fetch_add(nodes.len(), SeqCst);
        if let Some(OnLoss(tell)) = &self.on_loss
            && (!loss.nodes.is_empty() || !loss.words.is_empty())
        {
            tell(&loss);
        }
        self.break_pages(pages)
    }

    /// Threads that wait for these pages, or access them, get SIGBUS.
    pub(super) fn break_pages(&self, pages: &[PageId]) -> io::Result<()> {
        for &page in pages {
            match self.view.poison(page) {
                Ok(()) | Err(Errno::EXIST) => self.view.wake(page)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// No page is valid any more: threads that wait, or access a missing page, get SIGBUS.
    pub(super) fn break_all(&self) {
        let pages = size_of_val(self.view.words()) / PAGE_SIZE;
        for page in (0..u32::try_from(pages).unwrap_or(u32::MAX)).map(PageId) {
            // If this fails as well, there is no way to report it.
            let _ = self.view.unmap(page);
            let _ = self.view.poison(page);
            let _ = self.view.wake(page);
        }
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
    folder: PathBuf,
    node: u8,
    last: AtomicU64,
}

/// Memory that this process shares with others: `region[i]` is the same word for the threads of all
/// of them.
///
/// For the other nodes, dropping a region is a crash; [`leave`](Self::leave) is not.
#[derive(Debug)]
pub struct Region {
    shared: Arc<Shared>,
    commands: Sender<Command>,
    snapshots: Option<Snapshots>,
    service: Option<JoinHandle<Result<Vec<Moment>, RegionError>>>,
    _served: Option<Served>,
}

impl Region {
    /// Shares memory with the other nodes, once all of them have joined. Initially it contains
    /// zeros.
    ///
    /// # Errors
    ///
    /// Options that are invalid or differ from those of other nodes, a kernel without userfaultfd,
    /// or nodes that do not connect.
    pub fn join(options: Options) -> Result<Self, JoinError> {
        Self::join_with(options, Faults::default())
    }

    /// Like [`join`](Self::join), but selects the thread that handles faults. Each node may choose
    /// differently.
    ///
    /// # Errors
    ///
    /// Those of [`join`](Self::join).
    pub fn join_with(options: Options, faults: Faults) -> Result<Self, JoinError> {
        let hello = options.hello()?;
        hello.sequential.check(NodeId(options.node))?;
        let pages = usize::try_from(options.pages + options.release_pages).unwrap_or(usize::MAX);
        let is_own = faults != Faults::Service;
        let view = View::new(pages, options.parts.into(), is_own).map_err(JoinError::Memory)?;
        let events = Events::new(view.faults(), is_own).map_err(JoinError::Memory)?;
        let shared = Arc::new(Shared {
            view,
            parts: options.parts,
            counters: Counters::default(),
            events,
            lost: Mutex::default(),
            lost_nodes: AtomicUsize::new(0),
            on_loss: options.on_loss,
        });
        let snapshots = options.snapshots.map(|folder| Snapshots {
            folder,
            node: options.node,
            last: AtomicU64::new(hello.snapshot),
        });
        if let Some(Snapshots { folder, .. }) = &snapshots {
            begin_with(folder, &hello, &shared.view).map_err(JoinError::Snapshot)?;
        }
        // The longest message reports a node's state of every page.
        let mut limit = 4 * PAGE_SIZE + 64 * pages * usize::from(options.parts);
        if options.copies > 1 {
            // With replication, one message may carry the contents of all pages.
            limit += pages * PAGE_SIZE;
        }
        let memory = shared.view.file();
        let mut links = links::connect(&options.peers, &hello, limit, options.patience, memory)?;
        peer_memory::keep(&mut links, faults)?;
        if let Some(Snapshots { folder, node, .. }) = &snapshots {
            let nodes = hello.sequential.nodes;
            let prepared = store::resume_from(folder, hello.snapshot, *node, nodes);
            prepared.map_err(JoinError::Snapshot)?;
        }
        let (commands, queue) = mpsc::channel();
        let service = Service::new(Arc::clone(&shared), &hello, links, queue, options.records)?;
        let engine = Arc::new(Engine::new(Arc::clone(&shared), service));
        let served = is_own.then(|| Served::new(Arc::clone(&engine)));
        let served = served.transpose().map_err(JoinError::Memory)?;
        let service = thread::Builder::new()
            .name("page-dsm".into())
            .spawn(move || engine.run())
            .map_err(JoinError::Memory)?;
        Ok(Self {
            shared,
            commands,
            snapshots,
            service: Some(service),
            _served: served,
        })
    }

    /// All words, in order. They are at the same address in all processes, if that was free there;
    /// compare it before relying on that.
    ///
    /// # Panics
    ///
    /// If pages are split: then the parts of a page are not adjacent. `region[i]` always works.
    #[must_use]
    pub fn words(&self) -> &[AtomicU64] {
        assert_eq!(
            self.shared.parts, 1,
            "the words of split pages are not in order"
        );
        self.shared.view.words()
    }

    /// The number of words.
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
    /// If this node had to stop.
    pub fn release(&self) -> Result<(), RegionError> {
        self.command(Command::Release)
    }

    /// Makes earlier releases by other processes visible to this one. Call it after locking, or
    /// after a barrier.
    ///
    /// # Errors
    ///
    /// If this node had to stop.
    pub fn acquire(&self) -> Result<(), RegionError> {
        self.command(Command::Acquire)
    }

    /// Writes this node's part of a snapshot to the directory, and returns its size in bytes. Only
    /// changed pages are written.
    ///
    /// Every node must call this after the same barrier, and not write to the memory in between.
    /// Others may continue, and leave, as soon as their own call returns.
    ///
    /// # Errors
    ///
    /// If a node is lost, or the file cannot be written.
    pub fn snapshot(&self) -> Result<u64, RegionError> {
        let Snapshots { folder, node, last } =
            self.snapshots.as_ref().ok_or(RegionError::NoSnapshot)?;
        let number = last.fetch_add(1, SeqCst) + 1;
        let (done, wait) = mpsc::channel();
        let sent = self
            .commands
            .send(Command::Snapshot(SnapshotId(number), done));
        sent.map_err(|_| RegionError::Ended)?;
        self.notify()?;
        let pages = wait.recv().map_err(|_| RegionError::NoSnapshot)?;
        store::save(folder, number, *node, &pages).map_err(RegionError::Write)
    }

    /// The cost of sharing for this node so far.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.shared.counters.read()
    }

    /// The number of lost nodes. Those that left are not counted.
    #[must_use]
    pub fn lost_nodes(&self) -> usize {
        self.shared.lost_nodes.load(SeqCst)
    }

    /// The indices of the first words of lost pages.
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

    /// Hands this node's pages to the others, and ends. The history is empty unless it was
    /// requested.
    ///
    /// Pages with release consistency are not handed over: other nodes must no longer need them.
    ///
    /// # Errors
    ///
    /// If this node had to stop before.
    pub fn leave(mut self) -> Result<Vec<Moment>, RegionError> {
        let asked = self.command(Command::Leave);
        let service = self.service.take().ok_or(RegionError::Ended)?;
        let history = service.join().map_err(|_| RegionError::Ended)??;
        asked.map(|()| history)
    }

    fn command(&self, command: fn(Sender<()>) -> Command) -> Result<(), RegionError> {
        let (done, wait) = mpsc::channel();
        let sent = self.commands.send(command(done));
        sent.map_err(|_| RegionError::Ended)?;
        self.notify()?;
        wait.recv().map_err(|_| RegionError::Ended)
    }

    fn notify(&self) -> Result<(), RegionError> {
        self.shared.events.notify().map_err(RegionError::Memory)
    }
}

/// Every node begins with the same copy of every page.
fn begin_with(folder: &Path, hello: &Hello, view: &View) -> io::Result<()> {
    let words = PAGE_SIZE / size_of::<AtomicU64>() / usize::from(hello.parts);
    for saved in store::load(folder, hello.snapshot, hello.sequential.nodes)? {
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
    Ok(())
}

impl Index<usize> for Region {
    type Output = AtomicU64;

    fn index(&self, word: usize) -> &AtomicU64 {
        const IN_PAGE: usize = PAGE_SIZE / size_of::<AtomicU64>();
        let length = self.len();
        assert!(word < length, "word {word} of {length}");
        let part = (word % IN_PAGE * usize::from(self.shared.parts)) / IN_PAGE;
        &self.shared.view.words()[part * length + word]
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if let Some(service) = self.service.take() {
            let _ = self.commands.send(Command::Crash);
            let _ = self.notify();
            let _ = service.join();
        }
    }
}
