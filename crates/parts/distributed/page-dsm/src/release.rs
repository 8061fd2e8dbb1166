//! Home-based release consistency. Every node writes to its own copy of a page, and sends only the
//! changes to the page's home node, which holds the master copy.
//!
//! Before its first write to a page, a node saves an unmodified copy, called the twin. On release,
//! the node sends the words that differ from the twin. On acquire, it asks each home node which
//! pages others have changed, and invalidates its copies of those pages. Programs without data
//! races cannot distinguish this from sequential consistency.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::protocol::snapshot::SavedPage;
use crate::{Access, Config, ConfigError, Memory, NodeId, NodeSet, PageId, ProtocolError};

/// A word of a page that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Change {
    /// The word's index in the page.
    pub place: u32,
    /// The word's new value.
    pub value: u64,
}

/// Memory in which single words can be compared and replaced.
pub trait Merge: Memory {
    /// Returns the words of `newer` that differ from `older`.
    fn changes(older: &Self::Page, newer: &Self::Page) -> Vec<Change>;

    /// Applies `changes` to a page. Threads may access the page's other words concurrently. Returns
    /// `false` if a change lies outside the page.
    fn merge(&mut self, page: PageId, changes: &[Change]) -> bool;

    /// Reads a page directly from its home node's memory, as with RDMA. Returns `None`, the
    /// default, if the page must be requested by message.
    fn reach(&mut self, _home: NodeId, _page: PageId) -> Option<Self::Page> {
        None
    }
}

/// Messages between nodes about pages with release consistency.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReleaseMessage<P> {
    /// Asks the home node for a copy of a page.
    Read(PageId),
    /// The home node's reply to `Read`, with the page's contents.
    Copy(PageId, P),
    /// Carries the sender's changes to a page to its home node.
    Changes(PageId, Vec<Change>),
    /// The home node's acknowledgement that it has applied `Changes`.
    Merged(PageId),
    /// Asks a home node which pages other nodes have changed since the given logical time.
    Since(u64),
    /// The home node's reply to `Since`, with its current logical time and the changed pages.
    Changed(u64, Vec<PageId>),
}

/// One node of the release consistency protocol. The caller drives it in the same way as a
/// [`Node`](crate::Node).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseNode<P> {
    config: Config,
    me: NodeId,
    lost: NodeSet,
    pages: Vec<PageState<P>>,
    /// Pages written since the last release.
    dirty: BTreeSet<PageId>,
    /// Number of `Changes` messages that have not been acknowledged yet.
    unmerged: usize,
    /// A logical clock that advances with each change to a page whose home is this node.
    clock: u64,
    /// The clock when the last snapshot was taken.
    snapshot_clock: u64,
    /// The logical clock of each home node, as of the last acquire.
    home_clocks: Vec<u64>,
    /// Number of outstanding acquire replies from each home node.
    pending_acquires: Vec<u32>,
    lost_pages: BTreeSet<PageId>,
    outbox: VecDeque<(NodeId, ReleaseMessage<P>)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PageState<P> {
    home: NodeId,
    access: Access,
    twin: Option<P>,
    requested: Option<Access>,
    /// Number of unacknowledged `Changes` messages for this page. A new copy must not be fetched
    /// until this is 0, or the copy could lack our own writes.
    unmerged: usize,
    changed: WriteHistory,
}

/// The logical times of a page's most recent changes, as tracked by its home node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct WriteHistory {
    at: u64,
    by: Option<NodeId>,
    /// The time of the last change by a node other than `by`.
    before: u64,
}

impl WriteHistory {
    fn record_write(&mut self, at: u64, by: NodeId) {
        if self.by != Some(by) {
            self.before = self.at;
            self.by = Some(by);
        }
        self.at = at;
    }

    /// Returns whether `node` must drop its copy, because another node changed the page after
    /// `since`.
    fn is_stale_for(&self, node: NodeId, since: u64) -> bool {
        let last = if self.by == Some(node) {
            self.before
        } else {
            self.at
        };
        last > since
    }
}

