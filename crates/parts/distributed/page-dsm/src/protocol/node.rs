//! The `Node` state machine and its public interface.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::departure::Departure;
use super::manager::{DirectoryEntry, PageRequest};
use super::message::{Body, Message, Report};
use super::replication::Replication;
use crate::{Access, Config, ConfigError, NodeId, NodeSet, PageId, ProtocolError, Time};

/// The memory of a node, as its threads see it. Initially it contains zeros, and all nodes may read
/// it.
pub trait Memory {
    /// The contents of a page.
    type Page;

    /// Returns the page's current contents, regardless of its protection.
    fn load(&mut self, page: PageId) -> Self::Page;

    /// Replaces the contents of a page to which no thread has access.
    fn store(&mut self, page: PageId, contents: Self::Page);

    /// Sets the page's protection, and wakes the threads that wait for it. Writes that the new
    /// protection forbids must have finished when this returns.
    fn allow(&mut self, page: PageId, access: Access);

    /// Marks a page as lost in a node failure. All further accesses must fail.
    fn lose(&mut self, page: PageId);
}

/// One node of the sequential consistency protocol, as a state machine without I/O.
///
/// The caller drives the node. It calls [`fault`](Self::fault) on a page fault,
/// [`receive`](Self::receive) for each message from a peer, [`peer_down`](Self::peer_down) when a
/// peer fails, and [`tick`](Self::tick) at [`next_deadline`](Self::next_deadline). After each call,
/// it sends the messages that [`messages`](Self::messages) returns.
///
/// Delivery between live nodes must be reliable, but messages may be reordered. If the transport
/// preserves order, use [`in_order`](Self::in_order) to reduce the number of messages.
///
/// ```rust
/// use page_dsm::{Access, Config, Memory, Node, NodeId, PageId};
///
/// /// The contents and the protection of one page.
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
    /// The failed nodes.
    pub(super) failed: NodeSet,
    pub(super) pages: Vec<PageState>,
    /// The pages that this node manages.
    pub(super) directory: BTreeMap<PageId, DirectoryEntry>,
    /// Requests that arrived before this node became the page's manager, or before recovery rebuilt
    /// its directory.
    pub(super) early_requests: Vec<PageRequest>,
    /// Messages that are deferred until a page's hold time ends, as `(deadline, sender, body)`.
    pub(super) deferred: Vec<(Time, NodeId, Body<P>)>,
    pub(super) reports: BTreeMap<NodeId, Vec<Report>>,
    pub(super) is_rebuilding: bool,
    pub(super) departure: Departure,
    pub(super) copies: Replication<P>,
    pub(super) lost_pages: BTreeSet<PageId>,
    /// The managers whose recovery results have arrived since the last failure.
    pub(super) recovered_managers: NodeSet,
    pub(super) pending_lost_pages: Vec<PageId>,
    /// Nodes that have not acknowledged this manager's recovery result.
    pub(super) unacknowledged: NodeSet,
    pub(super) loopback: VecDeque<Body<P>>,
    pub(super) outbox: VecDeque<(NodeId, Message<P>)>,
}

/// The state of a page on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PageStatus {
    /// The node's access right to the page.
    pub access: Access,
    /// The page's version at the time when this node received it. The version counts the page's
    /// writers so far.
    pub version: u64,
    /// Whether this node is the owner, from which others get the page.
    pub owns: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PageState {
    pub(super) access: Access,
    pub(super) version: u64,
    pub(super) owns: bool,
    /// The writer to which this node gave up its copy. Recovery uses it to find pages that were in
    /// transit.
    pub(super) taker: Option<NodeId>,
    pub(super) pending: Option<PendingRequest>,
    /// The last known manager, and the page version at which that node became the manager.
    pub(super) manager: (NodeId, u64),
    /// The end of the minimum holding time.
    pub(super) hold_until: Time,
    /// A leaving node has offered the page.
    pub(super) is_offered: bool,
    /// The version of the page that a snapshot has already saved. `None` if the page may have been
    /// modified since.
    pub(super) saved: Option<u64>,
    /// Whether the page may have been written since it was last replicated. Always `false` without
    /// replication.
    pub(super) is_dirty: bool,
}

/// A pending request of this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRequest {
    pub(super) write: bool,
    pub(super) grant: Option<super::Grant>,
    /// Whether this node may omit the `Confirm` message to the manager.
    pub(super) has_implicit_confirm: bool,
    /// The nodes that have acknowledged the invalidation of their copies.
    pub(super) invalidated: NodeSet,
}

