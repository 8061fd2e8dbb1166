//! Runs the source's state machine over byte streams.

use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;

use super::channel::Close;
use super::connection::{Clock, Writer, invalid_data_error, read_frame};
use super::{Channel, End, GuestRam, socket};
use crate::source::STATE_BYTES;
use crate::wire::{FrameReader, FrameWriter, Holds};
use crate::{
    Batch, Config, ConfigError, Layout, Message, PageEncoder, PageSet, Round, Section, Source,
    SourceAction, SourceEvent, SourcePhase, section,
};

/// The operations of the VMM at the source.
pub trait SourceVmm: Send {
    /// Start to log the pages that the guest and its devices write.
    fn track_dirty(&mut self) -> io::Result<()>;
    /// The pages that were written since the last call.
    fn read_dirty(&mut self) -> io::Result<PageSet>;
    /// Return the data with which the destination's VMM can
    /// [prepare](super::DestinationVmm::prepare) while the guest still runs here. Called once for
    /// each connection, unless the guest is paused immediately.
    fn ahead(&mut self) -> Vec<Section> {
        Vec::new()
    }
    /// Return the guest-physical addresses of the pages that the destination needs for its
    /// preparation. These pages are sent before all others. Called after [`ahead`](Self::ahead).
    fn first(&mut self) -> Vec<u64> {
        Vec::new()
    }
    /// Stop the guest and its devices, and save them. Pages that are written during this call must
    /// be reported by the [`read_dirty`](Self::read_dirty) call that follows it.
    fn pause(&mut self) -> io::Result<Vec<Section>>;
    /// Resume the guest, and reacquire any resources that [`give_away`](Self::give_away) released.
    fn resume(&mut self);
    /// Hand the paused guest over to the destination: release exclusive resources, such as disks
    /// that are written in place. [`pause`](Self::pause) must already have flushed all writes to
    /// them. This may be called again after a lost connection, and [`resume`](Self::resume) may
    /// follow if the destination cannot run the guest.
    fn give_away(&mut self) {}
    /// Return all external input, such as network frames, that has reached the guest since
    /// [`pause`](Self::pause). Called after [`give_away`](Self::give_away) if
    /// [`Sender::with_arrivals`] is set. It is called again after a lost connection, and must then
    /// include the data that it returned before.
    fn arrivals(&mut self) -> Vec<u8> {
        Vec::new()
    }
    /// Throttle the guest to slow its memory writes. The argument is the fraction of the guest's
    /// time to take away, in thousandths.
    fn throttle(&mut self, _thousandths: u16) {}
    /// Ask the fence, an atomic test-and-set, whether this side keeps the guest. Only called with
    /// [`Config::fence`].
    fn ask_fence(&mut self) -> bool {
        false
    }
    /// Called at the end of each round of copying.
    fn report(&mut self, _round: Round) {}
}

/// Sends a guest to a [`Receiver`](super::Receiver).
#[derive(Debug)]
pub struct Sender<V> {
    shared: Shared<V>,
    control: mpsc::Sender<Command>,
    orders: mpsc::Receiver<Command>,
    layout: Layout,
    config: Config,
}

/// A request from another thread; `None` ends the connection.
type Command = Option<SourceEvent>;

/// State that several threads share during a connection.
#[derive(Debug)]
struct Shared<V> {
    /// The error with which an operation of the VMM failed.
    failed: Mutex<Option<io::Error>>,
    source: Mutex<Source>,
    vmm: Mutex<Tracked<V>>,
    ram: GuestRam,
    /// Whether guest memory can no longer change, because the guest is paused or has moved.
    is_quiescent: AtomicBool,
    /// Whether input that arrives while the guest is paused is forwarded to the destination.
    arrivals: bool,
    /// Whether memory is copied while the guest runs.
    copies_live: bool,
    /// The maximum wait for the destination's preparation, in nanoseconds.
    preparation: u64,
    clock: Clock,
}

#[derive(Debug)]
struct Tracked<V> {
    vmm: V,
    /// Whether dirty logging is enabled.
    tracks: bool,
}

