//! Two hosts with real memory, and channels that carry a few bytes at a time.

use std::collections::VecDeque;

use live_migration::wire::{FrameReader, FrameWriter, Kind};
use live_migration::{
    Accepts, Config, Destination, DestinationAction, DestinationEvent, DestinationPhase, Layout,
    Message, PageBatch, PageEncoder, PageRange, PageSet, Prepaging, Section, Source, SourceAction,
    SourceEvent, SourcePhase,
};

const SIZE: usize = 64;

/// An injected fault, at a byte offset that counts all channels together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkFault {
    None,
    Random,
    /// The connection is lost before this byte.
    Cut(u64),
    /// One bit of the byte at this offset is flipped.
    Flip(u64),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    pub(crate) moved: bool,
    pub(crate) bytes: u64,
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        (seeded_rng::xorshift64(&mut self.0) >> 20) % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

/// One direction of a channel.
struct Pipe {
    writer: FrameWriter,
    bytes: VecDeque<u8>,
    reader: FrameReader,
}

impl Pipe {
    fn new(epoch: u32) -> Self {
        Self {
            writer: FrameWriter::new(epoch),
            bytes: VecDeque::new(),
            reader: FrameReader::new(),
        }
    }

    fn message(&mut self, message: &Message) {
        let mut bytes = Vec::new();
        self.writer.message(message, &mut bytes);
        self.bytes.extend(bytes);
    }
}

fn page_byte_range(page: u64) -> std::ops::Range<usize> {
    let start = usize::try_from(page).unwrap() * SIZE;
    start..start + SIZE
}

pub(crate) struct Simulation {
    random: Random,
    accident: LinkFault,
    layout: Layout,
    channels: u16,
    now: u64,
    carried: u64,
    up: Vec<Pipe>,
    down: Option<Pipe>,
    encoder: PageEncoder,
    source: Source,
    destination: Destination,
    memory: [Vec<u8>; 2],
    /// The expected contents of the guest's memory.
    truth: Vec<u8>,
    writes: u64,
    runs: [bool; 2],
    present: PageSet,
    dirty: PageSet,
    tracking: bool,
    /// The page for which the guest waits.
    waits: Option<u64>,
    busy: u64,
}

fn strategy(random: &mut Random, seed: u64) -> Config {
    let config = match seed % 5 {
        0 => Config::PRE_COPY,
        1 => Config::HYBRID,
        2 => Config::POST_COPY,
        3 => Config::STOP_AND_COPY,
        _ => Config::AUTOMATIC,
    };
    let batch = |random: &mut Random| u32::try_from(1 + random.below(6)).unwrap();
    let (batch_pages, push_batch_pages) = (batch(random), batch(random));
    let prepaging = match random.below(4) {
        0 => Prepaging::Sequential,
        1 => Prepaging::ForwardFrom,
        2 => Prepaging::Recorded(vec![PageRange { first: 3, count: 9 }]),
        _ => Prepaging::Bubble { pivots: 3 },
    };
    Config {
        live_rounds: config.live_rounds.min(6),
        downtime_goal: random.below(3) * 3_000_000,
        device_time: 1000,
        batch_pages,
        window_pages: batch_pages * batch(random),
        push_batch_pages,
        push_window_pages: push_batch_pages * batch(random),
        fault_around: batch(random),
        prepaging,
        ..config
    }
}