impl<P> Node<P> {
    /// Creates a node. Initially, every node has a readable copy of every page.
    ///
    /// # Errors
    ///
    /// Fails if the number of nodes is not 1 to 64, or `me` is not one of them.
    pub fn new(config: Config, me: NodeId) -> Result<Self, ConfigError> {
        config.check(me)?;
        let all_nodes = NodeSet::first(config.nodes);
        let homes: Vec<_> = (0..config.pages)
            .map(|page| config.home(PageId(page), NodeSet::EMPTY))
            .collect();
        let state = |&home: &NodeId| PageState {
            access: Access::Read,
            version: 0,
            owns: home == me,
            taker: None,
            pending: None,
            manager: (home, 0),
            hold_until: 0,
            is_offered: false,
            saved: Some(0),
            is_dirty: false,
        };
        let entry = |(page, _)| (PageId(page), DirectoryEntry::new(me, all_nodes, 0));
        let managed = (0..).zip(&homes).filter(|&(_, &home)| home == me);
        Ok(Self {
            me,
            is_ordered: false,
            failed: NodeSet::EMPTY,
            pages: homes.iter().map(state).collect(),
            directory: managed.map(entry).collect(),
            early_requests: Vec::new(),
            deferred: Vec::new(),
            reports: BTreeMap::new(),
            is_rebuilding: false,
            departure: Departure::default(),
            copies: Replication::default(),
            lost_pages: BTreeSet::new(),
            recovered_managers: NodeSet::EMPTY,
            pending_lost_pages: Vec::new(),
            unacknowledged: NodeSet::EMPTY,
            loopback: VecDeque::new(),
            outbox: VecDeque::new(),
            config,
        })
    }

    /// Declares that messages between any two nodes arrive in order, as they do over TCP. A
    /// requester then omits its confirmation if the manager served the request without involving a
    /// third node. All nodes must agree on this setting.
    #[must_use]
    pub fn in_order(self) -> Self {
        Self {
            is_ordered: true,
            ..self
        }
    }

    /// Handles a page fault by requesting `access`. [`Memory::allow`] is called once it is granted.
    /// Repeated and spurious faults are harmless.
    ///
    /// # Errors
    ///
    /// Fails if the page does not exist.
    pub fn fault(
        &mut self,
        now: Time,
        page: PageId,
        access: Access,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        let is_replicated = self.is_replicated();
        let is_lost = self.lost_pages.contains(&page);
        let state = self.page_state_mut(page)?;
        if is_lost {
            memory.lose(page);
        } else if state.access >= access {
            state.is_dirty |= is_replicated && access == Access::Write;
            memory.allow(page, state.effective_access(is_replicated));
        } else if state.pending.is_none() {
            self.send_request(page, access == Access::Write);
        }
        self.process_local_messages(now, memory)
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    ///
    /// Fails if the message violates the protocol. It is then not applied.
    /// [`ProtocolError::Excluded`] means that this node must stop.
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
        if self.failed.contains(from) {
            return Ok(());
        }
        // The sender knows of a failure that this node has not detected yet.
        if !self.failed.includes(message.lost) {
            self.start_recovery(message.lost);
            self.process_local_messages(now, memory)?;
        }
        // Ignore messages that were sent before the latest failure. The sender retries once it
        // learns of the failure.
        if self.failed == message.lost {
            self.handle(now, from, message.body, memory)?;
        }
        self.process_local_messages(now, memory)
    }

    /// Reports that a peer has failed or left. Every node must be notified, at any time and in any
    /// order.
    ///
    /// # Errors
    ///
    /// Fails if the node does not exist, or is this one.
    pub fn peer_down(
        &mut self,
        now: Time,
        node: NodeId,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.check_node(node)?;
        if node == self.me {
            return Err(ProtocolError::Excluded(node));
        }
        if !self.failed.contains(node) {
            self.start_recovery(NodeSet::EMPTY.with(node));
        }
        self.process_local_messages(now, memory)
    }

    /// Processes the deferred requests whose hold time has ended.
    ///
    /// # Errors
    ///
    /// Fails if a request that was deferred by the hold time turns out to be invalid.
    pub fn tick(
        &mut self,
        now: Time,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        let waiting = std::mem::take(&mut self.deferred);
        let (due, later) = waiting.into_iter().partition(|&(at, ..)| at <= now);
        self.deferred = later;
        let due: Vec<(Time, NodeId, Body<P>)> = due;
        for (_, from, body) in due {
            self.handle(now, from, body, memory)?;
        }
        self.process_local_messages(now, memory)
    }