impl<P> ReleaseNode<P> {
    /// Creates a node. Initially, every node has a readable copy of every page. The manager that
    /// `config` assigns to a page is that page's permanent home node.
    ///
    /// # Errors
    ///
    /// Fails if the number of nodes is not 1 to 64, or `me` is not one of them.
    pub fn new(config: Config, me: NodeId) -> Result<Self, ConfigError> {
        config.check(me)?;
        let slot = |page| PageState {
            home: config.home(PageId(page), NodeSet::EMPTY),
            access: Access::Read,
            twin: None,
            requested: None,
            unmerged: 0,
            changed: WriteHistory::default(),
        };
        Ok(Self {
            me,
            lost: NodeSet::EMPTY,
            pages: (0..config.pages).map(slot).collect(),
            dirty: BTreeSet::new(),
            unmerged: 0,
            clock: 0,
            snapshot_clock: 0,
            home_clocks: vec![0; usize::from(config.nodes)],
            pending_acquires: vec![0; usize::from(config.nodes)],
            lost_pages: BTreeSet::new(),
            outbox: VecDeque::new(),
            config,
        })
    }

    /// Handles a page fault. [`Memory::allow`] is called once the access is possible.
    ///
    /// # Errors
    ///
    /// Fails if the page does not exist.
    pub fn fault(
        &mut self,
        page: PageId,
        access: Access,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let me = self.me;
        let slot = self.page_state_mut(page)?;
        if slot.access == Access::None {
            let is_first = slot.requested.is_none();
            slot.requested = slot.requested.max(Some(access));
            if self.lost_pages.contains(&page) {
                memory.lose(page);
            } else if is_first && self.page_state_mut(page)?.unmerged == 0 {
                return self.fetch(page, memory);
            }
            return Ok(());
        }
        if access == Access::Write && slot.access == Access::Read {
            slot.access = Access::Write;
            // The home node writes to the master copy, and needs no twin.
            if slot.home != me {
                slot.twin = Some(memory.load(page));
            }
            self.dirty.insert(page);
        }
        memory.allow(page, self.page_state_mut(page)?.access);
        Ok(())
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    ///
    /// Fails if the message violates the protocol. It is then not applied.
    pub fn receive(
        &mut self,
        from: NodeId,
        message: ReleaseMessage<P>,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        if from.0 >= self.config.nodes {
            return Err(ProtocolError::NoSuchNode(from));
        }
        match message {
            ReleaseMessage::Read(page) => {
                self.check_home(from, page)?;
                let copy = ReleaseMessage::Copy(page, memory.load(page));
                self.outbox.push_back((from, copy));
            }
            ReleaseMessage::Copy(page, contents) => {
                self.install_copy(from, page, contents, memory)?;
            }
            ReleaseMessage::Changes(page, changes) => {
                self.check_home(from, page)?;
                if !memory.merge(page, &changes) {
                    return Err(ProtocolError::Unasked { from, page });
                }
                self.record_write(page, from);
                self.outbox.push_back((from, ReleaseMessage::Merged(page)));
            }
            ReleaseMessage::Merged(page) => self.handle_merged(from, page, memory)?,
            ReleaseMessage::Since(clock) => {
                let is_stale_for = |&(_, slot): &(u32, &PageState<P>)| {
                    slot.home == self.me && slot.changed.is_stale_for(from, clock)
                };
                let changed = (0..).zip(&self.pages).filter(is_stale_for);
                let changed = changed.map(|(page, _)| PageId(page)).collect();
                let answer = ReleaseMessage::Changed(self.clock, changed);
                self.outbox.push_back((from, answer));
            }
            ReleaseMessage::Changed(clock, pages) => {
                self.invalidate_pages(from, clock, &pages, memory)?;
            }
        }
        Ok(())
    }

    /// Sends this node's changes to the home nodes. Once [`is_released`](Self::is_released) returns
    /// `true`, any node that acquires will see the changes.
    pub fn release(&mut self, memory: &mut impl Merge<Page = P>) {
        for page in std::mem::take(&mut self.dirty) {
            self.flush_diff(page, memory);
        }
    }

    /// Returns this node's home pages that have changed since the previous snapshot. Call this
    /// after all nodes have released and before any node writes again.
    pub fn state(&mut self, memory: &mut impl Merge<Page = P>) -> Vec<SavedPage<P>> {
        self.release(memory);
        let (me, snapshot_clock) = (
            self.me,
            std::mem::replace(&mut self.snapshot_clock, self.clock),
        );
        let pages = (0..).map(PageId).zip(&self.pages);
        let is_new = |slot: &PageState<P>| slot.home == me && slot.changed.at > snapshot_clock;
        let new = pages.filter(|(_, slot)| is_new(slot));
        let save = |(page, slot): (PageId, &PageState<P>)| SavedPage {
            page,
            version: slot.changed.at,
            contents: memory.load(page),
        };
        new.map(save).collect()
    }

    /// Returns whether every change has reached its home.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.unmerged == 0
    }

