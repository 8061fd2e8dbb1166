//! Release consistency: every node writes to its own copy, and only changes are sent to the page's
//! home.
//!
//! Before its first write a node saves a twin of the page. At a release it sends the words that
//! differ from the twin; at an acquire it asks each home for pages that others have changed, and
//! drops its copies of those. Programs without data races cannot distinguish this from sequential
//! consistency.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::{Access, Config, ConfigError, Memory, NodeId, NodeSet, PageId, ProtocolError, Saved};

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
    /// The words that differ in the newer contents.
    fn changes(older: &Self::Page, newer: &Self::Page) -> Vec<Change>;

    /// Replaces these words, while threads may use the others. Returns `false` if one of them is
    /// outside the page.
    fn merge(&mut self, page: PageId, changes: &[Change]) -> bool;

    /// The current contents of the page at its home, if this node can read them itself, as with
    /// RDMA. Otherwise the home is asked.
    fn reach(&mut self, _home: NodeId, _page: PageId) -> Option<Self::Page> {
        None
    }
}

/// Messages between nodes about pages with release consistency.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReleaseMessage<P> {
    /// To the home: the sender requests a copy.
    Read(PageId),
    /// From the home node: the requested copy of a page.
    Copy(PageId, P),
    /// To the home: the sender's writes.
    Changes(PageId, Vec<Change>),
    /// The home has applied the changes to this page.
    Merged(PageId),
    /// To a home: which pages have others changed since this time of its clock?
    Since(u64),
    /// From a home node: the pages that changed up to this time of its clock.
    Changed(u64, Vec<PageId>),
}

/// One of the nodes that share a memory with release consistency. Its driver has the same duties as
/// for a [`Node`](crate::Node).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseNode<P> {
    config: Config,
    me: NodeId,
    lost: NodeSet,
    pages: Vec<Slot<P>>,
    /// Pages written since the last release.
    dirty: BTreeSet<PageId>,
    /// Number of changes in transit to their homes.
    unmerged: usize,
    /// Counts the changes of this home's pages.
    clock: u64,
    /// The clock when the last snapshot was taken.
    saved: u64,
    /// The clocks of the other homes, as of the last acquire.
    seen: Vec<u64>,
    /// Number of answers that each home still has to send.
    asked: Vec<u32>,
    lost_pages: BTreeSet<PageId>,
    out: VecDeque<(NodeId, ReleaseMessage<P>)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Slot<P> {
    home: NodeId,
    access: Access,
    twin: Option<P>,
    want: Option<Access>,
    /// Changes in transit to the home; a new copy must not be requested before them.
    unmerged: usize,
    changed: Changed,
}

/// The times of a page's last changes at its home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Changed {
    at: u64,
    by: Option<NodeId>,
    /// The last change by a node other than the last writer.
    before: u64,
}

impl Changed {
    fn stamp(&mut self, at: u64, by: NodeId) {
        if self.by != Some(by) {
            self.before = self.at;
            self.by = Some(by);
        }
        self.at = at;
    }

    /// Whether this node must drop its copy.
    fn concerns(&self, node: NodeId, since: u64) -> bool {
        let last = if self.by == Some(node) {
            self.before
        } else {
            self.at
        };
        last > since
    }
}

impl<P> ReleaseNode<P> {
    /// A node in its initial state, in which every node has a readable copy of every page. The
    /// manager of a page, as determined by the configuration, is its permanent home.
    ///
    /// # Errors
    ///
    /// Too many nodes, or `me` is not one of them.
    pub fn new(config: Config, me: NodeId) -> Result<Self, ConfigError> {
        config.check(me)?;
        let slot = |page| Slot {
            home: config.home(PageId(page), NodeSet::EMPTY),
            access: Access::Read,
            twin: None,
            want: None,
            unmerged: 0,
            changed: Changed::default(),
        };
        Ok(Self {
            me,
            lost: NodeSet::EMPTY,
            pages: (0..config.pages).map(slot).collect(),
            dirty: BTreeSet::new(),
            unmerged: 0,
            clock: 0,
            saved: 0,
            seen: vec![0; usize::from(config.nodes)],
            asked: vec![0; usize::from(config.nodes)],
            lost_pages: BTreeSet::new(),
            out: VecDeque::new(),
            config,
        })
    }

