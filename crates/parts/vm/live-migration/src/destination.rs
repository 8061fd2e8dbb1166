//! The side that receives the guest.

mod link;
mod memory;
mod switch;

use std::collections::{BTreeMap, BTreeSet};

use crate::{Failure, Features, Layout, LinkError, Message, PageRange, PageSet, Section, section};

/// The guest configuration and features that a destination accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Accepts {
    /// Memory and machine, which must be equal to the source's.
    pub layout: Layout,
    /// The features that a source may use.
    pub features: Features,
    /// Maximum size of the device state in bytes.
    pub state_max: usize,
    /// How long the source may be silent while the guest waits for a page, in nanoseconds.
    pub patience: u64,
}

impl Accepts {
    /// Accepts all features of this build except the fence, and up to 64 MiB of device state.
    pub fn new(layout: Layout) -> Self {
        let zstd = if cfg!(feature = "zstd") {
            Features::ZSTD
        } else {
            Features::default()
        };
        Self {
            layout,
            features: Features::POST_COPY
                .and(Features::ARRIVALS)
                .and(Features::PREPARED_AHEAD)
                .and(zstd),
            state_max: 64 << 20,
            patience: 10_000_000_000,
        }
    }

    /// Enables the fence: the caller must answer [`DestinationAction::AskFence`].
    #[must_use]
    pub fn with_fence(mut self) -> Self {
        self.features = self.features.and(Features::FENCE);
        self
    }
}

/// An event at the destination.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DestinationEvent {
    /// A message was received over channel 0. [`Message::Hello`] begins a connection.
    Message {
        /// The connection epoch in the message's frame. Late messages from older connections are
        /// ignored.
        epoch: u32,
        /// The decoded control message.
        message: Message,
    },
    /// The connection was lost or carried invalid data. Report this only after all page writes from
    /// it have finished.
    LinkDown,
    /// A batch of pages was received over any channel.
    Pages {
        /// The connection epoch in the batch's frame.
        epoch: u32,
        /// The batch's number.
        batch: u32,
        /// The length of the batch's frame.
        bytes: u32,
        /// The page ranges in the batch.
        pages: Vec<PageRange>,
    },
    /// [`DestinationAction::Write`] is complete.
    Written {
        /// The epoch of the connection that carried the batch.
        epoch: u32,
        /// The batch's number.
        batch: u32,
    },
    /// The answer to [`DestinationAction::Load`]: whether the guest can run.
    Loaded(bool),
    /// The guest, or a device being loaded, waits for this page.
    Fault(u64),
    /// The answer to [`DestinationAction::AskFence`], or an operator's decision. `true`: the guest
    /// belongs to this side, and will never run at the source again. `false`: it belongs to the
    /// source.
    Fence(bool),
    /// The migration is cancelled. Ignored once the guest was given to this side.
    Cancel,
    /// A timer tick. Send this at the time returned by [`Destination::next_deadline`].
    Tick,
}

/// Actions that the destination requests, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DestinationAction {
    /// Send this message over channel 0.
    Send(Message),
    /// Write these pages of the received batch, and answer with [`DestinationEvent::Written`].
    Write {
        /// The epoch of the connection that carried the batch.
        epoch: u32,
        /// The batch's number.
        batch: u32,
        /// The pages to write.
        pages: Vec<PageRange>,
        /// Whether to overwrite pages that are already present. If `false`, they must be left
        /// unchanged, because the guest may have written them.
        replace: bool,
    },
    /// Discard the pages in [`Destination::missing`]. Block the guest when it accesses one of them,
    /// and report the access with [`DestinationEvent::Fault`].
    Discard,
    /// Load these devices, which replace any loaded before, and answer with
    /// [`DestinationEvent::Loaded`].
    Load(Vec<Section>),
    /// Ask the fence to give the guest to this side, or acquire the guest's exclusive resources
    /// (see [`Destination::taking_over`]). Answer with [`DestinationEvent::Fence`]. The answer may
    /// take any amount of time.
    AskFence,
    /// Run the guest. It belongs to this side.
    Run,
    /// This page has already arrived: wake the threads that wait for it.
    Wake(u64),
    /// Close the connection, without reporting [`DestinationEvent::LinkDown`]. The source may open
    /// a new connection once all page writes from this one have finished.
    Close(LinkError),
    /// The migration is over. On success, the guest runs here with all its memory. On failure, it
    /// will never run here.
    Finished(Result<(), Failure>),
}