    /// Asks every home node which pages have changed. The acquire is complete once
    /// [`is_acquired`](Self::is_acquired) returns `true`.
    pub fn acquire(&mut self) {
        let all_nodes = NodeSet::first(self.config.nodes);
        for node in all_nodes.minus(self.lost).without(self.me).iter() {
            let index = usize::from(node.0);
            // Always send a new request: a reply in transit may predate the release being acquired.
            self.pending_acquires[index] += 1;
            let since = ReleaseMessage::Since(self.home_clocks[index]);
            self.outbox.push_back((node, since));
        }
    }

    /// Returns whether every home node has replied to the pending acquires.
    #[must_use]
    pub fn is_acquired(&self) -> bool {
        self.pending_acquires.iter().all(|&replies| replies == 0)
    }

    /// Reports that a peer has failed or left. All pages that have the peer as their home node are
    /// lost.
    pub fn peer_down(&mut self, node: NodeId, memory: &mut impl Merge<Page = P>) {
        self.lost = self.lost.with(node);
        if let Some(replies) = self.pending_acquires.get_mut(usize::from(node.0)) {
            *replies = 0;
        }
        for (page, slot) in (0..).map(PageId).zip(&mut self.pages) {
            if slot.home != node {
                continue;
            }
            self.unmerged -= slot.unmerged;
            slot.unmerged = 0;
            slot.twin = None;
            slot.access = Access::None;
            self.dirty.remove(&page);
            self.lost_pages.insert(page);
            memory.allow(page, Access::None);
            memory.lose(page);
        }
    }

    /// Returns the pages whose home node has failed or left.
    #[must_use]
    pub fn lost_pages(&self) -> &BTreeSet<PageId> {
        &self.lost_pages
    }

