//! The event loop that handles page faults, peer messages and application commands.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use chandy_lamport::SnapshotId;
use serde_bytes::ByteBuf;

use super::events::{Ready, WaitMode};
use super::frame::Hello;
use super::links::{JoinError, Link};
use super::pages::{Pages, now};
use super::region::{RegionError, Shared};
use super::statistics::{AccessEvent, add_to_counter};
use super::view::FAULTS_MAX;
use crate::protocol::snapshot::{SavedPage, SnapshotChannels};
use crate::release::ReleaseNode;
use crate::{Access, Node, NodeId, NodeSet, PageId, ProtocolError, Time};

/// Extra hold time in nanoseconds, which lets the faulting thread wake up and use a page before the
/// page is revoked.
const WAKEUP_SLACK: Time = 50_000;

/// A command from the application. Its `Sender` notifies the calling thread on completion.
#[derive(Debug)]
pub(super) enum Command {
    Release(Sender<()>),
    Acquire(Sender<()>),
    /// Takes part in the given snapshot, and replies with the pages that this node must save.
    Snapshot(SnapshotId, Sender<Vec<SavedPage<ByteBuf>>>),
    Leave(Sender<()>),
    /// Stops the service immediately, without transferring its pages to other nodes.
    Crash,
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) me: NodeId,
    pub(super) shared: Arc<Shared>,
    pub(super) node: Node<ByteBuf>,
    pub(super) pages: Pages,
    pub(super) release_node: ReleaseNode<ByteBuf>,
    pub(super) release_pages: Pages,
    pub(super) channels: SnapshotChannels<ByteBuf>,
    pub(super) links: Vec<Option<Link>>,
    /// Nodes whose sockets may have more data than was read.
    pub(super) unread: NodeSet,
    /// Peers that were just sent a page request. Their sockets are read without polling first,
    /// because on a busy CPU the reply has often arrived already.
    pub(super) awaiting_reply: NodeSet,
    /// Peers that have hung up. Their sockets are read until EOF.
    pub(super) closing: NodeSet,
    /// Disconnected peers that may still be running.
    pub(super) cut_off: NodeSet,
    /// Lost peers that need no further notice of their exclusion.
    pub(super) notified: NodeSet,
    commands: Receiver<Command>,
    releasing: Vec<Sender<()>>,
    acquiring: Vec<Sender<()>>,
    pub(super) snapshots: BTreeMap<SnapshotId, PendingSnapshot>,
    leaving: Option<Sender<()>>,
    /// Failed nodes, which are reported to the application once recovery is complete.
    pub(super) lost: Vec<NodeId>,
    /// Lost pages: threads that access them get SIGBUS.
    pub(super) poisoned: BTreeSet<PageId>,
    /// The time of the timer's next event.
    timer_deadline: Time,
    pub(super) is_stopped: bool,
}

/// This node's part of a snapshot in progress.
#[derive(Debug, Default)]
pub(super) struct PendingSnapshot {
    pub(super) pages: Vec<SavedPage<ByteBuf>>,
    pub(super) is_complete: bool,
    pub(super) reply: Option<Sender<Vec<SavedPage<ByteBuf>>>>,
    /// Peers whose markers have arrived.
    pub(super) markers_received: NodeSet,
}

impl Service {
    pub(super) fn new(
        shared: Arc<Shared>,
        hello: &Hello,
        mut links: Vec<Option<Link>>,
        commands: Receiver<Command>,
        records: bool,
    ) -> Result<Self, JoinError> {
        let me = NodeId(hello.node);
        let (first, release_count) = (hello.sequential.pages, hello.release.pages);
        let channels = SnapshotChannels::new(me, hello.sequential.nodes);
        for (node, link) in (0..).map(NodeId).zip(&links) {
            if let Some(link) = link {
                let added = shared.events.add(node, link.as_fd(), false);
                added.map_err(JoinError::Connect)?;
            }
        }
        let peer_memory = links
            .iter_mut()
            .map(|link| link.as_mut()?.peer_memory.take());
        let peer_memory = peer_memory.collect();
        // A packet may have been read together with its sender's `Hello`, which epoll cannot know.
        let unread = (0..hello.sequential.nodes)
            .map(NodeId)
            .fold(NodeSet::EMPTY, NodeSet::with);
        Ok(Self {
            me,
            node: Node::new(hello.sequential.clone(), me)?.in_order(),
            pages: Pages::new(Arc::clone(&shared), 0, first, records),
            release_node: ReleaseNode::new(hello.release.clone(), me)?,
            release_pages: Pages::new(Arc::clone(&shared), first, release_count, records)
                .with_peer_memory(peer_memory),
            channels: channels.map_err(|error| JoinError::Memory(io::Error::other(error)))?,
            shared,
            links,
            unread,
            awaiting_reply: NodeSet::EMPTY,
            closing: NodeSet::EMPTY,
            cut_off: NodeSet::EMPTY,
            notified: NodeSet::EMPTY,
            commands,
            releasing: Vec::new(),
            acquiring: Vec::new(),
            snapshots: BTreeMap::new(),
            leaving: None,
            lost: Vec::new(),
            poisoned: BTreeSet::new(),
            timer_deadline: 0,
            is_stopped: false,
        })
    }