/// The phase of the migration, as the destination sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DestinationPhase {
    /// The guest is at the source. Its memory is being received.
    Receiving,
    /// The guest is paused at the source. Its devices are being loaded here.
    Loading,
    /// The guest is loaded at the destination, which has not seen the source hand it over.
    Prepared,
    /// The guest runs on neither side. The source has handed it over, and the destination is asking
    /// the fence or opening the disks.
    Fencing,
    /// The guest runs at the destination. Some of its pages may be missing.
    Running,
    /// The migration has failed: the guest stays at the source.
    Failed(Failure),
}

/// The state machine for the destination's side of one migration.
///
/// Its state is plain data that can be compared and hashed, so a model checker can use this type
/// directly.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Destination {
    accepts: Accepts,
    phase: DestinationPhase,
    session: Option<u128>,
    epoch: u32,
    connected: bool,
    fence: bool,
    /// Whether the source is waiting for this side to finish its preparation.
    is_awaited: bool,
    /// Whether resources must be acquired before the guest runs.
    takes_over: bool,
    missing: PageSet,
    state: Vec<u8>,
    /// Completely received preparation data that the VMM has not taken yet.
    ahead: Vec<u8>,
    arrivals: Vec<u8>,
    /// Number of pages that must arrive before the devices are loaded.
    load_after: Option<u64>,
    /// A [`DestinationAction::Load`] is in progress, although its result may be ignored.
    loading: bool,
    /// The number of pages written over the current connection.
    written: u64,
    has_pages: bool,
    writing: BTreeMap<u32, Writing>,
    /// Pages for which the guest or a device waits.
    awaited: BTreeSet<u64>,
    finished: bool,
    deadline: u64,
}

/// A batch that is being written.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Writing {
    pages: Vec<PageRange>,
    bytes: u32,
}

impl Destination {
    /// Creates a destination that waits for a source to connect.
    pub fn new(accepts: Accepts) -> Self {
        Self {
            accepts,
            phase: DestinationPhase::Receiving,
            session: None,
            epoch: 0,
            connected: false,
            fence: false,
            is_awaited: false,
            takes_over: false,
            missing: PageSet::new(accepts.layout.pages),
            state: Vec::new(),
            ahead: Vec::new(),
            arrivals: Vec::new(),
            load_after: None,
            loading: false,
            written: 0,
            has_pages: false,
            writing: BTreeMap::new(),
            awaited: BTreeSet::new(),
            finished: false,
            deadline: u64::MAX,
        }
    }

    /// Requests [`DestinationAction::AskFence`] before the guest runs here even if the source uses
    /// no fence. The VMM can use this to acquire exclusive resources, such as a disk that is
    /// written in place. The source has released them by then. If the answer is `false`, the guest
    /// returns to the source.
    #[must_use]
    pub fn taking_over(mut self) -> Self {
        self.takes_over = true;
        self
    }

    /// Processes an event and returns the actions to execute. `now` is in nanoseconds since an
    /// arbitrary fixed epoch.
    pub fn step(&mut self, event: DestinationEvent, now: u64) -> Vec<DestinationAction> {
        let mut out = Vec::new();
        if event == DestinationEvent::Tick {
            if self.next_deadline().is_some_and(|deadline| now >= deadline) {
                self.close(LinkError::Silent, &mut out);
            }
            return out;
        }
        if !matches!(event, DestinationEvent::Fault(_)) || self.awaited.is_empty() {
            self.deadline = now.saturating_add(self.accepts.patience);
        }
        if let Err(error) = self.handle_event(event, &mut out) {
            self.close(error, &mut out);
        }
        self.report_result_if_finished(&mut out);
        out
    }

