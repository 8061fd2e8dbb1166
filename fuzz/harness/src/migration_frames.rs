//! Fuzzes the migration stream: decoding must succeed or return an error, and both source and
//! destination must survive a hostile peer.

use ::live_migration::wire::{FrameReader, FrameWriter, Holds, Kind, PAYLOAD_MAX};
use ::live_migration::{
    Accepts, BATCH_PAGES_MAX, Config, Destination, DestinationAction, DestinationEvent, Layout,
    Message, PageBatch, PageSet, Source, SourceAction, SourceEvent, SourcePhase,
};

const LAYOUT: Layout = Layout {
    pages: 1000,
    page_size: 64,
    machine: 0,
};

/// Reads `data` as a channel, and once more as the payloads of frames that are sound.
pub fn migration_frames(data: &[u8]) {
    channel(data);
    let mut framed = Vec::new();
    let mut writer = FrameWriter::new(1);
    for payload in data.split(|&byte| byte == 0xa5) {
        payload_of(Kind::Message, payload);
        payload_of(Kind::Pages, payload);
        framed.extend_from_slice(&writer.header(Kind::Message, payload));
        framed.extend_from_slice(payload);
    }
    channel(&framed);
    let messages = || data.split(|&byte| byte == 0xa5).map(Message::decode);
    source(messages().flatten());
    destination(messages().flatten());
}

/// Feeds arbitrary messages to a source. Its guest must be running unless it was handed over or is
/// being migrated.
fn source(messages: impl Iterator<Item = Message>) {
    let mut source = Source::new(Config::AUTOMATIC, LAYOUT, 1).expect("sound");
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
fn destination(messages: impl Iterator<Item = Message>) {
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
                    DestinationAction::Load(_) => events.push(DestinationEvent::Loaded(true)),
                    DestinationAction::Discard => events.push(DestinationEvent::Fault(9)),
                    DestinationAction::Close(_) => connected = false,
                    _ => {}
                }
            }
        }
    }
}

fn channel(mut data: &[u8]) {
    let mut reader = FrameReader::new();
    while let Ok(true) = reader.take(&mut data) {
        let frame = reader.frame().expect("whole");
        assert!(frame.payload.len() <= PAYLOAD_MAX);
        payload_of(frame.kind, frame.payload);
    }
}

fn payload_of(kind: Kind, payload: &[u8]) {
    match kind {
        Kind::Message => message(payload),
        Kind::Pages => pages(payload),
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

fn pages(payload: &[u8]) {
    let Ok(batch) = PageBatch::parse(payload, &LAYOUT) else {
        return;
    };
    let mut count = 0;
    for record in batch.records() {
        assert!(record.page < LAYOUT.pages);
        let mut scratch = [1; 64];
        if let Ok(content) = record.content(&mut scratch, |old| old.fill(2)) {
            assert_eq!(content.len(), 64);
        }
        count += 1;
    }
    assert!(count <= BATCH_PAGES_MAX);
    let ranges = batch.ranges();
    assert_eq!(ranges.iter().map(|range| range.count).sum::<u32>(), count);
}