    pub(super) fn history(&mut self) -> Vec<AccessEvent> {
        let mut history = self.pages.history();
        history.extend(self.release_pages.history());
        history
    }

    /// Runs one iteration of the event loop. `is_service` is set on the service thread, which is
    /// the only thread that may report lost nodes and pages to the application.
    pub(super) fn run_once(&mut self, ready: Ready, is_service: bool) -> Result<(), RegionError> {
        if ready.faults {
            self.serve_faults()?;
        }
        if ready.commands {
            self.serve_commands()?;
        }
        self.closing = self.closing.union(ready.hung_up);
        for node in ready.nodes.union(self.unread).iter() {
            self.receive_from_peer(node)?;
        }
        self.finish_iteration(is_service)
    }

    /// Decides how to wait before the next event-loop iteration.
    pub(super) fn choose_wait_mode(&mut self) -> WaitMode {
        let awaiting_reply = std::mem::take(&mut self.awaiting_reply);
        let is_idle = self.unread.is_empty();
        self.unread = self.unread.union(awaiting_reply);
        match (is_idle, awaiting_reply.is_empty()) {
            (true, true) => WaitMode::Wait,
            (true, false) => WaitMode::Skip,
            (false, _) => WaitMode::Poll,
        }
    }

    fn finish_iteration(&mut self, is_service: bool) -> Result<(), RegionError> {
        if self.node.next_deadline().is_some_and(|at| at <= now()) {
            let ticked = self.node.tick(now(), &mut self.pages);
            self.finish_input(ticked, None)?;
        }
        self.send()?;
        self.arm_timer()?;
        if self.has_unreported_loss() {
            if !is_service {
                return Ok(());
            }
            self.report_loss()?;
        }
        self.complete_commands();
        Ok(())
    }

    fn arm_timer(&mut self) -> Result<(), RegionError> {
        // Leave the timer alone if it is armed for an earlier time. Firing early is harmless,
        // because the timer is then rearmed.
        if let Some(at) = self
            .node
            .next_deadline()
            .map(|at| at.saturating_add(WAKEUP_SLACK))
            && (at < self.timer_deadline || self.timer_deadline <= now())
        {
            self.timer_deadline = at;
            let set = self.shared.events.wake_at(at);
            set.map_err(RegionError::Memory)?;
        }
        Ok(())
    }

    fn serve_faults(&mut self) -> Result<(), RegionError> {
        loop {
            let faults = self.shared.view.next_faults();
            let faults = faults.map_err(RegionError::Memory)?;
            for &(page, access) in &faults {
                self.count_fault(access);
                self.serve_fault(page, access)?;
            }
            self.send()?;
            faults.iter().for_each(|&(page, _)| self.prefault(page));
            if faults.len() < FAULTS_MAX {
                return Ok(());
            }
        }
    }

    pub(super) fn count_fault(&self, access: Access) {
        let counters = &self.shared.counters;
        let counter = if access == Access::Write {
            &counters.write_faults
        } else {
            &counters.read_faults
        };
        add_to_counter(counter, 1);
    }

    /// Requests access to a page on behalf of the calling thread.
    pub(super) fn request_access(
        &mut self,
        page: PageId,
        access: Access,
    ) -> Result<(), RegionError> {
        self.serve_fault(page, access)?;
        self.send()?;
        self.prefault(page);
        self.arm_timer()
    }

    /// Allocates memory for a page while the request for it is in flight.
    fn prefault(&self, page: PageId) {
        if let Some(page) = self.pages.to_local(page) {
            self.pages.prefault(page);
        } else if let Some(page) = self.release_pages.to_local(page) {
            self.release_pages.prefault(page);
        }
    }

    /// Returns whether the faulting thread should retry, because either access has been granted or
    /// the page is poisoned.
    pub(super) fn allows(&self, page: PageId, access: Access) -> bool {
        self.access_to(page) >= access || self.is_poisoned(page)
    }

    /// Returns whether all accesses to the page get SIGBUS permanently.
    pub(super) fn is_poisoned(&self, page: PageId) -> bool {
        self.poisoned.contains(&page)
    }