    /// A thread waits for the right to read or write a page.
    ///
    /// # Errors
    ///
    /// The page does not exist.
    pub fn fault(
        &mut self,
        page: PageId,
        access: Access,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let me = self.me;
        let slot = self.slot(page)?;
        if slot.access == Access::None {
            let is_first = slot.want.is_none();
            slot.want = slot.want.max(Some(access));
            if self.lost_pages.contains(&page) {
                memory.lose(page);
            } else if is_first && self.slot(page)?.unmerged == 0 {
                return self.fetch(page, memory);
            }
            return Ok(());
        }
        if access == Access::Write && slot.access == Access::Read {
            slot.access = Access::Write;
            if slot.home != me {
                slot.twin = Some(memory.load(page));
            }
            self.dirty.insert(page);
        }
        memory.allow(page, self.slot(page)?.access);
        Ok(())
    }

    /// Processes a message of a peer.
    ///
    /// # Errors
    ///
    /// A message that no correct peer sends; it was not applied.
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
                self.out.push_back((from, copy));
            }
            ReleaseMessage::Copy(page, contents) => self.take(from, page, contents, memory)?,
            ReleaseMessage::Changes(page, changes) => {
                self.check_home(from, page)?;
                if !memory.merge(page, &changes) {
                    return Err(ProtocolError::Unasked { from, page });
                }
                self.stamp(page, from);
                self.out.push_back((from, ReleaseMessage::Merged(page)));
            }
            ReleaseMessage::Merged(page) => self.count_merged(from, page, memory)?,
            ReleaseMessage::Since(clock) => {
                let concerns = |&(_, slot): &(u32, &Slot<P>)| {
                    slot.home == self.me && slot.changed.concerns(from, clock)
                };
                let changed = (0..).zip(&self.pages).filter(concerns);
                let changed = changed.map(|(page, _)| PageId(page)).collect();
                let answer = ReleaseMessage::Changed(self.clock, changed);
                self.out.push_back((from, answer));
            }
            ReleaseMessage::Changed(clock, pages) => self.forget(from, clock, &pages, memory)?,
        }
        Ok(())
    }

    /// Sends this node's changes to their homes. They are visible to nodes that acquire after
    /// [`is_released`](Self::is_released).
    pub fn release(&mut self, memory: &mut impl Merge<Page = P>) {
        for page in std::mem::take(&mut self.dirty) {
            self.publish(page, memory);
        }
    }

    /// This home's contribution to a snapshot, after all nodes have released and before any writes
    /// again.
    pub fn state(&mut self, memory: &mut impl Merge<Page = P>) -> Vec<Saved<P>> {
        self.release(memory);
        let (me, saved) = (self.me, std::mem::replace(&mut self.saved, self.clock));
        let pages = (0..).map(PageId).zip(&self.pages);
        let is_new = |slot: &Slot<P>| slot.home == me && slot.changed.at > saved;
        let new = pages.filter(|(_, slot)| is_new(slot));
        let save = |(page, slot): (PageId, &Slot<P>)| Saved {
            page,
            version: slot.changed.at,
            contents: memory.load(page),
        };
        new.map(save).collect()
    }

    /// Whether every change has reached its home.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.unmerged == 0
    }

    /// Asks every home for changed pages. The answers are complete at
    /// [`is_acquired`](Self::is_acquired).
    pub fn acquire(&mut self) {
        let everybody = NodeSet::first(self.config.nodes);
        for node in everybody.minus(self.lost).without(self.me).iter() {
            let place = usize::from(node.0);
            // An answer that is already in transit may be too old for this acquire.
            self.asked[place] += 1;
            let since = ReleaseMessage::Since(self.seen[place]);
            self.out.push_back((node, since));
        }
    }

    /// Whether every home has answered.
    #[must_use]
    pub fn is_acquired(&self) -> bool {
        self.asked.iter().all(|&answers| answers == 0)
    }

    /// A peer is lost, and with it the pages whose home it was.
    pub fn down(&mut self, node: NodeId, memory: &mut impl Merge<Page = P>) {
        self.lost = self.lost.with(node);
        if let Some(answers) = self.asked.get_mut(usize::from(node.0)) {
            *answers = 0;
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

    /// The pages whose home is lost.
    #[must_use]
    pub fn lost_pages(&self) -> &BTreeSet<PageId> {
        &self.lost_pages
    }

    /// The messages to send, with their receivers.
    pub fn messages(&mut self) -> impl Iterator<Item = (NodeId, ReleaseMessage<P>)> + use<'_, P> {
        self.out.drain(..)
    }

    #[cfg(feature = "linux")]
    pub(crate) fn wants(&self, page: PageId) -> bool {
        let place = usize::try_from(page.0).ok();
        let slot = place.and_then(|place| self.pages.get(place));
        slot.is_some_and(|slot| slot.want.is_some())
    }

    #[cfg(feature = "linux")]
    pub(crate) fn next_message(&mut self) -> Option<(NodeId, ReleaseMessage<P>)> {
        self.out.pop_front()
    }

    fn publish(&mut self, page: PageId, memory: &mut impl Merge<Page = P>) {
        let Ok(slot) = self.slot(page) else {
            return;
        };
        // The right is revoked before the words are compared: a write between the two would be
        // lost.
        slot.access = Access::Read;
        memory.allow(page, Access::Read);
        let Some(twin) = slot.twin.take() else {
            return self.stamp(page, self.me);
        };
        let changes = changes(memory, &twin, page);
        if !changes.is_empty() {
            slot.unmerged += 1;
            let home = slot.home;
            self.unmerged += 1;
            self.out
                .push_back((home, ReleaseMessage::Changes(page, changes)));
        }
    }

    fn stamp(&mut self, page: PageId, by: NodeId) {
        self.clock += 1;
        let clock = self.clock;
        if let Ok(slot) = self.slot(page) {
            slot.changed.stamp(clock, by);
        }
    }

    /// Gets a page that is not here: directly, or by a request to its home.
    fn fetch(
        &mut self,
        page: PageId,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let home = self.slot(page)?.home;
        if let Some(contents) = memory.reach(home, page) {
            return self.take(home, page, contents, memory);
        }
        self.out.push_back((home, ReleaseMessage::Read(page)));
        Ok(())
    }

    fn take(
        &mut self,
        from: NodeId,
        page: PageId,
        contents: P,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let slot = self.slot(page)?;
        let unasked = ProtocolError::Unasked { from, page };
        if slot.home != from || slot.access != Access::None {
            return Err(unasked);
        }
        let access = slot.want.take().ok_or(unasked)?;
        memory.store(page, contents);
        slot.access = Access::Read;
        self.fault(page, access, memory)
    }

    fn count_merged(
        &mut self,
        from: NodeId,
        page: PageId,
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        let slot = self.slot(page)?;
        if slot.home != from || slot.unmerged == 0 {
            return Err(ProtocolError::Unasked { from, page });
        }
        slot.unmerged -= 1;
        let is_wanted = slot.unmerged == 0 && slot.want.is_some();
        self.unmerged -= 1;
        if is_wanted {
            return self.fetch(page, memory);
        }
        Ok(())
    }

    fn forget(
        &mut self,
        from: NodeId,
        clock: u64,
        pages: &[PageId],
        memory: &mut impl Merge<Page = P>,
    ) -> Result<(), ProtocolError> {
        for &page in pages {
            if self.slot(page)?.home != from {
                return Err(ProtocolError::Unasked { from, page });
            }
        }
        let place = usize::from(from.0);
        let answers = self.asked[place].checked_sub(1);
        let page = PageId(0);
        self.asked[place] = answers.ok_or(ProtocolError::Unasked { from, page })?;
        self.seen[place] = clock.max(self.seen[place]);
        for &page in pages {
            if self.slot(page)?.access == Access::None {
                continue;
            }
            if self.dirty.remove(&page) {
                self.publish(page, memory);
            }
            self.slot(page)?.access = Access::None;
            memory.allow(page, Access::None);
        }
        Ok(())
    }

    fn check_home(&mut self, from: NodeId, page: PageId) -> Result<(), ProtocolError> {
        let me = self.me;
        if self.slot(page)?.home == me {
            Ok(())
        } else {
            Err(ProtocolError::NotHere { from, page })
        }
    }

    fn slot(&mut self, page: PageId) -> Result<&mut Slot<P>, ProtocolError> {
        let place = usize::try_from(page.0).ok();
        let slot = place.and_then(|place| self.pages.get_mut(place));
        slot.ok_or(ProtocolError::NoSuchPage(page))
    }
}

fn changes<M: Merge>(memory: &mut M, twin: &M::Page, page: PageId) -> Vec<Change> {
    let now = memory.load(page);
    M::changes(twin, &now)
}
