//! Serves faults, peers and the application's commands, on the thread that runs it.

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
use super::statistics::{Moment, count};
use super::view::FAULTS_MAX;
use crate::{
    Access, Channels, Node, NodeId, NodeSet, PageId, ProtocolError, ReleaseNode, Saved, Time,
};

/// Additional time, in nanoseconds, for which a page is kept: its thread must wake up before it can
/// use the page.
const SLACK: Time = 50_000;

/// Commands of the application. Its thread is notified when a command is complete.
#[derive(Debug)]
pub(super) enum Command {
    Release(Sender<()>),
    Acquire(Sender<()>),
    /// Takes part in this snapshot; the answer is this node's part.
    Snapshot(SnapshotId, Sender<Vec<Saved<ByteBuf>>>),
    Leave(Sender<()>),
    /// Ends immediately.
    Crash,
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) shared: Arc<Shared>,
    pub(super) node: Node<ByteBuf>,
    pub(super) pages: Pages,
    pub(super) release_node: ReleaseNode<ByteBuf>,
    pub(super) release_pages: Pages,
    pub(super) channels: Channels<ByteBuf>,
    pub(super) links: Vec<Option<Link>>,
    /// Nodes whose sockets may have more data than was read.
    pub(super) unread: NodeSet,
    /// Nodes from which this node has just requested a page. On a busy processor the answer arrives
    /// before this thread continues.
    pub(super) asked: NodeSet,
    /// Nodes whose connections end after the data that was read.
    pub(super) ending: NodeSet,
    commands: Receiver<Command>,
    releasing: Vec<Sender<()>>,
    acquiring: Vec<Sender<()>>,
    pub(super) cuts: BTreeMap<SnapshotId, Cut>,
    leaving: Option<Sender<()>>,
    /// Nodes that are lost and not reported yet: the lost pages are not known immediately.
    pub(super) lost: Vec<NodeId>,
    /// Lost pages: threads that access them get SIGBUS.
    pub(super) broken: BTreeSet<PageId>,
    /// The time of the timer's next event.
    alarm: Time,
    pub(super) is_over: bool,
}