    /// Returns whether this node has a pending request for the page.
    pub(super) fn is_requested(&self, page: PageId) -> bool {
        let is_requested = match self.pages.to_local(page) {
            Some(page) => self.node.has_pending_request(page),
            None => (self.release_pages.to_local(page))
                .is_some_and(|page| self.release_node.has_pending_request(page)),
        };
        is_requested && !self.is_poisoned(page)
    }

    /// Infers the kind of a faulting access from the page's current protection.
    pub(super) fn infer_fault_access(&self, page: PageId) -> Access {
        match self.access_to(page) {
            Access::None => Access::Read,
            Access::Read | Access::Write => Access::Write,
        }
    }

    fn access_to(&self, page: PageId) -> Access {
        let release = |page| self.release_pages.to_local(page);
        match self.pages.to_local(page) {
            Some(page) => self.pages.access_to(page),
            None => release(page).map_or(Access::None, |page| self.release_pages.access_to(page)),
        }
    }

    fn serve_fault(&mut self, page: PageId, access: Access) -> Result<(), RegionError> {
        let served = if let Some(page) = self.pages.to_local(page) {
            self.node.fault(now(), page, access, &mut self.pages)
        } else if let Some(page) = self.release_pages.to_local(page) {
            self.release_node
                .fault(page, access, &mut self.release_pages)
        } else {
            Err(ProtocolError::NoSuchPage(page))
        };
        self.finish_input(served, None)
    }

    fn serve_commands(&mut self) -> Result<(), RegionError> {
        while let Ok(command) = self.commands.try_recv() {
            match command {
                Command::Release(done) => {
                    self.release_node.release(&mut self.release_pages);
                    self.releasing.push(done);
                }
                Command::Acquire(done) => {
                    self.release_node.acquire();
                    self.acquiring.push(done);
                }
                Command::Snapshot(id, done) => self.begin_snapshot(id, done)?,
                Command::Leave(done) => {
                    self.leaving = Some(done);
                    let left = self.node.leave(now(), &mut self.pages);
                    self.finish_input(left, None)?;
                }
                Command::Crash => self.is_stopped = true,
            }
            self.finish_input(Ok(()), None)?;
        }
        Ok(())
    }

    fn begin_snapshot(
        &mut self,
        id: SnapshotId,
        done: Sender<Vec<SavedPage<ByteBuf>>>,
    ) -> Result<(), RegionError> {
        // A new snapshot cannot complete once a node is gone. Dropping `done` reports the failure
        // to the caller.
        if !self.snapshots.contains_key(&id) && !self.node.lost_nodes().is_empty() {
            return Ok(());
        }
        self.snapshots.entry(id).or_default().reply = Some(done);
        let actions = self.channels.begin(id);
        let actions = actions.map_err(|error| RegionError::Memory(io::Error::other(error)))?;
        self.apply_snapshot_actions(actions)
    }

    /// Returns whether a loss must be reported to the application now.
    pub(super) fn has_unreported_loss(&self) -> bool {
        let has_poisoned =
            !self.pages.poisoned.is_empty() || !self.release_pages.poisoned.is_empty();
        // Wait until the recovery messages have been sent, because the application may exit when it
        // is notified of the loss.
        (!self.lost.is_empty() || has_poisoned) && self.node.is_recovered() && !self.has_output()
    }

    fn report_loss(&mut self) -> Result<(), RegionError> {
        let mut pages = std::mem::take(&mut self.pages.poisoned);
        pages.append(&mut self.release_pages.poisoned);
        let nodes = std::mem::take(&mut self.lost);
        if self.leaving.is_some() {
            // Do not report losses while leaving. The application no longer uses the region, and
            // other nodes may be leaving with their pages at the same time.
            return Ok(());
        }
        let lost = self.shared.record_loss(&nodes, &pages);
        self.poisoned.extend(pages);
        lost.map_err(RegionError::Memory)
    }

    fn complete_commands(&mut self) {
        // Notify the threads whose commands have completed. Ignore send errors, because a thread
        // may no longer be waiting.
        if self.release_node.is_released() {
            self.releasing.drain(..).for_each(|done| _ = done.send(()));
        }
        if self.release_node.is_acquired() {
            self.acquiring.drain(..).for_each(|done| _ = done.send(()));
        }
        self.snapshots.retain(|_, snapshot| {
            let reply = snapshot.reply.take_if(|_| snapshot.is_complete);
            let Some(done) = reply else {
                return true;
            };
            let _ = done.send(std::mem::take(&mut snapshot.pages));
            false
        });
        if self.node.has_left()
            && !self.has_output()
            && let Some(done) = self.leaving.take()
        {
            self.links.iter().flatten().for_each(Link::announce_end);
            self.is_stopped = true;
            let _ = done.send(());
        }
    }
}
