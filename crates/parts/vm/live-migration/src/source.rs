//! The source side of a migration.

mod copy;
mod link;
mod preparation;
mod switch;

use std::collections::BTreeMap;

#[cfg(all(feature = "linux", target_os = "linux"))]
pub(crate) use switch::STATE_BYTES;

use crate::convergence::Round;
use crate::wire::Refusal;
use crate::{
    Batch, Config, ConfigError, Failure, Layout, LinkError, Message, PageRange, PageSet, PostCopy,
    Prepager, Section,
};
use preparation::Preparation;

/// An event at the source.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SourceEvent {
    /// A connection with `channels` channels was established. Reset any encoder that sends deltas.
    LinkUp {
        /// The number of channels, at least one.
        channels: u16,
    },
    /// The connection was lost, or carried invalid data.
    LinkDown,
    /// A message was received over channel 0.
    Message {
        /// The connection epoch in the message's frame. Late messages from older connections are
        /// ignored.
        epoch: u32,
        /// The decoded control message.
        message: Message,
    },
    /// The answer to [`SourceAction::ReadDirty`].
    Dirty(PageSet),
    /// The answer to [`SourceAction::Pause`].
    Paused {
        /// Pages written since the dirty log was last read.
        dirty: PageSet,
        /// The saved state of the devices and vCPUs.
        state: Vec<Section>,
    },
    /// The answer to [`SourceAction::AskFence`], or an operator's decision. `true`: the guest
    /// belongs to this side, never ran at the destination and never will. `false`: it belongs to
    /// the destination.
    Fence(bool),
    /// Switch to post-copy now. Ignored if the configuration says
    /// [`PostCopy::Never`](crate::PostCopy::Never): the destination may not support it.
    PostCopyNow,
    /// The migration is cancelled. Ignored once the guest was handed over.
    Cancel,
    /// A timer tick. Send this at the time returned by [`Source::next_deadline`].
    Tick,
}

/// Actions that the source requests, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SourceAction {
    /// Send this message over channel 0.
    Send(Message),
    /// Read these pages, and send them over this channel.
    SendPages {
        /// The channel to send on.
        channel: u16,
        /// The pages to read and send.
        batch: Batch,
    },
    /// Log written pages from now on, until [`SourceAction::Finished`].
    TrackDirty,
    /// Report the pages that were written since the last request, with [`SourceEvent::Dirty`].
    ReadDirty,
    /// Throttle the guest's writing by this many thousandths of its time. 0 ends the throttling.
    Throttle(u16),
    /// Stop the guest, and answer with [`SourceEvent::Paused`].
    Pause,
    /// Let the guest run.
    Resume,
    /// Ask the fence to give the guest to this side. The fence must act as a test-and-set, which
    /// permanently gives the guest to only one side. Answer with [`SourceEvent::Fence`]. The answer
    /// may take any amount of time.
    AskFence,
    /// Close the connection: no [`SourceEvent::LinkDown`] is needed. Another may be opened.
    Close(LinkError),
    /// A round of copying has ended.
    Report(Round),
    /// The migration is over: the guest and all its memory have moved, or it keeps running here.
    Finished(Result<(), Failure>),
}

/// The phase of the migration, as the source sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SourcePhase {
    /// Pre-copy: the guest runs at the source while its memory is copied.
    Live,
    /// The guest is paused at the source, and the rest of its memory is copied.
    Switching {
        /// Whether some memory will be sent afterwards.
        post_copy: bool,
    },
    /// The guest was handed over, but the destination has not confirmed that it is running. If the
    /// connection is lost, only a new connection, the fence or an operator can determine which side
    /// owns the guest.
    Committed,
    /// Post-copy: the guest runs at the destination, and the source serves the pages that are still
    /// missing.
    Serving,
    /// The guest runs at the destination and no longer needs the source.
    Done,
    /// The migration has failed: the guest keeps running at the source.
    Failed(Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Link {
    Down,
    /// [`Message::Hello`] was sent, at this time.
    Greeting(u64),
    Up,
}

/// A pending request to the VMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum VmmRequest {
    Dirty,
    Pause { post_copy: bool },
}