    /// Drains the outgoing messages, each paired with its destination.
    pub fn messages(&mut self) -> impl Iterator<Item = (NodeId, ReleaseMessage<P>)> + use<'_, P> {
        self.outbox.drain(..)
    }

    #[cfg(feature = "linux")]
    pub(crate) fn has_pending_request(&self, page: PageId) -> bool {
        let index = usize::try_from(page.0).ok();
        let slot = index.and_then(|index| self.pages.get(index));
        slot.is_some_and(|slot| slot.requested.is_some())
    }

    #[cfg(feature = "linux")]
    pub(crate) fn next_message(&mut self) -> Option<(NodeId, ReleaseMessage<P>)> {
        self.outbox.pop_front()
    }

    fn flush_diff(&mut self, page: PageId, memory: &mut impl Merge<Page = P>) {
        let Ok(slot) = self.page_state_mut(page) else {
            return;
        };
        // Write-protect the page before comparing it with its twin. In the opposite order, a write
        // between the two steps would be lost.
        slot.access = Access::Read;
        memory.allow(page, Access::Read);
        let Some(twin) = slot.twin.take() else {
            return self.record_write(page, self.me);
        };
        let changes = diff_against_twin(memory, &twin, page);
        if !changes.is_empty() {
            slot.unmerged += 1;
            let home = slot.home;
            self.unmerged += 1;
            self.outbox
                .push_back((home, ReleaseMessage::Changes(page, changes)));
        }
    }

    fn record_write(&mut self, page: PageId, by: NodeId) {
        self.clock += 1;
        let clock = self.clock;
        if let Ok(slot) = self.page_state_mut(page) {
            slot.changed.record_write(clock, by);
        }
    }

    /// Fetches a missing page from its home node, with a one-sided read if possible and otherwise
    /// with a request.
    fn fetch(
        &mut self,
        page: PageId,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let home = self.page_state_mut(page)?.home;
        if let Some(contents) = memory.reach(home, page) {
            return self.install_copy(home, page, contents, memory);
        }
        self.outbox.push_back((home, ReleaseMessage::Read(page)));
        Ok(())
    }

    fn install_copy(
        &mut self,
        from: NodeId,
        page: PageId,
        contents: P,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let slot = self.page_state_mut(page)?;
        let unsolicited = ProtocolError::Unasked { from, page };
        if slot.home != from || slot.access != Access::None {
            return Err(unsolicited);
        }
        let access = slot.requested.take().ok_or(unsolicited)?;
        memory.store(page, contents);
        slot.access = Access::Read;
        self.fault(page, access, memory)
    }

    fn handle_merged(
        &mut self,
        from: NodeId,
        page: PageId,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let slot = self.page_state_mut(page)?;
        if slot.home != from || slot.unmerged == 0 {
            return Err(ProtocolError::Unasked { from, page });
        }
        slot.unmerged -= 1;
        let is_requested = slot.unmerged == 0 && slot.requested.is_some();
        self.unmerged -= 1;
        if is_requested {
            return self.fetch(page, memory);
        }
        Ok(())
    }

    fn invalidate_pages(
        &mut self,
        from: NodeId,
        clock: u64,
        pages: &[PageId],
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        for &page in pages {
            if self.page_state_mut(page)?.home != from {
                return Err(ProtocolError::Unasked { from, page });
            }
        }
        let index = usize::from(from.0);
        let replies = self.pending_acquires[index].checked_sub(1);
        let page = PageId(0);
        self.pending_acquires[index] = replies.ok_or(ProtocolError::Unasked { from, page })?;
        self.home_clocks[index] = clock.max(self.home_clocks[index]);
        for &page in pages {
            if self.page_state_mut(page)?.access == Access::None {
                continue;
            }
            // Flush local writes before the copy is invalidated, or they would be lost.
            if self.dirty.remove(&page) {
                self.flush_diff(page, memory);
            }
            self.page_state_mut(page)?.access = Access::None;
            memory.allow(page, Access::None);
        }
        Ok(())
    }

    fn check_home(&mut self, from: NodeId, page: PageId) -> Result<(), ProtocolError> {
        let me = self.me;
        if self.page_state_mut(page)?.home == me {
            Ok(())
        } else {
            Err(ProtocolError::NotHere { from, page })
        }
    }

    fn page_state_mut(&mut self, page: PageId) -> Result<&mut PageState<P>, ProtocolError> {
        let index = usize::try_from(page.0).ok();
        let slot = index.and_then(|index| self.pages.get_mut(index));
        slot.ok_or(ProtocolError::NoSuchPage(page))
    }
}

fn diff_against_twin<M: Merge>(memory: &mut M, twin: &M::Page, page: PageId) -> Vec<Change> {
    let now = memory.load(page);
    M::changes(twin, &now)
}