impl Simulation {
    pub(crate) fn new(seed: u64, accident: LinkFault) -> Self {
        let mut random = Random((seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let short = accident != LinkFault::Random;
        let pages = if short { 5 } else { 1 + random.below(150) };
        let layout = Layout {
            pages,
            page_size: 64,
            machine: 0,
        };
        let config = strategy(&mut random, seed);
        let mut memory = vec![0; page_byte_range(pages).start];
        for page in (0..pages).filter(|page| page % 3 > 0) {
            memory[page_byte_range(page)]
                .iter_mut()
                .for_each(|byte| *byte = random.below(256).to_le_bytes()[0]);
        }
        let deltas = usize::try_from(random.below(30)).unwrap();
        Self {
            accident,
            layout,
            channels: u16::try_from(1 + random.below(3)).unwrap(),
            now: 0,
            carried: 0,
            up: vec![],
            down: None,
            encoder: PageEncoder::new(&layout).with_deltas(deltas),
            source: Source::new(config, layout, seed.into()).unwrap(),
            destination: Destination::new(Accepts::new(layout)),
            memory: [memory.clone(), vec![0xee; memory.len()]],
            truth: memory,
            writes: 0,
            runs: [true, false],
            present: PageSet::full(pages),
            dirty: PageSet::new(pages),
            tracking: false,
            waits: None,
            busy: 2 + random.below(30),
            random,
        }
    }

    pub(crate) fn run(mut self) -> Outcome {
        for _ in 0..2_000_000 {
            self.now += 1000;
            assert_ne!(self.runs, [true; 2], "the guest runs twice");
            match self.source.phase() {
                SourcePhase::Done if self.runs[1] => return self.assert_finished_at(1),
                SourcePhase::Failed(_) if self.runs[0] => return self.assert_finished_at(0),
                _ => {}
            }
            if self.source.wants_link() {
                self.connect();
            }
            if self.random.one_in(self.busy) {
                self.guest();
            }
            self.transfer_bytes();
        }
        panic!("{:?} {:?}", self.source, self.destination);
    }

    fn assert_finished_at(&self, side: usize) -> Outcome {
        assert_eq!(self.memory[side], self.truth, "memory at {side}");
        assert_eq!(
            side == 1,
            self.destination.phase() == DestinationPhase::Running
        );
        Outcome {
            moved: side == 1,
            bytes: self.carried,
        }
    }

    /// Makes the guest read or write a random page, with a bias towards the first few pages.
    fn guest(&mut self) {
        let side = match self.runs {
            [true, _] => 0,
            [_, true] => 1,
            _ => return,
        };
        let pages = self.layout.pages;
        let limit = if self.random.one_in(3) {
            pages
        } else {
            pages.min(9)
        };
        let page = self
            .waits
            .take()
            .unwrap_or_else(|| self.random.below(limit));
        if side == 1 && !self.present.contains(page) {
            self.waits = Some(page);
            return self.at_destination(DestinationEvent::Fault(page));
        }
        assert_eq!(
            self.memory[side][page_byte_range(page)],
            self.truth[page_byte_range(page)],
            "page {page} at {side}"
        );
        let byte = page_byte_range(page).start + usize::try_from(self.random.below(64)).unwrap();
        self.writes += 1;
        self.truth[byte] = self.writes.to_le_bytes()[0];
        self.memory[side][byte] = self.truth[byte];
        if self.tracking {
            self.dirty.insert(page);
        }
    }

    fn connect(&mut self) {
        self.encoder.reset();
        let epoch = self.source.hello(0).epoch + 1;
        self.up = (0..self.channels).map(|_| Pipe::new(epoch)).collect();
        self.down = Some(Pipe::new(epoch));
        let channels = self.channels;
        self.at_source(SourceEvent::LinkUp { channels });
        for channel in 1..channels {
            let hello = Message::Hello(self.source.hello(channel));
            self.up[usize::from(channel)].message(&hello);
        }
    }

    fn cut_link(&mut self) {
        self.up.clear();
        self.down = None;
        self.at_source(SourceEvent::LinkDown);
        self.at_destination(DestinationEvent::LinkDown);
    }

    /// Transfers some bytes of one channel.
    fn transfer_bytes(&mut self) {
        let Some(down) = &mut self.down else { return };
        let channel = usize::try_from(self.random.below(self.up.len() as u64 + 1)).unwrap();
        let pipe = self.up.get_mut(channel).unwrap_or(down);
        let count = usize::try_from(1 + self.random.below(400))
            .unwrap()
            .min(pipe.bytes.len());
        let mut bytes: Vec<u8> = pipe.bytes.drain(..count).collect();
        let here = self.carried..self.carried + count as u64;
        self.carried = here.end;
        self.now += 100 * count as u64;
        match self.accident {
            LinkFault::Cut(byte) if here.contains(&byte) => return self.cut_link(),
            LinkFault::Flip(byte) if here.contains(&byte) => {
                bytes[usize::try_from(byte - here.start).unwrap()] ^= 1 << (byte % 8);
            }
            LinkFault::Random if self.random.one_in(3000) => return self.cut_link(),
            _ => {}
        }
        self.read(channel, &bytes);
    }

    fn read(&mut self, channel: usize, mut bytes: &[u8]) {
        loop {
            let Some(down) = &mut self.down else { return };
            let pipe = self.up.get_mut(channel).unwrap_or(down);
            match pipe.reader.take(&mut bytes) {
                Ok(true) => {}
                Ok(false) => return,
                Err(_) => return self.cut_link(),
            }
            let frame = pipe.reader.frame().unwrap();
            let (kind, epoch, payload) = (frame.kind, frame.epoch, frame.payload.to_vec());
            match kind {
                Kind::Pages => self.pages(epoch, &payload),
                Kind::Message => {
                    let message = Message::decode(&payload).unwrap();
                    if channel >= self.up.len() {
                        self.at_source(SourceEvent::Message { epoch, message });
                    } else if channel == 0 {
                        self.at_destination(DestinationEvent::Message { epoch, message });
                    }
                }
            }
        }
    }

    fn pages(&mut self, epoch: u32, payload: &[u8]) {
        let batch = PageBatch::parse(payload, &self.layout).unwrap();
        let event = DestinationEvent::Pages {
            epoch,
            batch: batch.number(),
            bytes: u32::try_from(payload.len()).unwrap(),
            pages: batch.ranges(),
        };
        for action in self.destination.step(event, self.now) {
            let DestinationAction::Write {
                epoch,
                batch: number,
                pages,
                replace,
            } = action
            else {
                panic!("{action:?}");
            };
            let wanted = |page| pages.iter().any(|range| range.pages().contains(&page));
            for record in batch.records().filter(|record| wanted(record.page)) {
                assert!(self.present.insert(record.page) || replace);
                let here = &mut self.memory[1][page_byte_range(record.page)];
                let mut scratch = [0; SIZE];
                let content = record.content(&mut scratch, |old| old.copy_from_slice(here));
                here.copy_from_slice(content.unwrap());
            }
            self.at_destination(DestinationEvent::Written {
                epoch,
                batch: number,
            });
        }
    }

    fn at_source(&mut self, event: SourceEvent) {
        for action in self.source.step(event, self.now) {
            match action {
                SourceAction::Send(message) => {
                    if let Some(pipe) = self.up.first_mut() {
                        pipe.message(&message);
                    }
                }
                SourceAction::SendPages { channel, batch } => {
                    let Some(pipe) = self.up.get_mut(usize::from(channel)) else {
                        continue;
                    };
                    let memory = &self.memory[0];
                    let read = |page, bytes: &mut [u8]| {
                        bytes.copy_from_slice(&memory[page_byte_range(page)]);
                    };
                    pipe.bytes
                        .extend(self.encoder.encode(&mut pipe.writer, &batch, read));
                }
                SourceAction::TrackDirty => self.tracking = true,
                SourceAction::ReadDirty => {
                    let dirty = self.take_dirty();
                    self.at_source(SourceEvent::Dirty(dirty));
                }
                SourceAction::Pause => {
                    self.runs[0] = false;
                    let bytes = self.writes.to_le_bytes().to_vec();
                    let state = vec![Section {
                        name: "cpu".into(),
                        version: 1,
                        bytes,
                    }];
                    let dirty = self.take_dirty();
                    self.at_source(SourceEvent::Paused { dirty, state });
                }
                SourceAction::Resume => self.runs[0] = true,
                SourceAction::Close(error) => panic!("{error}"),
                SourceAction::Throttle(_)
                | SourceAction::AskFence
                | SourceAction::Report(_)
                | SourceAction::Finished(_) => {}
            }
        }
    }

    fn take_dirty(&mut self) -> PageSet {
        std::mem::replace(&mut self.dirty, PageSet::new(self.layout.pages))
    }

    fn at_destination(&mut self, event: DestinationEvent) {
        for action in self.destination.step(event, self.now) {
            match action {
                DestinationAction::Send(message) => {
                    if let Some(pipe) = &mut self.down {
                        pipe.message(&message);
                    }
                }
                DestinationAction::Discard => {
                    for page in self.destination.missing().iter() {
                        self.present.remove(page);
                        self.memory[1][page_byte_range(page)].fill(0xdd);
                    }
                }
                DestinationAction::Load(sections) => {
                    assert_eq!(
                        sections[0].bytes,
                        self.writes.to_le_bytes(),
                        "the processor"
                    );
                    self.at_destination(DestinationEvent::Loaded(true));
                }
                DestinationAction::Run => self.runs[1] = true,
                DestinationAction::Wake(_) | DestinationAction::Finished(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}
