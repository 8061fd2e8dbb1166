//! Runs the destination's state machine over byte streams.

use std::hash::Hasher;
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;
use twox_hash::XxHash3_64;

use super::channel::{Close, HANDSHAKE_TIMEOUT};
use super::connection::{Clock, Writer, invalid_data_error, read_frame, read_some};
use super::memory::Memory;
use super::sys::Faults;
use super::{Channel, End, GuestRam};
use crate::wire::{Frame, FrameReader, FrameWriter, HEADER_LEN, Hello, Kind, Layout, VERSION};
use crate::{
    Accepts, Destination, DestinationAction, DestinationEvent, DestinationPhase, Features, Message,
    PageBatch, PageRange, Section,
};

/// The operations of the VMM at the destination.
pub trait DestinationVmm: Send + Sync + 'static {
    /// Load the state of the devices and vCPUs, replacing any state loaded before. Returns whether
    /// the guest can run.
    ///
    /// Reads of guest memory during this call may block until the page is fetched from the source.
    /// If the connection is lost meanwhile, guest memory can change during the call. The result is
    /// then ignored, and this method is called again later.
    fn load(&self, state: Vec<Section>) -> bool;
    /// Prepare for the guest while it still runs at the source, using the data from
    /// [`SourceVmm::ahead`](super::SourceVmm::ahead). This is called on a thread of its own for
    /// each connection, while memory is being received; [`load`](Self::load) does not wait for it.
    /// A source [with preparation](super::Sender::with_preparation) leaves the guest running until
    /// this returns.
    fn prepare(&self, _ahead: Vec<Section>) {}
    /// Start the guest. This must return immediately, while the guest keeps running.
    fn run(&self);
    /// Open the guest's disks and other exclusive resources. This is called just before the guest
    /// runs here, after the source has released them. On failure, close them all again and return
    /// `false`, which returns the guest to the source. With a fence, this is called before
    /// [`ask_fence`](Self::ask_fence), and a side that does not get the guest closes them again.
    fn take_over(&self) -> bool {
        true
    }
    /// Accept the input that [`SourceVmm::arrivals`](super::SourceVmm::arrivals) collected while
    /// the guest was paused, if any. This is called before [`take_over`](Self::take_over), and
    /// before any other data reaches the guest here.
    fn arrived(&self, _arrivals: Vec<u8>) {}
    /// Ask the fence, an atomic test-and-set, whether this side gets the guest. Only called if the
    /// source uses a fence.
    fn ask_fence(&self) -> bool {
        false
    }
    /// Called when the guest, or a device that is being loaded, blocks on a page that has not
    /// arrived.
    fn waits_for(&self, _page: u64) {}

    /// Reports a source that is refused because its layout differs, so that the operator can be
    /// told what to change. The receiver remains ready for another source.
    fn refused_layout(&self, _source: &Layout, _own: &Layout) {}
}

/// Receives a guest from a [`Sender`](super::Sender).
#[derive(Debug)]
pub struct Receiver<V>(Arc<Shared<V>>);

#[derive(Debug)]
struct Shared<V> {
    /// The state machine. It stays locked while its messages are sent, to preserve their order.
    destination: Mutex<Destination>,
    link: Mutex<Link>,
    memory: Memory,
    vmm: V,
    accepts: Accepts,
    clock: Clock,
}

/// Channel 0, and functions to close all channels.
#[derive(Default)]
struct Link {
    writer: Option<Writer>,
    close: Vec<Close>,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Link of {} channels", self.close.len())
    }
}

impl Link {
    fn close(&self, how: Shutdown) {
        self.close.iter().for_each(|close| close(how));
    }
}

impl<V: DestinationVmm> Receiver<V> {
    /// Creates a receiver for a source with the same memory layout and machine. The contents of
    /// `ram` will be overwritten, and from now on only this receiver may write to it. Memory that
    /// was populated before receives pages faster.
    ///
    /// If the kernel does not permit this user to use userfaultfd, a source that requires
    /// [`Features::POST_COPY`] is rejected.
    ///
    /// # Panics
    ///
    /// If `accepts` describes other memory than `ram`.
    pub fn new(mut accepts: Accepts, ram: &GuestRam, vmm: V) -> Self {
        let layout = ram.layout(accepts.layout.machine);
        assert_eq!(accepts.layout, layout, "not this memory");
        if !Faults::are_allowed() {
            accepts.features = accepts.features.without(Features::POST_COPY);
        }
        Self(Arc::new(Shared {
            destination: Mutex::new(Destination::new(accepts).taking_over()),
            link: Mutex::new(Link::default()),
            memory: Memory::new(ram),
            vmm,
            accepts,
            clock: Clock::start(),
        }))
    }