/// Controls a migration from another thread.
#[derive(Clone, Debug)]
pub struct Control(mpsc::Sender<Command>);

impl Control {
    /// Cancel the migration, if the guest was not handed over yet.
    pub fn cancel(&self) {
        self.send_event(SourceEvent::Cancel);
    }

    /// Switch to post-copy now: move the guest first, and its memory afterwards.
    pub fn post_copy_now(&self) {
        self.send_event(SourceEvent::PostCopyNow);
    }

    /// Applies an operator's decision on which side owns the guest, after a hand-over that was not
    /// confirmed: see [`SourceEvent::Fence`].
    pub fn decide(&self, is_ours: bool) {
        self.send_event(SourceEvent::Fence(is_ours));
    }

    fn send_event(&self, event: SourceEvent) {
        // Ignore the error, which means that the migration is over and the receiver is gone.
        let _ = self.0.send(Some(event));
    }
}

/// The channels of one connection.
struct Link<'a> {
    /// The writer and encoder for channel 0, which several threads share. Every other channel has
    /// its own thread.
    first: Mutex<(Writer, PageEncoder)>,
    others: Vec<mpsc::Sender<Batch>>,
    close: &'a [Close],
    /// Preparation data for the destination's VMM.
    ahead: Vec<u8>,
    /// Whether the destination has been told that the guest is paused. Only modified while `first`
    /// is locked.
    has_switched: AtomicBool,
}

impl Link<'_> {
    /// Sends the preparation data. Does nothing once the guest is paused, because the destination
    /// would mistake the data for device state.
    fn send_preparation_data(&self) -> io::Result<()> {
        let writer = &mut self.first.lock().0;
        if self.ahead.is_empty() || self.has_switched.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut parts = self.ahead.chunks(STATE_BYTES).chain([&[][..]]);
        parts.try_for_each(|bytes| writer.send_message(&Message::State(bytes.to_vec())))
    }

    fn close(&self, how: Shutdown) {
        self.close.iter().for_each(|close| close(how));
    }
}

impl<V: SourceVmm> Sender<V> {
    /// Creates a sender that waits for its first connection. `machine` must be the same on both
    /// sides, and `session` must be unique to this migration.
    pub fn new(
        config: Config,
        ram: GuestRam,
        vmm: V,
        machine: u64,
        session: u128,
    ) -> Result<Self, ConfigError> {
        let layout = ram.layout(machine);
        let (control, orders) = mpsc::channel();
        Ok(Self {
            shared: Shared {
                failed: Mutex::default(),
                source: Mutex::new(Source::new(config.clone(), layout, session)?),
                vmm: Mutex::new(Tracked { vmm, tracks: false }),
                ram,
                is_quiescent: AtomicBool::new(false),
                arrivals: false,
                copies_live: config.live_rounds > 0,
                preparation: 0,
                clock: Clock::start(),
            },
            control,
            orders,
            layout,
            config,
        })
    }

    /// Sends the data of [`SourceVmm::arrivals`] with the guest, to
    /// [`DestinationVmm::arrived`](super::DestinationVmm::arrived). Destinations of older releases
    /// reject this.
    #[must_use]
    pub fn with_arrivals(mut self) -> Self {
        let source = self.shared.source.into_inner();
        self.shared.source = Mutex::new(source.with_arrivals());
        self.shared.arrivals = true;
        self
    }

    /// Keeps the guest running at the source until
    /// [`DestinationVmm::prepare`](super::DestinationVmm::prepare) has returned, if
    /// [`SourceVmm::ahead`] returned any data. The switchover is delayed by no longer than `most`
    /// plus one second.
    #[must_use]
    pub fn with_preparation(mut self, most: Duration) -> Self {
        self.shared.preparation = saturating_nanos(most);
        self
    }

    /// Controls the migration while [`run`](Self::run) is running.
    pub fn control(&self) -> Control {
        Control(self.control.clone())
    }

    /// The current phase of the migration.
    pub fn phase(&self) -> SourcePhase {
        self.shared.source.lock().phase()
    }

