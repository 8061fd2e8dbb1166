//! The state of a node, and the interface for its driver.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::copies::Copies;
use super::departure::Departure;
use super::manager::{Entry, PageRequest};
use super::message::{Body, Message, Report};
use crate::{Access, Config, ConfigError, NodeId, NodeSet, PageId, ProtocolError, Time};

/// The memory of a node, as its threads see it. Initially it contains zeros, and all nodes may read
/// it.
pub trait Memory {
    /// The contents of a page.
    type Page;

    /// The current contents, whether or not threads have access to them.
    fn load(&mut self, page: PageId) -> Self::Page;

    /// Replaces the contents of a page to which no thread has access.
    fn store(&mut self, page: PageId, contents: Self::Page);

    /// Sets the right of threads to exactly this. When the call returns, no write is in progress
    /// that this forbids. Threads that wait for the page retry their access.
    fn allow(&mut self, page: PageId, access: Access);

    /// The page's latest value was lost with a node: accesses by threads must fail permanently.
    fn lose(&mut self, page: PageId);
}

/// One of the nodes that share a memory.
///
/// The driver calls [`fault`](Self::fault) when a thread lacks a right, [`receive`](Self::receive)
/// for each message of a peer, [`down`](Self::down) when a peer is lost, and [`tick`](Self::tick)
/// at [`next_deadline`](Self::next_deadline); after each call, it sends the messages that
/// [`messages`](Self::messages) returns. Messages may overtake each other, but none may be lost
/// between nodes that are not. If they keep their order, [`in_order`](Self::in_order) saves some of
/// them.
///
/// ```rust
/// use page_dsm::{Access, Config, Memory, Node, NodeId, PageId};
///
/// /// One page, and what may be done with it.
/// struct Page(u64, Access);
///
/// impl Memory for Page {
///     type Page = u64;
///
///     fn load(&mut self, _: PageId) -> u64 { self.0 }
///     fn store(&mut self, _: PageId, contents: u64) { self.0 = contents }
///     fn allow(&mut self, _: PageId, access: Access) { self.1 = access }
///     fn lose(&mut self, page: PageId) { panic!("page {} is lost", page.0) }
/// }
///
/// let mut memories = [Page(0, Access::Read), Page(0, Access::Read)];
/// let node = |number| Node::new(Config::new(2, 1), NodeId(number));
/// let mut nodes = [node(0)?, node(1)?];
/// for (value, writer) in [(7, 0), (8, 1)] {
///     nodes[writer].fault(0, PageId(0), Access::Write, &mut memories[writer])?;
///     while memories[writer].1 != Access::Write {
///         for from in [0, 1] {
///             for (to, message) in nodes[from].messages().collect::<Vec<_>>() {
///                 let to = usize::from(to.0);
///                 nodes[to].receive(0, NodeId(from as u8), message, &mut memories[to])?;
///             }
///         }
///     }
///     memories[writer].0 = value;
///     assert_eq!(memories[1 - writer].1, Access::None); // one writer, or many readers
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node<P> {
    pub(super) config: Config,
    pub(super) me: NodeId,
    pub(super) is_ordered: bool,
    /// The lost nodes.
    pub(super) gone: NodeSet,
    pub(super) pages: Vec<Held>,
    /// The pages that this node manages.
    pub(super) directory: BTreeMap<PageId, Entry>,
    /// Requests that arrived before their page, or before all reports after a loss.
    pub(super) early: Vec<PageRequest>,
    /// Messages that wait until a page has been held for its minimum time.
    pub(super) late: Vec<(Time, NodeId, Body<P>)>,
    pub(super) reports: BTreeMap<NodeId, Vec<Report>>,
    pub(super) is_rebuilding: bool,
    pub(super) departure: Departure,
    pub(super) copies: Copies<P>,
    pub(super) lost_pages: BTreeSet<PageId>,
    /// Nodes that have reported the effects of the last loss, and these effects.
    pub(super) verdicts: NodeSet,
    pub(super) condemned: Vec<PageId>,
    /// Nodes that have not confirmed this manager's verdict.
    pub(super) unacknowledged: NodeSet,
    pub(super) to_self: VecDeque<Body<P>>,
    pub(super) out: VecDeque<(NodeId, Message<P>)>,
}

/// A node's state of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Holding {
    /// The node's access right to the page.
    pub access: Access,
    /// The page's version (its number of writers so far) when it arrived.
    pub version: u64,
    /// Whether this node is the owner, from which others get the page.
    pub owns: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Held {
    pub(super) access: Access,
    pub(super) version: u64,
    pub(super) owns: bool,
    /// The node to which the copy was sent. After a loss, no manager serves a request before this
    /// is cleared.
    pub(super) taker: Option<NodeId>,
    pub(super) want: Option<Want>,
    /// The last known manager, and the version at which it became that.
    pub(super) manager: (NodeId, u64),
    /// The end of the minimum holding time.
    pub(super) until: Time,
    /// A leaving node has offered the page.
    pub(super) is_offered: bool,
    /// The version that is already in a snapshot, and was not written since.
    pub(super) saved: Option<u64>,
    /// The page may have been written since copies were stored; always `false` without redundancy.
    pub(super) is_new: bool,
}

