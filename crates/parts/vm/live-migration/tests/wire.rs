use live_migration::wire::{
    Features, Frame, FrameError, FrameReader, FrameWriter, HEADER_LEN, Hello, Holds, Kind, Layout,
    Message, MessageError, PAYLOAD_MAX, PartError, Refusal, SetPart, VERSION,
};
use live_migration::{PageRange, PageSet};

fn hello() -> Hello {
    Hello {
        version: VERSION,
        session: 0x0123_4567_89ab_cdef_0011_2233_4455_6677,
        epoch: 3,
        channel: 1,
        channels: 2,
        layout: Layout::of_bytes(1 << 30),
        features: Features::POST_COPY.and(Features::FENCE),
    }
}

fn messages() -> Vec<Message> {
    let mut set = PageSet::new(1000);
    set.insert_range(PageRange {
        first: 60,
        count: 200,
    });
    let part = SetPart::of(&set).remove(0);
    vec![
        Message::Hello(hello()),
        Message::Switch,
        Message::Missing(part),
        Message::State(vec![1, 2, 3]),
        Message::Load { pages: 77 },
        Message::Commit,
        Message::Cancel,
        Message::Accept(Holds::Nothing),
        Message::Accept(Holds::Pages),
        Message::Accept(Holds::Prepared),
        Message::Accept(Holds::Running { missing: 5 }),
        Message::Accept(Holds::GaveUp),
        Message::Refuse(Refusal::Version(9)),
        Message::Refuse(Refusal::Layout(Layout::of_bytes(5))),
        Message::Refuse(Refusal::Features(Features::ZSTD)),
        Message::Refuse(Refusal::Busy),
        Message::Refuse(Refusal::Stale(4)),
        Message::Ack {
            batch: 7,
            bytes: 4200,
        },
        Message::Prepared,
        Message::LoadFailed,
        Message::Running,
        Message::Request(1 << 40),
        Message::GaveUp,
    ]
}

#[test]
fn fragmented_messages_round_trip() {
    let messages = messages();
    let mut writer = FrameWriter::new(3);
    let mut bytes = Vec::new();
    for message in &messages {
        writer.message(message, &mut bytes);
    }
    for size in [1, 7, 32, 33, bytes.len()] {
        let mut reader = FrameReader::new();
        let mut found = Vec::new();
        for mut piece in bytes.chunks(size) {
            while reader.take(&mut piece).unwrap() {
                let frame = reader.frame().unwrap();
                assert_eq!((frame.kind, frame.epoch), (Kind::Message, 3));
                found.push(Message::decode(frame.payload).unwrap());
            }
        }
        assert!(reader.at_boundary());
        assert_eq!(found, messages);
    }
}

#[test]
fn truncated_or_overlong_message_is_rejected() {
    for message in messages() {
        let payload = message.encode();
        // The decoder accepts any contents for `State` and `Missing`. They are validated later, by
        // their receiver.
        let open = matches!(message, Message::State(_) | Message::Missing(_));
        for end in 0..payload.len() {
            let cut = Message::decode(&payload[..end]);
            assert!(
                open && end > 0 || cut == Err(MessageError::Short),
                "{message:?}"
            );
        }
        let longer = Message::decode(&[&payload[..], &[0]].concat());
        assert!(open || longer == Err(MessageError::Long(1)), "{message:?}");
    }
    assert_eq!(
        Message::decode(&[99]),
        Err(MessageError::Value("message", 99))
    );
    assert_eq!(
        Message::decode(&[16, 9]),
        Err(MessageError::Value("holding", 9))
    );
    assert_eq!(
        Message::decode(&[17, 9]),
        Err(MessageError::Value("refusal", 9))
    );
}

fn read(mut bytes: &[u8]) -> Result<usize, FrameError> {
    let mut reader = FrameReader::new();
    let mut frames = 0;
    while reader.take(&mut bytes)? {
        frames += 1;
    }
    Ok(frames)
}

#[test]
fn every_single_bit_flip_is_detected() {
    let mut bytes = Vec::new();
    let mut writer = FrameWriter::new(1);
    writer.message(&Message::State(b"devices".to_vec()), &mut bytes);
    assert_eq!(read(&bytes), Ok(1));
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        let expected = if bit < HEADER_LEN * 8 {
            FrameError::Header { sequence: 0 }
        } else {
            FrameError::Payload { sequence: 0 }
        };
        assert_eq!(read(&changed), Err(expected), "bit {bit}");
    }
}

#[test]
fn lost_replayed_and_foreign_frames_are_detected() {
    let mut frames = [const { Vec::new() }; 3];
    let mut writer = FrameWriter::new(1);
    for frame in &mut frames {
        writer.message(&Message::Switch, frame);
    }
    let [a, b, c] = &frames;
    let sequence = |expected, found| Err(FrameError::Sequence { expected, found });
    assert_eq!(read(&[&a[..], b, c].concat()), Ok(3));
    assert_eq!(read(&[&a[..], c].concat()), sequence(1, 2));
    assert_eq!(read(&[&a[..], a].concat()), sequence(1, 0));
    let mut other = Vec::new();
    let mut writer = FrameWriter::new(2);
    writer.message(&Message::Switch, &mut Vec::new());
    writer.message(&Message::Switch, &mut other);
    let epoch = FrameError::Epoch {
        expected: 1,
        found: 2,
    };
    assert_eq!(read(&[&a[..], &other].concat()), Err(epoch));
}

#[test]
fn oversized_payload_is_rejected_before_allocation() {
    let longest = vec![7; PAYLOAD_MAX];
    let mut writer = FrameWriter::new(1);
    let header = writer.header(Kind::Pages, &longest);
    let mut reader = FrameReader::new();
    assert!(!reader.take(&mut &header[..]).unwrap());
    assert!(reader.take(&mut &longest[..]).unwrap());
    let frame = Frame {
        kind: Kind::Pages,
        epoch: 1,
        payload: &longest,
    };
    assert_eq!(reader.frame(), Some(frame));

    // Forge a header with a valid checksum and a length above the limit.
    let mut header = writer.header(Kind::Pages, &[]);
    header[..4].copy_from_slice(&u32::MAX.to_le_bytes());
    let sum = twox_hash::XxHash3_64::oneshot(&header[..24]);
    header[24..].copy_from_slice(&sum.to_le_bytes());
    assert_eq!(read(&header), Err(FrameError::Length(u32::MAX)));
}

#[test]
fn page_sets_round_trip_in_chunks() {
    let pages = 5_000_000;
    let mut set = PageSet::new(pages);
    for (first, count) in [(1, 1), (100, 300_000), (2_097_150, 4), (4_999_999, 1)] {
        set.insert_range(PageRange { first, count });
    }
    let parts = SetPart::of(&set);
    assert_eq!(parts.len(), 3);
    assert!(parts.iter().map(|part| part.bytes.len()).sum::<usize>() < 100);
    let mut copy = PageSet::new(pages);
    parts
        .iter()
        .for_each(|part| part.add_to(&mut copy).unwrap());
    assert_eq!(copy, set);

    let mut short = PageSet::new(4_999_000);
    assert_eq!(parts[2].add_to(&mut short), Err(PartError::Outside));
    let mut part = parts[0].clone();
    part.bytes.truncate(5);
    assert_eq!(part.add_to(&mut copy), Err(PartError::Malformed));
    part.bytes = vec![7];
    assert_eq!(part.add_to(&mut copy), Err(PartError::Malformed));
    part.first_word = u64::MAX;
    assert_eq!(part.add_to(&mut copy), Err(PartError::Outside));
}