    /// Takes the error of the last failed [`SourceVmm`] operation. It explains a
    /// [`Failure::Cancelled`](crate::Failure::Cancelled) that nobody requested.
    pub fn take_error(&mut self) -> Option<io::Error> {
        self.shared.failed.lock().take()
    }

    /// The VMM, after the end of the migration.
    pub fn into_vmm(self) -> V {
        let vmm = self.shared.vmm.into_inner();
        vmm.vmm
    }

    /// Continues the migration over these streams until it is over or they end. The first is
    /// channel 0.
    pub fn run(&mut self, channels: Vec<Channel>) -> End {
        let mut readers = Vec::new();
        let mut writers = Vec::new();
        let mut close = Vec::new();
        for channel in channels {
            readers.push(channel.reader);
            writers.push((channel.writer, channel.socket));
            close.push(channel.close);
        }
        let (shared, orders, close) = (&self.shared, &mut self.orders, &close[..]);
        let count = u16::try_from(writers.len()).expect("few channels");
        assert!(count > 0, "a connection without a channel");
        let epoch = shared.source.lock().hello(0).epoch + 1;
        let mut writers = writers.into_iter().map(|(stream, socket)| Writer {
            stream,
            socket,
            frames: FrameWriter::new(epoch),
        });
        let encoder = || PageEncoder::of(&self.config, &self.layout, count);
        let first = Mutex::new((writers.next().expect("one at least"), encoder()));
        let ahead = shared.collect_preparation_data();
        std::thread::scope(|scope| {
            let mut others = Vec::new();
            for (writer, channel) in writers.zip(1..) {
                let (batches, wanted) = mpsc::channel();
                others.push(batches);
                let encoder = encoder();
                scope.spawn(move || {
                    shared.run_page_channel(channel, writer, encoder, &wanted, close);
                });
            }
            let link = Arc::new(Link {
                first,
                others,
                close,
                ahead,
                has_switched: AtomicBool::new(false),
            });
            shared.handle_event(SourceEvent::LinkUp { channels: count }, &link);
            let (over, is_over) = mpsc::channel();
            let other = Arc::clone(&link);
            scope.spawn(move || shared.run_timer(&is_over, &other));
            let other = Arc::clone(&link);
            scope.spawn(move || {
                while let Ok(Some(event)) = orders.recv() {
                    shared.handle_event(event, &other);
                }
            });
            // Ignore the result, because any end of the stream is reported as `LinkDown` below.
            let _ = shared.read(&mut BufReader::new(readers.swap_remove(0)), &link);
            link.close(Shutdown::Both);
            shared.handle_event(SourceEvent::LinkDown, &link);
            shared.handle_event(SourceEvent::Tick, &link);
            drop(over);
            let _ = self.control.send(None);
        });
        self.outcome()
    }

    /// Waits between connections, and ends the migration if it times out. Call this repeatedly
    /// until a new connection can be opened.
    pub fn wait(&mut self, time: Duration) -> End {
        let link = Link::disconnected(&self.layout);
        let until = self
            .shared
            .clock
            .now()
            .saturating_add(saturating_nanos(time));
        loop {
            let now = self.shared.clock.now();
            if self.outcome() != End::LinkLost || now >= until {
                return self.outcome();
            }
            let deadline = self.shared.source.lock().next_deadline();
            let next = deadline.map_or(until, |deadline| deadline.min(until));
            let time = Duration::from_nanos(next.saturating_sub(now));
            let order = self.orders.recv_timeout(time).ok().flatten();
            let event = order.unwrap_or(SourceEvent::Tick);
            self.shared.handle_event(event, &link);
        }
    }

    fn outcome(&self) -> End {
        self.shared.outcome()
    }
}

/// How long the peer is given to read the last message, in nanoseconds. Also the interval at which
/// deadlines are checked.
const GRACE: u64 = 1_000_000_000;

fn saturating_nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Link<'static> {
    /// A link that drops all messages.
    fn disconnected(layout: &Layout) -> Self {
        let writer = Writer {
            stream: Box::new(io::sink()),
            socket: None,
            frames: FrameWriter::new(0),
        };
        Self {
            first: Mutex::new((writer, PageEncoder::new(layout))),
            others: vec![],
            close: &[],
            ahead: vec![],
            has_switched: AtomicBool::new(false),
        }
    }
}