/// A pending request of this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Want {
    pub(super) write: bool,
    pub(super) grant: Option<super::Grant>,
    /// The manager does not expect a confirmation.
    pub(super) is_implied: bool,
    /// Nodes whose copies are invalidated.
    pub(super) without: NodeSet,
}

impl<P> Node<P> {
    /// A node in its initial state, in which every node has a readable copy of every page.
    ///
    /// # Errors
    ///
    /// Too many nodes, or `me` is not one of them.
    pub fn new(config: Config, me: NodeId) -> Result<Self, ConfigError> {
        config.check(me)?;
        let everybody = NodeSet::first(config.nodes);
        let homes: Vec<_> = (0..config.pages)
            .map(|page| config.home(PageId(page), NodeSet::EMPTY))
            .collect();
        let held = |&home: &NodeId| Held {
            access: Access::Read,
            version: 0,
            owns: home == me,
            taker: None,
            want: None,
            manager: (home, 0),
            until: 0,
            is_offered: false,
            saved: Some(0),
            is_new: false,
        };
        let entry = |(page, _)| (PageId(page), Entry::new(me, everybody, 0));
        let mine = (0..).zip(&homes).filter(|&(_, &home)| home == me);
        Ok(Self {
            me,
            is_ordered: false,
            gone: NodeSet::EMPTY,
            pages: homes.iter().map(held).collect(),
            directory: mine.map(entry).collect(),
            early: Vec::new(),
            late: Vec::new(),
            reports: BTreeMap::new(),
            is_rebuilding: false,
            departure: Departure::default(),
            copies: Copies::default(),
            lost_pages: BTreeSet::new(),
            verdicts: NodeSet::EMPTY,
            condemned: Vec::new(),
            unacknowledged: NodeSet::EMPTY,
            to_self: VecDeque::new(),
            out: VecDeque::new(),
            config,
        })
    }

    /// Declares that messages between two nodes keep their order, as in a TCP connection. A node
    /// that gets a page from its manager alone then sends no confirmation. Either all nodes of a
    /// memory must declare this, or none.
    #[must_use]
    pub fn in_order(self) -> Self {
        Self {
            is_ordered: true,
            ..self
        }
    }

    /// A thread waits for the right to read or write a page. The call is harmless if it is
    /// repeated, or if the right was granted meanwhile.
    ///
    /// # Errors
    ///
    /// The page does not exist.
    pub fn fault(
        &mut self,
        now: Time,
        page: PageId,
        access: Access,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        let has_copies = self.has_copies();
        let is_lost = self.lost_pages.contains(&page);
        let held = self.held_mut(page)?;
        if is_lost {
            memory.lose(page);
        } else if held.access >= access {
            held.is_new |= has_copies && access == Access::Write;
            memory.allow(page, held.right(has_copies));
        } else if held.want.is_none() {
            self.ask(page, access == Access::Write);
        }
        self.settle(now, memory)
    }

    /// Processes a message of a peer.
    ///
    /// # Errors
    ///
    /// A message that no correct peer sends; it was not applied. [`ProtocolError::Excluded`] means
    /// that this node must stop.
    pub fn receive(
        &mut self,
        now: Time,
        from: NodeId,
        message: Message<P>,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.check_node(from)?;
        if message.lost.contains(self.me) {
            return Err(ProtocolError::Excluded(from));
        }
        if self.gone.contains(from) {
            return Ok(());
        }
        if !self.gone.includes(message.lost) {
            self.lose_nodes(message.lost);
            self.settle(now, memory)?;
        }
        // Messages whose sender did not know of a loss are void; it repeats them after it learns of
        // the loss.
        if self.gone == message.lost {
            self.handle(now, from, message.body, memory)?;
        }
        self.settle(now, memory)
    }

    /// A peer is lost, or has left. Every node must be notified, but not at the same time and not
    /// in the same order.
    ///
    /// # Errors
    ///
    /// The node does not exist, or is this one.
    pub fn down(
        &mut self,
        now: Time,
        node: NodeId,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.check_node(node)?;
        if node == self.me {
            return Err(ProtocolError::Excluded(node));
        }
        if !self.gone.contains(node) {
            self.lose_nodes(NodeSet::EMPTY.with(node));
        }
        self.settle(now, memory)
    }