    /// Returns the time at which [`tick`](Self::tick) must next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.deferred.iter().map(|&(at, ..)| at).min()
    }

    /// Drains the outgoing messages, each paired with its destination.
    pub fn messages(&mut self) -> impl Iterator<Item = (NodeId, Message<P>)> + use<'_, P> {
        self.outbox.drain(..)
    }

    #[cfg(feature = "linux")]
    pub(crate) fn has_pending_request(&self, page: PageId) -> bool {
        self.page_state(page)
            .is_ok_and(|state| state.pending.is_some())
    }

    #[cfg(feature = "linux")]
    pub(crate) fn next_message(&mut self) -> Option<(NodeId, Message<P>)> {
        self.outbox.pop_front()
    }

    /// Returns the pages whose latest value was lost with a node.
    #[must_use]
    pub fn lost_pages(&self) -> &BTreeSet<PageId> {
        &self.lost_pages
    }

    /// Returns the nodes that have failed or left.
    #[must_use]
    pub fn lost_nodes(&self) -> NodeSet {
        self.failed
    }

    /// Returns the state of a page on this node.
    #[must_use]
    pub fn page_status(&self, page: PageId) -> Option<PageStatus> {
        let state = self.page_state(page).ok()?;
        Some(PageStatus {
            access: state.access,
            version: state.version,
            owns: state.owns,
        })
    }

    /// Returns whether this node is the manager of the page.
    #[must_use]
    pub fn manages(&self, page: PageId) -> bool {
        self.directory.contains_key(&page)
    }

    /// Returns all live nodes other than this node.
    pub(super) fn other_live_nodes(&self) -> NodeSet {
        NodeSet::first(self.config.nodes)
            .minus(self.failed)
            .without(self.me)
    }

    pub(super) fn check_node(&self, node: NodeId) -> Result<(), ProtocolError> {
        if node.0 < self.config.nodes {
            Ok(())
        } else {
            Err(ProtocolError::NoSuchNode(node))
        }
    }

    pub(super) fn page_state(&self, page: PageId) -> Result<&PageState, ProtocolError> {
        let index = usize::try_from(page.0).ok();
        let state = index.and_then(|index| self.pages.get(index));
        state.ok_or(ProtocolError::NoSuchPage(page))
    }

    pub(super) fn page_state_mut(&mut self, page: PageId) -> Result<&mut PageState, ProtocolError> {
        let index = usize::try_from(page.0).ok();
        let state = index.and_then(|index| self.pages.get_mut(index));
        state.ok_or(ProtocolError::NoSuchPage(page))
    }

    pub(super) fn send(&mut self, to: NodeId, body: Body<P>) {
        if to == self.me {
            self.loopback.push_back(body);
        } else {
            let lost = self.failed;
            self.outbox.push_back((to, Message { lost, body }));
        }
    }

    /// Processes the messages that this node has sent to itself, for example as a page's manager.
    pub(super) fn process_local_messages(
        &mut self,
        now: Time,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        while let Some(body) = self.loopback.pop_front() {
            self.handle(now, self.me, body, memory)?;
        }
        self.try_announce_departure();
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
            } => self.handle_request(PageRequest {
                page,
                write,
                origin,
                since,
            }),
            Body::Confirm { page } => self.handle_confirm(from, page),
            Body::Fetch { to, grant } => self.handle_fetch(now, from, to, grant, memory),
            Body::Invalidate {
                page,
                writer,
                version,
            } => self.handle_invalidate(now, from, (page, writer, version), memory),
            Body::Give { grant, contents } => self.handle_grant(now, from, grant, contents, memory),
            Body::Gone { page } => self.handle_invalidate_ack(now, from, page, memory),
            Body::Offer { page } => self.handle_offer(from, page),
            Body::Keep { batch, pages } => self.handle_replicate(from, batch, pages),
            Body::Kept { batch } => self.handle_replicate_ack(from, batch, memory),
            Body::Decline { page } => self.handle_decline(from, page),
            Body::Farewell { pages } => self.handle_departure(from, pages),
            Body::Goodbye => self.handle_departure_ack(from),
            Body::Report(reports) => self.handle_report(from, reports),
            Body::Heard => self.handle_recovery_ack(from),
            Body::Verdict { lost, restored } => {
                self.handle_recovery_result(from, lost, restored, memory)
            }
        }
    }
}