impl<V: SourceVmm> Shared<V> {
    /// Processes an event and executes the resulting actions.
    fn handle_event(&self, event: SourceEvent, link: &Link<'_>) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let actions = self.source.lock().step(event, self.clock.now());
            for action in actions {
                match self.perform(action, link) {
                    Ok(answer) => events.extend(answer),
                    // If sending fails, the thread that reads from the stream also notices its end,
                    // and reports it.
                    Err(_) => link.close(Shutdown::Both),
                }
            }
        }
    }

    fn perform(&self, action: SourceAction, link: &Link<'_>) -> io::Result<Option<SourceEvent>> {
        match action {
            SourceAction::Send(message) => {
                let mut arrivals = Vec::new();
                if message == Message::Commit {
                    let vmm = &mut self.vmm.lock().vmm;
                    vmm.give_away();
                    if self.arrivals {
                        arrivals = vmm.arrivals();
                    }
                }
                let writer = &mut link.first.lock().0;
                for bytes in arrivals.chunks(STATE_BYTES) {
                    writer.send_message(&Message::State(bytes.to_vec()))?;
                }
                if message == Message::Switch {
                    link.has_switched.store(true, Ordering::Release);
                }
                writer.send_message(&message)?;
            }
            SourceAction::SendPages { channel, batch } => match usize::from(channel) {
                0 => {
                    let (writer, encoder) = &mut *link.first.lock();
                    self.send_pages(writer, encoder, &batch)?;
                }
                // Ignore a send error, which means that the channel's stream has failed and its
                // thread has ended.
                other => drop(
                    link.others
                        .get(other - 1)
                        .map(|batches| batches.send(batch)),
                ),
            },
            SourceAction::TrackDirty
            | SourceAction::ReadDirty
            | SourceAction::Pause
            | SourceAction::AskFence => {
                // If a VMM operation fails, the migration is cancelled and the guest stays here.
                let answer = self.vmm.lock().perform_vmm_action(&action, &self.ram);
                let is_quiescent = matches!(answer, Ok(Some(SourceEvent::Paused { .. })));
                self.is_quiescent.fetch_or(is_quiescent, Ordering::Release);
                return Ok(answer.unwrap_or_else(|error| {
                    *self.failed.lock() = Some(error);
                    Some(SourceEvent::Cancel)
                }));
            }
            SourceAction::Resume => {
                // Guest memory can change again, so a frame that is being sent directly from it may
                // become inconsistent. Usually the connection has already ended when the guest
                // resumes.
                self.is_quiescent.store(false, Ordering::Release);
                self.vmm.lock().vmm.resume();
            }
            SourceAction::Throttle(thousandths) => self.vmm.lock().vmm.throttle(thousandths),
            SourceAction::Report(round) => self.vmm.lock().vmm.report(round),
            SourceAction::Close(_) => link.close(Shutdown::Both),
            // Close only the write side. The peer closes the connection after reading all messages.
            SourceAction::Finished(_) => link.close(Shutdown::Write),
        }
        Ok(None)
    }

    fn send_pages(
        &self,
        writer: &mut Writer,
        encoder: &mut PageEncoder,
        batch: &Batch,
    ) -> io::Result<()> {
        let read = |page, bytes: &mut [u8]| self.ram.read(page, bytes);
        if let Some(socket) = &writer.socket
            && encoder.is_plain()
            && self.is_quiescent.load(Ordering::Acquire)
        {
            let frame = encoder.encode_header_and_trailer(&mut writer.frames, batch, read);
            return socket::send(socket, &self.ram, frame);
        }
        let frame = encoder.encode(&mut writer.frames, batch, read);
        writer.stream.write_all(frame)?;
        writer.stream.flush()
    }

    /// Sends the handshake on an additional channel (any but channel 0), followed by each batch
    /// that the state machine assigns to that channel.
    fn run_page_channel(
        &self,
        channel: u16,
        mut writer: Writer,
        mut encoder: PageEncoder,
        wanted: &mpsc::Receiver<Batch>,
        close: &[Close],
    ) {
        let hello = Message::Hello(self.source.lock().hello(channel));
        let mut result = writer.send_message(&hello);
        while let (Ok(()), Ok(batch)) = (&result, wanted.recv()) {
            result = self.send_pages(&mut writer, &mut encoder, &batch);
        }
        if result.is_err() {
            close.iter().for_each(|close| close(Shutdown::Both));
        }
    }

    fn read(&self, stream: &mut dyn Read, link: &Link<'_>) -> io::Result<()> {
        let mut frames = FrameReader::new();
        while let Some(frame) = read_frame(stream, &mut frames)? {
            let epoch = frame.epoch;
            let message = Message::decode(frame.payload).map_err(invalid_data_error)?;
            let is_begun = matches!(message, Message::Accept(Holds::Nothing | Holds::Pages));
            self.handle_event(SourceEvent::Message { epoch, message }, link);
            if is_begun {
                link.send_preparation_data()?;
            }
        }
        Ok(())
    }

    /// Collects the preparation data if there is a pre-copy phase, and prioritizes the pages it
    /// needs.
    fn collect_preparation_data(&self) -> Vec<u8> {
        if !self.copies_live || self.source.lock().phase() != SourcePhase::Live {
            return Vec::new();
        }
        let vmm = &mut self.vmm.lock().vmm;
        let (ahead, first) = (section::encode(&vmm.ahead()), vmm.first());
        let mut pages = PageSet::new(self.ram.layout(0).pages);
        for page in first.into_iter().filter_map(|gpa| self.ram.page_of(gpa)) {
            pages.insert(page);
        }
        let mut source = self.source.lock();
        source.send_first(pages);
        source.wait_for_preparation(if ahead.is_empty() {
            0
        } else {
            self.preparation
        });
        ahead
    }

    /// Sends timer ticks to the state machine until the connection ends.
    fn run_timer(&self, is_over: &mpsc::Receiver<()>, link: &Link<'_>) {
        let mut last = false;
        loop {
            let deadline = self.source.lock().next_deadline();
            let now = self.clock.now();
            // Cap the wait, because deadlines may be changed or added meanwhile.
            let wait = deadline.map_or(GRACE, |deadline| deadline.saturating_sub(now).min(GRACE));
            if is_over.recv_timeout(Duration::from_nanos(wait)) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            self.handle_event(SourceEvent::Tick, link);
            let over = !matches!(self.outcome(), End::LinkLost);
            if over && std::mem::replace(&mut last, over) {
                // Close the connection one tick after the migration has ended, so that the peer has
                // had time to read the last message.
                link.close(Shutdown::Both);
            }
        }
    }

    fn outcome(&self) -> End {
        match self.source.lock().phase() {
            SourcePhase::Done => End::Finished(Ok(())),
            SourcePhase::Failed(failure) => End::Finished(Err(failure)),
            _ => End::LinkLost,
        }
    }
}

impl<V: SourceVmm> Tracked<V> {
    /// Performs an action on the VMM, and returns the resulting event, if there is one.
    fn perform_vmm_action(
        &mut self,
        action: &SourceAction,
        ram: &GuestRam,
    ) -> io::Result<Option<SourceEvent>> {
        Ok(match action {
            SourceAction::TrackDirty => {
                self.vmm.track_dirty()?;
                self.tracks = true;
                None
            }
            SourceAction::ReadDirty => Some(SourceEvent::Dirty(self.vmm.read_dirty()?)),
            SourceAction::Pause => {
                let state = self.vmm.pause()?;
                let dirty = if self.tracks {
                    self.vmm.read_dirty()
                } else {
                    Ok(PageSet::new(ram.layout(0).pages))
                };
                if dirty.is_err() {
                    self.vmm.resume();
                }
                let dirty = dirty?;
                Some(SourceEvent::Paused { dirty, state })
            }
            SourceAction::AskFence => Some(SourceEvent::Fence(self.vmm.ask_fence())),
            _ => None,
        })
    }
}
