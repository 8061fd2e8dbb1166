//! Consistent snapshots that are taken without stopping the nodes.
//!
//! The Chandy-Lamport algorithm determines the cut. At the cut, a page's current contents are on
//! its owner, on a node that is about to write it, or in a message. Each node therefore saves the
//! pages that it owns or is about to write, plus the pages that were in transit to it.

use std::collections::BTreeMap;

use chandy_lamport::error::{StepError, TopologyError};
use chandy_lamport::{Edge, Envelope, Input, Options, Output, Process, Protocol, SnapshotId};
use serde::{Deserialize, Serialize};

use super::message::{Body, Message};
use super::node::{Memory, Node, PageState};
use crate::{Access, NodeId, PageId};

/// A page in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SavedPage<P> {
    /// The ID of the saved page.
    pub page: PageId,
    /// The page's version: its number of writers so far.
    pub version: u64,
    /// The page's contents.
    pub contents: P,
}

/// Merges the pages saved by all nodes into one snapshot, keeping the latest version of each page.
pub fn assemble<P>(
    saved: impl IntoIterator<Item = SavedPage<P>>,
) -> BTreeMap<PageId, SavedPage<P>> {
    let mut latest: BTreeMap<PageId, SavedPage<P>> = BTreeMap::new();
    for candidate in saved {
        let known = latest.get(&candidate.page);
        if known.is_none_or(|known| known.version < candidate.version) {
            latest.insert(candidate.page, candidate);
        }
    }
    latest
}

impl<P> Node<P> {
    /// Returns the pages that this node contributes to a snapshot. Pages that have not changed
    /// since the previous snapshot are omitted.
    #[cfg_attr(not(feature = "linux"), expect(dead_code))]
    pub(crate) fn state(&mut self, memory: &mut impl Memory<Page = P>) -> Vec<SavedPage<P>> {
        let (me, is_replicated) = (self.me, self.is_replicated());
        let mut changed: Vec<PageId> = (0..)
            .map(PageId)
            .zip(&self.pages)
            .filter(|(_, state)| state.may_hold_only_copy(me) && state.saved != Some(state.version))
            .map(|(page, _)| page)
            .collect();
        changed.extend(self.copies.pending_pages());
        changed.sort_unstable();
        changed.dedup();
        let writable: Vec<PageId> = changed
            .iter()
            .copied()
            .filter(|&page| self.is_writable(page))
            .collect();
        // Write-protect all pages before copying any, so that the snapshot is consistent.
        for &page in &writable {
            memory.allow(page, Access::Read);
        }
        let mut saved = Vec::new();
        for page in changed {
            let is_writable = self.is_writable(page);
            if let Ok(state) = self.page_state_mut(page) {
                state.saved = (!is_writable).then_some(state.version);
                let (version, contents) = (state.version, memory.load(page));
                saved.push(SavedPage {
                    page,
                    version,
                    contents,
                });
            }
        }
        for page in writable {
            let right = self
                .page_state(page)
                .map_or(Access::None, |state| state.effective_access(is_replicated));
            memory.allow(page, right);
        }
        saved
    }

    pub(super) fn is_writable(&self, page: PageId) -> bool {
        self.page_state(page)
            .is_ok_and(|state| state.access == Access::Write)
    }
}

impl PageState {
    /// Returns whether this node may be the only one with the current contents.
    fn may_hold_only_copy(&self, me: NodeId) -> bool {
        let will_write = self.pending.as_ref().is_some_and(|pending| pending.write);
        let has_arrived = self.taker == Some(me);
        has_arrived || (self.access != Access::None && (self.owns || will_write))
    }
}

/// Runs the Chandy-Lamport snapshot protocol on a node's channels, which must be FIFO.
#[derive(Clone, Debug)]
pub struct SnapshotChannels<P> {
    process: Process<Message<P>>,
    /// The node at the other end of each channel.
    peers: Vec<NodeId>,
}