/// The source's side of one migration.
///
/// Its state is plain data, which can be compared and hashed: model checkers use this type itself.
///
/// The same loop works over any transport, here a pair of vectors:
///
/// ```rust
/// use live_migration::{
///     Accepts, Config, Destination, DestinationAction, DestinationEvent, Layout, PageSet,
///     Source, SourceAction, SourceEvent, SourcePhase,
/// };
///
/// fn main() -> Result<(), live_migration::ConfigError> {
///     let layout = Layout::of_bytes(1 << 20);
///     let mut source = Source::new(Config::PRE_COPY, layout, 0x5eed)?;
///     let mut destination = Destination::new(Accepts::new(layout));
///     let (epoch, mut runs) = (1, false);
///     let mut here = vec![SourceEvent::LinkUp { channels: 1 }];
///     let mut there = vec![];
///     while !here.is_empty() || !there.is_empty() {
///         for action in std::mem::take(&mut here)
///             .into_iter()
///             .flat_map(|event| source.step(event, 0))
///         {
///             match action {
///                 SourceAction::Send(message) => {
///                     there.push(DestinationEvent::Message { epoch, message })
///                 }
///                 // `PageEncoder` makes a frame of these, and `PageBatch` reads it.
///                 SourceAction::SendPages { batch, .. } => there.push(DestinationEvent::Pages {
///                     epoch,
///                     batch: batch.number,
///                     bytes: 4096,
///                     pages: batch.pages,
///                 }),
///                 SourceAction::ReadDirty => {
///                     here.push(SourceEvent::Dirty(PageSet::new(layout.pages)))
///                 }
///                 SourceAction::Pause => here.push(SourceEvent::Paused {
///                     dirty: PageSet::new(layout.pages),
///                     state: vec![],
///                 }),
///                 _ => {}
///             }
///         }
///         for action in std::mem::take(&mut there)
///             .into_iter()
///             .flat_map(|event| destination.step(event, 0))
///         {
///             match action {
///                 DestinationAction::Send(message) => {
///                     here.push(SourceEvent::Message { epoch, message })
///                 }
///                 DestinationAction::Write { epoch, batch, .. } => {
///                     there.push(DestinationEvent::Written { epoch, batch })
///                 }
///                 DestinationAction::Load(_devices) => {
///                     there.push(DestinationEvent::Loaded(true))
///                 }
///                 DestinationAction::Run => runs = true,
///                 _ => {}
///             }
///         }
///     }
///     assert!(runs && source.phase() == SourcePhase::Done);
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Source {
    config: Config,
    layout: Layout,
    session: u128,
    phase: SourcePhase,
    link: Link,
    epoch: u32,
    channels: u16,
    asked: Option<VmmRequest>,
    /// Whether the connection was lost after the pending VMM request was made. If so, its answer is
    /// ignored.
    is_request_stale: bool,
    /// Whether writes are logged.
    tracking: bool,
    /// Pages whose contents the destination lacks, except those in transit.
    left: PageSet,
    in_flight: BTreeMap<u32, Vec<PageRange>>,
    pages_in_flight: u32,
    next_batch: u32,
    /// Number of pages sent over this connection.
    sent: u64,
    cursor: u64,
    /// Pages that are sent before others.
    first: PageSet,
    prepager: Prepager,
    round: Round,
    round_began: u64,
    round_trip: u64,
    throttle: u16,
    post_copy_now: bool,
    /// The pages that the destination reports as missing, until the list is complete.
    reported_missing: PageSet,
    /// The time after which the destination has been silent for too long.
    deadline: u64,
    /// When contact with the destination was lost, if no new connection has carried a message
    /// since.
    lost_at: Option<u64>,
    fence_asked: bool,
    /// Whether input that arrives while the guest is paused is forwarded to the destination.
    arrivals: bool,
    preparation: Preparation,
}

impl Source {
    /// Creates a source that waits for its first connection. `session` must be unique to this
    /// migration.
    pub fn new(config: Config, layout: Layout, session: u128) -> Result<Self, ConfigError> {
        config.check(&layout)?;
        Ok(Self {
            prepager: Prepager::new(config.prepaging.clone(), config.fault_around),
            config,
            layout,
            session,
            phase: SourcePhase::Live,
            link: Link::Down,
            epoch: 0,
            channels: 0,
            asked: None,
            is_request_stale: false,
            tracking: false,
            left: PageSet::full(layout.pages),
            in_flight: BTreeMap::new(),
            pages_in_flight: 0,
            next_batch: 0,
            sent: 0,
            cursor: 0,
            first: PageSet::new(0),
            round: Round::default(),
            round_began: 0,
            round_trip: 0,
            throttle: 0,
            post_copy_now: false,
            reported_missing: PageSet::new(layout.pages),
            deadline: u64::MAX,
            lost_at: None,
            fence_asked: false,
            arrivals: false,
            preparation: Preparation::default(),
        })
    }

    /// Forwards input that arrives while the guest is paused, such as network frames. The caller
    /// must send it as [`Message::State`] before [`Message::Commit`]. Destinations of older
    /// releases reject this.
    #[must_use]
    pub fn with_arrivals(mut self) -> Self {
        self.arrivals = true;
        self
    }

    /// Sends these pages before others from now on, as the destination needs them to prepare.
    pub fn send_first(&mut self, pages: PageSet) {
        self.first = pages;
    }