    /// The current phase of the migration.
    pub fn phase(&self) -> DestinationPhase {
        self.0.destination.lock().phase()
    }

    /// The destination's VMM.
    pub fn vmm(&self) -> &V {
        &self.0.vmm
    }

    /// Cancels the migration, unless the guest was already handed over to this side.
    pub fn cancel(&self) {
        self.0.handle_event(DestinationEvent::Cancel, Pages::None);
    }

    /// Applies an operator's decision on which side owns the guest, if the source is lost
    /// permanently: see [`DestinationEvent::Fence`].
    pub fn decide(&self, is_ours: bool) {
        self.0
            .handle_event(DestinationEvent::Fence(is_ours), Pages::None);
    }

    /// Accepts the source's streams from `accept`, and runs the migration over them until it
    /// finishes or the connection ends. A socket that sends no message is closed after two seconds.
    /// Other kinds of stream must enforce their own timeouts.
    pub fn run(&self, mut accept: impl FnMut() -> io::Result<Channel>) -> io::Result<End> {
        let shared = &self.0;
        let (hello, first) = read_hello(accept()?)?;
        let mut streams = vec![(hello, first)];
        for _ in 1..hello.channels {
            let (other, stream) = read_hello(accept()?)?;
            if (other.session, other.epoch) != (hello.session, hello.epoch) {
                return Err(io::Error::other("streams of two connections"));
            }
            streams.push((other, stream));
        }
        streams.sort_by_key(|(hello, _)| hello.channel);
        let mut link = Link::default();
        let mut readers = Vec::new();
        for (hello, stream) in streams {
            link.close.push(stream.close);
            // Receive directly into guest memory only with a single channel. With several, each
            // channel's pages are not consecutive and cannot be predicted.
            let socket = stream.socket.filter(|_| hello.channels == 1);
            readers.push((stream.reader, socket, stream.frames));
            if hello.channel == 0 {
                link.writer = Some(Writer {
                    stream: stream.writer,
                    socket: None,
                    frames: FrameWriter::new(hello.epoch),
                });
            }
        }
        *shared.link.lock() = link;
        if hello.version == VERSION && hello.layout != shared.accepts.layout {
            shared
                .vmm
                .refused_layout(&hello.layout, &shared.accepts.layout);
        }
        let message = Message::Hello(Hello {
            channel: 0,
            ..hello
        });
        let epoch = hello.epoch;
        shared.handle_event(DestinationEvent::Message { epoch, message }, Pages::None);
        std::thread::scope(|scope| {
            let (over, is_over) = mpsc::channel();
            scope.spawn(move || shared.run_timer(&is_over));
            let threads = readers.into_iter().map(|(stream, socket, frames)| {
                scope.spawn(move || shared.receive_frames(stream, socket.as_ref(), frames))
            });
            let threads: Vec<_> = threads.collect();
            for thread in threads {
                // If the thread panicked, this was already reported.
                let _ = thread.join();
            }
            drop(over);
        });
        shared.handle_event(DestinationEvent::LinkDown, Pages::None);
        *shared.link.lock() = Link::default();
        Ok(match self.phase() {
            DestinationPhase::Failed(failure) => End::Finished(Err(failure)),
            DestinationPhase::Running if shared.destination.lock().missing().is_empty() => {
                End::Finished(Ok(()))
            }
            _ => End::LinkLost,
        })
    }
}

/// A stream whose first message was read.
struct AcceptedStream {
    reader: Box<dyn Read + Send>,
    writer: Box<dyn io::Write + Send>,
    close: Close,
    socket: Option<OwnedFd>,
    frames: FrameReader,
}

fn read_hello(mut channel: Channel) -> io::Result<(Hello, AcceptedStream)> {
    let mut frames = FrameReader::new();
    channel.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    let frame = read_frame(&mut channel.reader, &mut frames)?;
    let message = frame.map(|frame| Message::decode(frame.payload));
    channel.set_read_timeout(None)?;
    let Some(Ok(Message::Hello(hello))) = message else {
        return Err(io::Error::other("a stream without a greeting"));
    };
    let greeted = AcceptedStream {
        reader: channel.reader,
        writer: channel.writer,
        close: channel.close,
        socket: channel.socket,
        frames,
    };
    Ok((hello, greeted))
}