/// An action that the caller of [`SnapshotChannels`] must perform, in the order returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotAction<P> {
    /// Pass this message from the given peer to the local node.
    Receive(NodeId, Message<P>),
    /// Send this message or marker to the given peer.
    Send(NodeId, Envelope<Message<P>>),
    /// Call `Node::state` now.
    TakeState(SnapshotId),
    /// Add this page to the snapshot, because it was in transit to this node.
    Add(SnapshotId, SavedPage<P>),
    /// This node's part of the snapshot is complete.
    Complete(SnapshotId),
}

impl<P: Clone> SnapshotChannels<P> {
    /// Creates the channels between the node `me` and all other nodes.
    ///
    /// # Errors
    ///
    /// Passes on errors of [`Process::new`], which these arguments cannot cause.
    pub fn new(me: NodeId, nodes: u8) -> Result<Self, TopologyError> {
        let peers: Vec<_> = (0..nodes).map(NodeId).filter(|&node| node != me).collect();
        let options = Options::new(Protocol::ChandyLamport);
        let process = Process::new(options, peers.iter().map(|_| Edge::Forward), peers.len())?;
        Ok(Self { process, peers })
    }

    /// Starts a snapshot here, unless it has already started.
    ///
    /// # Errors
    ///
    /// Fails if too many snapshots are in progress.
    pub fn begin(&mut self, id: SnapshotId) -> Result<Vec<SnapshotAction<P>>, StepError> {
        self.step(Input::Initiate(id))
    }

    /// Sends a message to a peer.
    ///
    /// # Errors
    ///
    /// Fails if the node does not exist.
    pub fn send(
        &mut self,
        to: NodeId,
        message: Message<P>,
    ) -> Result<Vec<SnapshotAction<P>>, StepError> {
        let to = self.channel(to);
        self.step(Input::Send { to, message })
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    ///
    /// Fails if the message violates the protocol.
    pub fn receive(
        &mut self,
        from: NodeId,
        wire: Envelope<Message<P>>,
    ) -> Result<Vec<SnapshotAction<P>>, StepError> {
        let from = self.channel(from);
        let mut actions = self.step(Input::Arrive { from, wire })?;
        actions.extend(self.step(Input::Next(from))?);
        Ok(actions)
    }

    /// Returns the channel index of a peer. An unknown node gets an out-of-range index, which
    /// causes an error.
    fn channel(&self, node: NodeId) -> usize {
        let index = self.peers.iter().position(|&peer| peer == node);
        index.unwrap_or(self.peers.len())
    }

    fn step(&mut self, input: Input<Message<P>>) -> Result<Vec<SnapshotAction<P>>, StepError> {
        self.process.step(0, input)?;
        let mut outputs: Vec<_> = self.process.outputs().collect();
        for to in 0..self.peers.len() {
            while self.process.has_output(to) {
                self.process.step(0, Input::Transmit(to))?;
                outputs.extend(self.process.outputs());
            }
        }
        Ok(outputs
            .into_iter()
            .filter_map(|output| self.to_action(output))
            .collect())
    }

    fn to_action(&self, output: Output<Message<P>>) -> Option<SnapshotAction<P>> {
        match output {
            Output::Deliver { from, message } => {
                Some(SnapshotAction::Receive(self.peers[from], message))
            }
            Output::Transmit { to, wire } => Some(SnapshotAction::Send(self.peers[to], wire)),
            Output::TakeState(id) => Some(SnapshotAction::TakeState(id)),
            Output::Record { id, message, .. } => {
                Some(SnapshotAction::Add(id, in_transit(message)?))
            }
            Output::Complete(id) => Some(SnapshotAction::Complete(id)),
            Output::Declined(_) | Output::Ended(_) => None,
        }
    }
}

/// Returns the page in a message, if it contains one.
fn in_transit<P>(message: Message<P>) -> Option<SavedPage<P>> {
    let Body::Give { grant, contents } = message.body else {
        return None;
    };
    Some(SavedPage {
        page: grant.page,
        version: grant.version.saturating_sub(u64::from(grant.write)),
        contents: contents?,
    })
}