    /// Processes an event and returns the actions to execute. `now` is in nanoseconds since an
    /// arbitrary fixed epoch.
    pub fn step(&mut self, event: SourceEvent, now: u64) -> Vec<SourceAction> {
        let mut out = Vec::new();
        if event == SourceEvent::Tick {
            self.tick(now, &mut out);
        } else {
            self.deadline = now.saturating_add(self.config.patience);
            if let Err(error) = self.handle_event(event, now, &mut out) {
                self.close(error, &mut out);
            }
        }
        if self.link == Link::Down && self.epoch > 0 {
            self.lost_at.get_or_insert(now);
        }
        self.make_progress(now, &mut out);
        out
    }

    fn handle_event(
        &mut self,
        event: SourceEvent,
        now: u64,
        out: &mut Vec<SourceAction>,
    ) -> Result<(), LinkError> {
        match event {
            SourceEvent::LinkUp { channels } => self.send_hello(channels, now, out),
            SourceEvent::LinkDown => self.connection_lost(out),
            SourceEvent::Message { epoch, message } => {
                if epoch == self.epoch && self.link != Link::Down {
                    self.lost_at = None;
                    self.handle_message(message, now, out)?;
                }
            }
            SourceEvent::Dirty(dirty) => self.finish_round(&dirty, now, out),
            SourceEvent::Paused { dirty, state } => self.on_guest_paused(&dirty, &state, now, out),
            SourceEvent::Fence(won) => self.on_fence_result(won, out),
            SourceEvent::PostCopyNow => {
                self.post_copy_now = self.config.post_copy != PostCopy::Never;
            }
            SourceEvent::Cancel => self.fail(Failure::Cancelled, out),
            SourceEvent::Tick => {}
        }
        Ok(())
    }

    fn handle_message(
        &mut self,
        message: Message,
        now: u64,
        out: &mut Vec<SourceAction>,
    ) -> Result<(), LinkError> {
        match message {
            Message::Missing(part) if self.link != Link::Up => {
                part.add_to(&mut self.reported_missing)?;
            }
            Message::Accept(holds) => self.on_handshake_accepted(holds, now, out)?,
            Message::Refuse(refusal @ Refusal::Features(lacking))
                if self.phase == SourcePhase::Live && self.can_drop_features(lacking) =>
            {
                // Close this connection, and retry without the features that the destination lacks.
                return Err(refusal.into());
            }
            Message::Refuse(refusal) if self.phase == SourcePhase::Live => {
                self.fail(Failure::Refused(refusal), out);
            }
            Message::Refuse(refusal) => return Err(refusal.into()),
            Message::Ack { batch, bytes } => self.on_batch_acknowledged(batch, bytes)?,
            Message::Request(page) => self.on_page_request(page, out),
            Message::Prepared => self.on_destination_prepared(out)?,
            Message::Running => self.on_destination_running(now, out)?,
            Message::LoadFailed => self.fail(Failure::LoadFailed, out),
            Message::GaveUp => self.keep_guest(Failure::GaveUp, out),
            Message::State(bytes) if bytes.is_empty() && self.preparation.is_requested() => {
                self.end_preparation_wait(now, out);
            }
            _ => return Err(LinkError::Unexpected("a message of a source")),
        }
        Ok(())
    }

    /// Returns the time at which to call [`step`](Self::step) with [`SourceEvent::Tick`], unless
    /// another event occurs first.
    pub fn next_deadline(&self) -> Option<u64> {
        let give_up = self
            .lost_at
            .map(|at| at.saturating_add(self.config.patience));
        match (self.phase, self.link) {
            (SourcePhase::Done | SourcePhase::Failed(_), _) => None,
            // Requests to the VMM do not time out.
            _ if self.asked.is_some() => None,
            (SourcePhase::Live, Link::Down) => give_up,
            (SourcePhase::Committed, Link::Down) => {
                give_up.filter(|_| self.config.fence && !self.fence_asked)
            }
            (_, Link::Down) => None,
            _ => Some(
                self.preparation
                    .switchover_deadline()
                    .unwrap_or(self.deadline),
            ),
        }
    }

    /// The current phase of the migration.
    pub fn phase(&self) -> SourcePhase {
        self.phase
    }

    /// Whether another connection would be useful.
    pub fn wants_link(&self) -> bool {
        let over = matches!(self.phase, SourcePhase::Done | SourcePhase::Failed(_));
        !over && self.link == Link::Down
    }

    /// Number of pages that the destination lacks or has in an old version, as far as is known
    /// here.
    pub fn pages_left(&self) -> u64 {
        self.left.len() + u64::from(self.pages_in_flight)
    }
}
