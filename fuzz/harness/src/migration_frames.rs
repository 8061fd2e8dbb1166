//! Fuzzes the migration stream: decoding must succeed or return an error, and both source and
//! destination must survive a hostile peer.

use ::live_migration::wire::{FrameReader, FrameWriter, Holds, Kind, PAYLOAD_MAX};
use ::live_migration::{
    Accepts, BATCH_PAGES_MAX, Config, Destination, DestinationAction, DestinationEvent, Layout,
    Message, PageBatch, PageSet, Source, SourceAction, SourceEvent, SourcePhase,
};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::{damage_bytes, one_in};

const GOALS: &[&str] = &["page decoded", "source paused", "destination loaded"];

const LAYOUT: Layout = Layout {
    pages: 1000,
    page_size: 64,
    machine: 0,
};

/// Sends both ends the messages of a migration, which `data` reorders and damages.
pub fn migration_frames(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    // Batch 0 with one raw page and two zero pages: data, runs, number and length of the runs.
    let mut batch = [
        &[7; 64][..],
        &[3, 1 << 2 | 1, 0, 2 << 2],
        &[0; 4],
        &[4, 0, 0, 0],
    ]
    .concat();
    damage_bytes(u, &mut batch)?;
    let mut writer = FrameWriter::new(1);
    let mut stream = [&writer.header(Kind::Pages, &batch)[..], &batch].concat();
    let config = u.choose_iter([Config::POST_COPY, Config::AUTOMATIC])?;
    let to_source = [
        Message::Ack {
            batch: 0,
            bytes: 64,
        },
        Message::Prepared,
        Message::Running,
        Message::Request(5),
    ];
    let to_destination = [
        Message::Switch,
        Message::State(Vec::new()),
        Message::Load { pages: 0 },
        Message::Commit,
    ];
    let (to_source, to_destination) = (payloads(u, &to_source)?, payloads(u, &to_destination)?);
    for payload in to_source.iter().chain(&to_destination) {
        message(payload);
        stream.extend(writer.header(Kind::Message, payload));
        stream.extend(payload);
    }
    damage_bytes(u, &mut stream)?;
    channel(&stream, reached);
    let decode = |payload: &Vec<u8>| Message::decode(payload).ok();
    source(config, to_source.iter().filter_map(decode), reached);
    destination(to_destination.iter().filter_map(decode), reached);
    Ok(())
}

/// Encodes `script`, with repeated messages and arbitrary bytes in between.
fn payloads(u: &mut Unstructured<'_>, script: &[Message]) -> Result<Vec<Vec<u8>>> {
    let mut payloads = Vec::new();
    for message in script {
        while one_in(u, 4)? {
            let length = u.int_in_range(0..=80)?;
            payloads.push(if u.arbitrary()? {
                u.choose(script)?.encode()
            } else {
                u.bytes(length.min(u.len()))?.to_vec()
            });
        }
        let mut payload = message.encode();
        damage_bytes(u, &mut payload)?;
        payloads.push(payload);
    }
    Ok(payloads)
}

/// Feeds arbitrary messages to a source. Its guest must be running unless it was handed over or is
/// being migrated.
fn source(config: Config, messages: impl Iterator<Item = Message>, reached: &mut Reached) {
    let mut source = Source::new(config, LAYOUT, 1).expect("sound");
    let mut runs = true;
    let accept = Message::Accept(Holds::Nothing);
    for message in std::iter::once(accept).chain(messages) {
        let mut events = vec![];
        if source.wants_link() {
            events.push(SourceEvent::LinkUp { channels: 2 });
        }
        let epoch = source.hello(0).epoch + u32::from(source.wants_link());
        events.insert(0, SourceEvent::Message { epoch, message });
        while let Some(event) = events.pop() {
            for action in source.step(event, 0) {
                let (dirty, state) = (PageSet::new(LAYOUT.pages), vec![]);
                match action {
                    SourceAction::ReadDirty => events.push(SourceEvent::Dirty(dirty)),
                    SourceAction::Pause => {
                        runs = false;
                        reached.add("source paused", true);
                        events.push(SourceEvent::Paused { dirty, state });
                    }
                    SourceAction::Resume => runs = true,
                    _ => {}
                }
            }
        }
        match source.phase() {
            SourcePhase::Live | SourcePhase::Failed(_) => assert!(runs),
            _ => assert!(!runs),
        }
    }
}

/// Feeds arbitrary messages to a destination.
fn destination(messages: impl Iterator<Item = Message>, reached: &mut Reached) {
    let source = Source::new(Config::POST_COPY, LAYOUT, 1).expect("sound");
    let mut destination = Destination::new(Accepts::new(LAYOUT));
    let (mut epoch, mut connected) = (0, false);
    for message in messages {
        let mut events = vec![];
        // The source reconnects after every disconnect.
        if !std::mem::replace(&mut connected, true) {
            epoch += 1;
            let mut hello = source.hello(0);
            (hello.epoch, hello.channels) = (epoch, 1);
            let message = Message::Hello(hello);
            events.push(DestinationEvent::Message { epoch, message });
        }
        events.insert(0, DestinationEvent::Message { epoch, message });
        while let Some(event) = events.pop() {
            for action in destination.step(event, 0) {
                match action {
                    DestinationAction::Load(_) => {
                        reached.add("destination loaded", true);
                        events.push(DestinationEvent::Loaded(true));
                    }
                    DestinationAction::Discard => events.push(DestinationEvent::Fault(9)),
                    DestinationAction::Close(_) => connected = false,
                    _ => {}
                }
            }
        }
    }
}

fn channel(mut data: &[u8], reached: &mut Reached) {
    let mut reader = FrameReader::new();
    while let Ok(true) = reader.take(&mut data) {
        let frame = reader.frame().expect("whole");
        assert!(frame.payload.len() <= PAYLOAD_MAX);
        payload_of(frame.kind, frame.payload, reached);
    }
}

fn payload_of(kind: Kind, payload: &[u8], reached: &mut Reached) {
    match kind {
        Kind::Message => message(payload),
        Kind::Pages => pages(payload, reached),
    }
}

fn message(payload: &[u8]) {
    let Ok(message) = Message::decode(payload) else {
        return;
    };
    assert_eq!(message.encode(), payload, "one form for each message");
    if let Message::Missing(part) = &message {
        let mut set = PageSet::new(LAYOUT.pages);
        let _ = part.add_to(&mut set);
        assert!(set.iter().count() as u64 == set.len() && set.len() <= LAYOUT.pages);
    }
}

fn pages(payload: &[u8], reached: &mut Reached) {
    let Ok(batch) = PageBatch::parse(payload, &LAYOUT) else {
        return;
    };
    let mut count = 0;
    for record in batch.records() {
        assert!(record.page < LAYOUT.pages);
        let mut scratch = [1; 64];
        if let Ok(content) = record.content(&mut scratch, |old| old.fill(2)) {
            assert_eq!(content.len(), 64);
            reached.add("page decoded", true);
        }
        count += 1;
    }
    assert!(count <= BATCH_PAGES_MAX);
    let ranges = batch.ranges();
    assert_eq!(ranges.iter().map(|range| range.count).sum::<u32>(), count);
}