/// The contents of an event's pages.
#[derive(Clone, Copy)]
enum Pages<'a> {
    None,
    /// The pages were received directly into guest memory.
    InPlace,
    Of(&'a PageBatch<'a>),
}

/// Pages of a batch that must be written.
struct Write {
    epoch: u32,
    batch: u32,
    pages: Vec<PageRange>,
    replace: bool,
}

impl<V: DestinationVmm> Shared<V> {
    /// Processes an event and executes the resulting actions. `pages` are the contents of its
    /// pages.
    fn handle_event(self: &Arc<Self>, event: DestinationEvent, pages: Pages<'_>) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut writes = Vec::new();
            let mut destination = self.destination.lock();
            for action in destination.step(event, self.clock.now()) {
                if self.perform(action, &destination, &mut writes).is_err() {
                    // Close the connection. The reader thread then sees the end of the stream and
                    // reports the lost connection.
                    self.link.lock().close(Shutdown::Both);
                }
            }
            let ahead = destination.take_ahead();
            drop(destination);
            if let Some(ahead) = ahead {
                let shared = Arc::clone(self);
                std::thread::spawn(move || {
                    shared.vmm.prepare(ahead);
                    shared.has_prepared();
                });
            }
            events.extend(
                writes
                    .into_iter()
                    .filter_map(|write| self.write(&write, pages)),
            );
        }
    }

    fn has_prepared(&self) {
        let destination = self.destination.lock();
        if let Some(message) = destination.prepared_ahead()
            && let Some(writer) = &mut self.link.lock().writer
        {
            // If the connection is lost, the thread that reads from it notices that too.
            let _ = writer.send_message(&message);
        }
    }

    fn perform(
        self: &Arc<Self>,
        action: DestinationAction,
        destination: &Destination,
        writes: &mut Vec<Write>,
    ) -> io::Result<()> {
        match action {
            DestinationAction::Send(message) => {
                if let Message::Request(page) = message {
                    self.vmm.waits_for(page);
                }
                if let Some(writer) = &mut self.link.lock().writer {
                    writer.send_message(&message)?;
                }
            }
            DestinationAction::Write {
                epoch,
                batch,
                pages,
                replace,
            } => writes.push(Write {
                epoch,
                batch,
                pages,
                replace,
            }),
            // Load on another thread, because loading may block on a page that this thread has to
            // receive.
            DestinationAction::Load(state) => {
                self.spawn_vmm_call(move |shared| DestinationEvent::Loaded(shared.vmm.load(state)));
            }
            DestinationAction::AskFence => {
                let fence = destination.has_fence();
                let arrivals = destination.arrivals().to_vec();
                self.spawn_vmm_call(move |shared| {
                    let vmm = &shared.vmm;
                    if !arrivals.is_empty() {
                        vmm.arrived(arrivals);
                    }
                    DestinationEvent::Fence(vmm.take_over() && (!fence || vmm.ask_fence()))
                });
            }
            DestinationAction::Discard => {
                if let Some(faults) = self.memory.discard(destination.missing())? {
                    let shared = Arc::clone(self);
                    std::thread::spawn(move || shared.forward_page_faults(&faults));
                }
            }
            DestinationAction::Run => self.vmm.run(),
            DestinationAction::Wake(page) => self.memory.wake(page)?,
            DestinationAction::Close(_) => self.link.lock().close(Shutdown::Both),
            DestinationAction::Finished(_) => {
                self.memory.stop_watching()?;
                self.link.lock().close(Shutdown::Write);
            }
        }
        Ok(())
    }

    /// Runs `call` on a separate thread, and passes the resulting event to the state machine.
    fn spawn_vmm_call(
        self: &Arc<Self>,
        call: impl FnOnce(&Self) -> DestinationEvent + Send + 'static,
    ) {
        let shared = Arc::clone(self);
        std::thread::spawn(move || {
            let event = call(&shared);
            shared.handle_event(event, Pages::None);
        });
    }

    /// Writes pages to guest memory. A failure ends the connection, and the next connection resumes
    /// from the pages that are present.
    fn write(&self, write: &Write, pages: Pages<'_>) -> Option<DestinationEvent> {
        let written = match pages {
            Pages::None => return None,
            Pages::InPlace => Ok(()),
            Pages::Of(batch) => self.memory.write(batch, &write.pages, write.replace),
        };
        if written.is_err() {
            self.link.lock().close(Shutdown::Both);
            return None;
        }
        Some(DestinationEvent::Written {
            epoch: write.epoch,
            batch: write.batch,
        })
    }

    /// Reports page faults to the state machine until no page is missing.
    fn forward_page_faults(self: &Arc<Self>, faults: &Faults) {
        while let Ok(Some(pages)) = faults.wait() {
            for page in pages {
                self.handle_event(DestinationEvent::Fault(page), Pages::None);
            }
        }
    }

    /// Receives and handles the frames of one channel until its stream ends or an error occurs.
    fn receive_frames(
        self: &Arc<Self>,
        mut stream: Box<dyn Read + Send>,
        socket: Option<&OwnedFd>,
        mut frames: FrameReader,
    ) {
        loop {
            let place = frames
                .pending_pages_payload_len()
                .and_then(|length| self.memory.predict_pages(length));
            let result = match (socket, place) {
                (Some(socket), Some(place)) => {
                    self.receive_pages_in_place(&mut stream, socket, &mut frames, place)
                }
                _ => match read_some(&mut stream, &mut frames) {
                    Ok(Some(true)) => frames
                        .frame()
                        .map_or(Ok(()), |frame| self.handle_frame(&frame)),
                    Ok(Some(false)) => Ok(()),
                    Ok(None) => return,
                    Err(error) => Err(error),
                },
            };
            if result.is_err() {
                return self.link.lock().close(Shutdown::Both);
            }
        }
    }

    /// Reads the payload of a page batch directly into guest memory at the predicted pages `place`.
    /// The frame's header must already have been received.
    fn receive_pages_in_place(
        self: &Arc<Self>,
        stream: &mut dyn Read,
        socket: &OwnedFd,
        frames: &mut FrameReader,
        place: PageRange,
    ) -> io::Result<()> {
        let length = frames.pending_pages_payload_len().unwrap_or(0);
        let mut sum = XxHash3_64::new();
        self.memory.receive(socket, place, &mut sum)?;
        let mut records = vec![0; length % self.accepts.layout.page_size as usize];
        stream.read_exact(&mut records)?;
        sum.write(&records);
        let epoch = frames
            .complete_external_read(sum.finish())
            .map_err(invalid_data_error)?;
        match PageBatch::parse_single_raw_range(&records) {
            Some((batch, pages)) if pages == place => {
                self.memory.mark_received(&[pages]);
                let event = DestinationEvent::Pages {
                    epoch,
                    batch,
                    bytes: u32::try_from(length + HEADER_LEN).expect("short"),
                    pages: vec![pages],
                };
                self.handle_event(event, Pages::InPlace);
                Ok(())
            }
            _ => {
                let mut payload = self.memory.copy_misplaced_bytes(place);
                payload.append(&mut records);
                self.handle_page_batch(epoch, &payload)
            }
        }
    }

    fn handle_frame(self: &Arc<Self>, frame: &Frame<'_>) -> io::Result<()> {
        let epoch = frame.epoch;
        match frame.kind {
            Kind::Message => {
                let message = Message::decode(frame.payload).map_err(invalid_data_error)?;
                self.handle_event(DestinationEvent::Message { epoch, message }, Pages::None);
            }
            Kind::Pages => self.handle_page_batch(epoch, frame.payload)?,
        }
        Ok(())
    }

    fn handle_page_batch(self: &Arc<Self>, epoch: u32, payload: &[u8]) -> io::Result<()> {
        let batch = PageBatch::parse(payload, &self.accepts.layout);
        let batch = batch.map_err(invalid_data_error)?;
        let pages = batch.ranges();
        self.memory.mark_received(&pages);
        let event = DestinationEvent::Pages {
            epoch,
            batch: batch.number(),
            bytes: u32::try_from(payload.len() + HEADER_LEN).expect("short"),
            pages,
        };
        self.handle_event(event, Pages::Of(&batch));
        Ok(())
    }

    /// Sends timer ticks to the state machine until the connection ends.
    fn run_timer(self: &Arc<Self>, is_over: &mpsc::Receiver<()>) {
        loop {
            let deadline = self.destination.lock().next_deadline();
            let now = self.clock.now();
            let wait = deadline.map_or(SECOND, |deadline| deadline.saturating_sub(now).min(SECOND));
            if is_over.recv_timeout(Duration::from_nanos(wait)) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            self.handle_event(DestinationEvent::Tick, Pages::None);
        }
    }
}

/// The interval at which deadlines are checked, in nanoseconds.
const SECOND: u64 = 1_000_000_000;