/// This node's part of a snapshot in progress.
#[derive(Debug, Default)]
pub(super) struct Cut {
    pub(super) pages: Vec<Saved<ByteBuf>>,
    pub(super) is_complete: bool,
    pub(super) asked: Option<Sender<Vec<Saved<ByteBuf>>>>,
    /// Nodes that have taken part. Their later actions, such as leaving, do not affect the
    /// snapshot.
    pub(super) marked: NodeSet,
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
        let (first, more) = (hello.sequential.pages, hello.release.pages);
        let channels = Channels::new(me, hello.sequential.nodes);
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
        Ok(Self {
            node: Node::new(hello.sequential.clone(), me)?.in_order(),
            pages: Pages::new(Arc::clone(&shared), 0, first, records),
            release_node: ReleaseNode::new(hello.release.clone(), me)?,
            release_pages: Pages::new(Arc::clone(&shared), first, more, records)
                .with_peer_memory(peer_memory),
            channels: channels.map_err(|error| JoinError::Memory(io::Error::other(error)))?,
            shared,
            links,
            unread: NodeSet::EMPTY,
            asked: NodeSet::EMPTY,
            ending: NodeSet::EMPTY,
            commands,
            releasing: Vec::new(),
            acquiring: Vec::new(),
            cuts: BTreeMap::new(),
            leaving: None,
            lost: Vec::new(),
            broken: BTreeSet::new(),
            alarm: 0,
            is_over: false,
        })
    }

    pub(super) fn history(&mut self) -> Vec<Moment> {
        let mut history = self.pages.history();
        history.extend(self.release_pages.history());
        history
    }

    /// Processes the events. Only the service thread may report a loss to the application.
    pub(super) fn run_once(&mut self, ready: Ready, is_service: bool) -> Result<(), RegionError> {
        if ready.faults {
            self.serve_faults()?;
        }
        if ready.commands {
            self.serve_commands()?;
        }
        self.ending = self.ending.union(ready.ends);
        for node in ready.nodes.union(self.unread).iter() {
            self.serve_node(node)?;
        }
        self.finish(is_service)
    }

    /// How to wait before the next event-loop iteration.
    pub(super) fn wait_mode(&mut self) -> WaitMode {
        let asked = std::mem::take(&mut self.asked);
        let is_idle = self.unread.is_empty();
        self.unread = self.unread.union(asked);
        match (is_idle, asked.is_empty()) {
            (true, true) => WaitMode::Wait,
            (true, false) => WaitMode::Not,
            (false, _) => WaitMode::Poll,
        }
    }

    fn finish(&mut self, is_service: bool) -> Result<(), RegionError> {
        if self.node.next_deadline().is_some_and(|at| at <= now()) {
            let ticked = self.node.tick(now(), &mut self.pages);
            self.finish_input(ticked, None)?;
        }
        self.send()?;
        self.set_alarm()?;
        if self.has_loss() {
            if !is_service {
                return Ok(());
            }
            self.report_loss()?;
        }
        self.answer();
        Ok(())
    }

    fn set_alarm(&mut self) -> Result<(), RegionError> {
        // A timer event that is too early is harmless, and the timer is set again.
        if let Some(at) = self.node.next_deadline().map(|at| at.saturating_add(SLACK))
            && (at < self.alarm || self.alarm <= now())
        {
            self.alarm = at;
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
            faults.iter().for_each(|&(page, _)| self.prepare(page));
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
        count(counter, 1);
    }

    /// Requests a right, for the thread that runs the service.
    pub(super) fn want(&mut self, page: PageId, access: Access) -> Result<(), RegionError> {
        self.serve_fault(page, access)?;
        self.send()?;
        self.prepare(page);
        self.set_alarm()
    }

    /// While the request is in progress, this node allocates memory for the page.
    fn prepare(&self, page: PageId) {
        if let Some(page) = self.pages.own(page) {
            self.pages.prepare(page);
        } else if let Some(page) = self.release_pages.own(page) {
            self.release_pages.prepare(page);
        }
    }

    /// Whether to retry an access: the right was granted, or never will be.
    pub(super) fn allows(&self, page: PageId, access: Access) -> bool {
        self.right_to(page) >= access || self.is_broken(page)
    }

    /// Whether all accesses to the page get SIGBUS permanently.
    pub(super) fn is_broken(&self, page: PageId) -> bool {
        self.broken.contains(&page)
    }

    /// Whether this node waits for a right to the page.
    pub(super) fn is_wanted(&self, page: PageId) -> bool {
        let is_wanted = match self.pages.own(page) {
            Some(page) => self.node.wants(page),
            None => {
                (self.release_pages.own(page)).is_some_and(|page| self.release_node.wants(page))
            }
        };
        is_wanted && !self.is_broken(page)
    }

    /// The lowest right that a blocked thread can have requested.
    pub(super) fn missing(&self, page: PageId) -> Access {
        match self.right_to(page) {
            Access::None => Access::Read,
            Access::Read | Access::Write => Access::Write,
        }
    }

    fn right_to(&self, page: PageId) -> Access {
        let release = |page| self.release_pages.own(page);
        match self.pages.own(page) {
            Some(page) => self.pages.right_to(page),
            None => release(page).map_or(Access::None, |page| self.release_pages.right_to(page)),
        }
    }

    fn serve_fault(&mut self, page: PageId, access: Access) -> Result<(), RegionError> {
        let served = if let Some(page) = self.pages.own(page) {
            self.node.fault(now(), page, access, &mut self.pages)
        } else if let Some(page) = self.release_pages.own(page) {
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
                Command::Crash => self.is_over = true,
            }
            self.finish_input(Ok(()), None)?;
        }
        Ok(())
    }

    fn begin_snapshot(
        &mut self,
        id: SnapshotId,
        done: Sender<Vec<Saved<ByteBuf>>>,
    ) -> Result<(), RegionError> {
        // After a loss no snapshot can be complete: dropping `done` notifies the caller.
        if !self.cuts.contains_key(&id) && !self.node.lost_nodes().is_empty() {
            return Ok(());
        }
        self.cuts.entry(id).or_default().asked = Some(done);
        let seen = self.channels.begin(id);
        let seen = seen.map_err(|error| RegionError::Memory(io::Error::other(error)))?;
        self.follow(seen)
    }

    /// Whether a loss must be reported to the application now.
    pub(super) fn has_loss(&self) -> bool {
        let has_broken = !self.pages.broken.is_empty() || !self.release_pages.broken.is_empty();
        // The application may stop everything in response: by then the others must have received
        // what they need.
        (!self.lost.is_empty() || has_broken) && self.node.is_recovered() && !self.has_output()
    }

    fn report_loss(&mut self) -> Result<(), RegionError> {
        let mut pages = std::mem::take(&mut self.pages.broken);
        pages.append(&mut self.release_pages.broken);
        let nodes = std::mem::take(&mut self.lost);
        if self.leaving.is_some() {
            // The application no longer uses the memory, and others may leave with their pages at
            // the same time.
            return Ok(());
        }
        let lost = self.shared.record_loss(&nodes, &pages);
        self.broken.extend(pages);
        lost.map_err(RegionError::Memory)
    }

    fn answer(&mut self) {
        // The caller may have ended.
        if self.release_node.is_released() {
            self.releasing.drain(..).for_each(|done| _ = done.send(()));
        }
        if self.release_node.is_acquired() {
            self.acquiring.drain(..).for_each(|done| _ = done.send(()));
        }
        self.cuts.retain(|_, cut| {
            let asked = cut.asked.take_if(|_| cut.is_complete);
            let Some(done) = asked else {
                return true;
            };
            let _ = done.send(std::mem::take(&mut cut.pages));
            false
        });
        if self.node.has_left()
            && !self.has_output()
            && let Some(done) = self.leaving.take()
        {
            self.is_over = true;
            let _ = done.send(());
        }
    }
}