    /// Processes timed events.
    ///
    /// # Errors
    ///
    /// A peer whose request was invalid, which is detected after a page was held.
    pub fn tick(
        &mut self,
        now: Time,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        let waiting = std::mem::take(&mut self.late);
        let (due, later) = waiting.into_iter().partition(|&(at, ..)| at <= now);
        self.late = later;
        let due: Vec<(Time, NodeId, Body<P>)> = due;
        for (_, from, body) in due {
            self.handle(now, from, body, memory)?;
        }
        self.settle(now, memory)
    }

    /// The time of the next [`tick`](Self::tick).
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.late.iter().map(|&(at, ..)| at).min()
    }

    /// The messages to send, with their receivers.
    pub fn messages(&mut self) -> impl Iterator<Item = (NodeId, Message<P>)> + use<'_, P> {
        self.out.drain(..)
    }

    #[cfg(feature = "linux")]
    pub(crate) fn wants(&self, page: PageId) -> bool {
        self.held(page).is_ok_and(|held| held.want.is_some())
    }

    #[cfg(feature = "linux")]
    pub(crate) fn next_message(&mut self) -> Option<(NodeId, Message<P>)> {
        self.out.pop_front()
    }

    /// The pages whose latest value was lost with a node.
    #[must_use]
    pub fn lost_pages(&self) -> &BTreeSet<PageId> {
        &self.lost_pages
    }

    /// The nodes that are lost or have left.
    #[must_use]
    pub fn lost_nodes(&self) -> NodeSet {
        self.gone
    }

    /// This node's state of a page.
    #[must_use]
    pub fn holding(&self, page: PageId) -> Option<Holding> {
        let held = self.held(page).ok()?;
        Some(Holding {
            access: held.access,
            version: held.version,
            owns: held.owns,
        })
    }

    /// Whether this node is the manager of the page.
    #[must_use]
    pub fn manages(&self, page: PageId) -> bool {
        self.directory.contains_key(&page)
    }

    /// The remaining nodes, except this one.
    pub(super) fn others(&self) -> NodeSet {
        NodeSet::first(self.config.nodes)
            .minus(self.gone)
            .without(self.me)
    }

    pub(super) fn check_node(&self, node: NodeId) -> Result<(), ProtocolError> {
        if node.0 < self.config.nodes {
            Ok(())
        } else {
            Err(ProtocolError::NoSuchNode(node))
        }
    }

    pub(super) fn held(&self, page: PageId) -> Result<&Held, ProtocolError> {
        let place = usize::try_from(page.0).ok();
        let held = place.and_then(|place| self.pages.get(place));
        held.ok_or(ProtocolError::NoSuchPage(page))
    }

    pub(super) fn held_mut(&mut self, page: PageId) -> Result<&mut Held, ProtocolError> {
        let place = usize::try_from(page.0).ok();
        let held = place.and_then(|place| self.pages.get_mut(place));
        held.ok_or(ProtocolError::NoSuchPage(page))
    }

    pub(super) fn post(&mut self, to: NodeId, body: Body<P>) {
        if to == self.me {
            self.to_self.push_back(body);
        } else {
            let lost = self.gone;
            self.out.push_back((to, Message { lost, body }));
        }
    }

    /// A node executes all its roles by messages, also to itself; those are processed before a call
    /// returns.
    pub(super) fn settle(
        &mut self,
        now: Time,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        while let Some(body) = self.to_self.pop_front() {
            self.handle(now, self.me, body, memory)?;
        }
        self.send_farewell();
        Ok(())
    }

    fn handle(
        &mut self,
        now: Time,
        from: NodeId,
        body: Body<P>,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        match body {
            Body::Request {
                page,
                write,
                origin,
                since,
            } => self.request(PageRequest {
                page,
                write,
                origin,
                since,
            }),
            Body::Confirm { page } => self.confirm(from, page),
            Body::Fetch { to, grant } => self.fetch(now, from, to, grant, memory),
            Body::Invalidate {
                page,
                writer,
                version,
            } => self.invalidate(now, from, (page, writer, version), memory),
            Body::Give { grant, contents } => self.take(now, from, grant, contents, memory),
            Body::Gone { page } => self.count_gone(now, from, page, memory),
            Body::Offer { page } => self.take_over(from, page),
            Body::Keep { batch, pages } => self.keep(from, batch, pages),
            Body::Kept { batch } => self.handle_kept(from, batch, memory),
            Body::Decline { page } => self.handle_decline(from, page),
            Body::Farewell { pages } => self.handle_farewell(from, pages),
            Body::Goodbye => self.handle_goodbye(from),
            Body::Report(reports) => self.handle_report(from, reports),
            Body::Heard => self.count_verdict_ack(from),
            Body::Verdict { lost, restored } => self.handle_verdict(from, lost, restored, memory),
        }
    }
}