    fn handle_event(
        &mut self,
        event: DestinationEvent,
        out: &mut Vec<DestinationAction>,
    ) -> Result<(), LinkError> {
        match event {
            DestinationEvent::Message { epoch, message } => match message {
                Message::Hello(hello) => self.handle_hello(&hello, out)?,
                message if self.connected && epoch == self.epoch => {
                    self.handle_message(message, out)?;
                }
                _ => {}
            },
            DestinationEvent::LinkDown => self.connection_lost(),
            DestinationEvent::Pages {
                epoch,
                batch,
                bytes,
                pages,
            } if self.connected && epoch == self.epoch => {
                self.handle_pages(batch, Writing { pages, bytes }, out)?;
            }
            DestinationEvent::Written { epoch, batch } if epoch == self.epoch => {
                self.on_batch_written(batch, out);
            }
            DestinationEvent::Loaded(succeeded) => self.on_state_loaded(succeeded, out),
            DestinationEvent::Fault(page) => self.on_page_fault(page, out),
            DestinationEvent::Fence(won) => self.on_fence_result(won, out),
            DestinationEvent::Cancel => self.give_up(Failure::Cancelled, out),
            _ => {}
        }
        Ok(())
    }

    fn handle_message(
        &mut self,
        message: Message,
        out: &mut Vec<DestinationAction>,
    ) -> Result<(), LinkError> {
        match message {
            Message::Switch => self.on_switch()?,
            Message::Missing(part) => {
                self.check_load_not_requested()?;
                part.add_to(&mut self.missing)?;
            }
            Message::State(bytes) => self.handle_state(&bytes)?,
            Message::Load { pages } => {
                self.check_load_not_requested()?;
                self.load_after = Some(pages);
                self.discard_missing_pages(out);
                self.load_devices_if_ready(out)?;
            }
            Message::Commit => self.on_commit(out)?,
            Message::Cancel => self.give_up(Failure::GaveUp, out),
            _ => return Err(LinkError::Unexpected("a message of a destination")),
        }
        Ok(())
    }

    /// When to call [`step`](Self::step) with [`DestinationEvent::Tick`], if no other event occurs
    /// before.
    pub fn next_deadline(&self) -> Option<u64> {
        (self.connected && !self.awaited.is_empty()).then_some(self.deadline)
    }

    /// The current phase of the migration.
    pub fn phase(&self) -> DestinationPhase {
        self.phase
    }

    /// Whether the source requires a fence to decide between the sides.
    pub fn has_fence(&self) -> bool {
        self.fence
    }

    /// Takes the preparation data, which the source sends while the guest is still running there.
    /// Returns `None` if no new complete data has arrived since the last call.
    pub fn take_ahead(&mut self) -> Option<Vec<Section>> {
        let ahead = std::mem::take(&mut self.ahead);
        let sections = section::decode(&ahead).ok()?;
        (!sections.is_empty()).then_some(sections)
    }

    /// The message to send to the source once the VMM has processed the [preparation
    /// data](Self::take_ahead), if the source waits for it.
    pub fn prepared_ahead(&self) -> Option<Message> {
        (self.is_awaited && self.connected).then(|| Message::State(Vec::new()))
    }

    /// The input, such as network frames, that reached the guest at the source while it was paused.
    /// It is available after the hand-over, and must be delivered before any input that arrives
    /// here.
    pub fn arrivals(&self) -> &[u8] {
        &self.arrivals
    }

    /// The pages that have not arrived yet. Valid once [`DestinationAction::Discard`] was
    /// requested.
    pub fn missing(&self) -> &PageSet {
        &self.missing
    }
}
