//! Step-by-step tests of both state machines, including their reactions to a faulty peer.

use live_migration::wire::{Holds, Refusal, VERSION};
use live_migration::{
    Accepts, Batch, Config, ConfigError, Destination, DestinationAction, DestinationEvent,
    DestinationPhase, Failure, Features, Layout, LinkError, Message, PageRange, PageSet, Section,
    Source, SourceAction, SourceEvent, SourcePhase,
};

mod preparation;

const LAYOUT: Layout = Layout {
    pages: 100,
    page_size: 4096,
    machine: 3,
};
const MS: u64 = 1_000_000;

fn from_destination(epoch: u32, message: Message) -> SourceEvent {
    SourceEvent::Message { epoch, message }
}

fn from_source(epoch: u32, message: Message) -> DestinationEvent {
    DestinationEvent::Message { epoch, message }
}

fn pages(first: u64, count: u32) -> Vec<PageRange> {
    vec![PageRange { first, count }]
}

/// A source whose destination has accepted it and has no pages.
fn connected_source(config: Config) -> (Source, Vec<SourceAction>) {
    let mut source = Source::new(config, LAYOUT, 5).unwrap();
    source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    let actions = source.step(from_destination(1, Message::Accept(Holds::Nothing)), MS);
    (source, actions)
}

fn send_pages(number: u32, pages: Vec<PageRange>, delta: bool) -> SourceAction {
    let batch = Batch {
        number,
        pages,
        delta,
    };
    SourceAction::SendPages { channel: 0, batch }
}

#[test]
fn pre_copy_emits_expected_actions_at_each_step() {
    let (mut source, actions) = connected_source(Config {
        batch_pages: 64,
        ..Config::PRE_COPY
    });
    let first = [
        SourceAction::TrackDirty,
        send_pages(0, pages(0, 64), false),
        send_pages(1, pages(64, 36), false),
    ];
    assert_eq!(actions, first);
    let ack = |batch, bytes| from_destination(1, Message::Ack { batch, bytes });
    assert_eq!(source.step(ack(0, 64 * 4096), MS), []);
    // 100 pages in 100 ms.
    assert_eq!(
        source.step(ack(1, 36 * 4096), 101 * MS),
        [SourceAction::ReadDirty]
    );
    let mut dirty = PageSet::new(100);
    dirty.insert_range(pages(10, 60)[0]);
    let actions = source.step(SourceEvent::Dirty(dirty), 101 * MS);
    let SourceAction::Report(round) = actions[0] else {
        panic!("{actions:?}");
    };
    // The predicted downtime exceeds the goal: 60 ms for 60 pages, 2 ms for devices and 1.5 ms for
    // messages.
    assert_eq!(
        (round.number, round.left, round.downtime),
        (1, 60, 63 * MS + MS / 2)
    );
    assert_eq!(actions[1..], [send_pages(2, pages(10, 60), true)]);

    source.step(ack(2, 60 * 4096), 161 * MS);
    let mut dirty = PageSet::new(100);
    dirty.insert(9);
    let actions = source.step(SourceEvent::Dirty(dirty.clone()), 161 * MS);
    assert_eq!(actions[1..], [SourceAction::Pause]);
    dirty.insert(8);
    let state = Section {
        name: "cpu0".into(),
        version: 1,
        bytes: vec![1],
    };
    let paused = SourceEvent::Paused {
        dirty,
        state: vec![state],
    };
    let actions = source.step(paused, 162 * MS);
    assert_eq!(actions[0], SourceAction::Send(Message::Switch));
    assert_eq!(actions[2], SourceAction::Send(Message::Load { pages: 162 }));
    assert_eq!(actions[3..], [send_pages(3, pages(8, 2), true)]);
    source.step(ack(3, 9000), 163 * MS);
    let actions = source.step(from_destination(1, Message::Prepared), 164 * MS);
    assert_eq!(actions, [SourceAction::Send(Message::Commit)]);
    let actions = source.step(from_destination(1, Message::Running), 165 * MS);
    let SourceAction::Report(round) = actions[0] else {
        panic!("{actions:?}");
    };
    assert_eq!((round.number, round.pages, round.downtime), (3, 2, 3 * MS));
    assert_eq!(actions[1..], [SourceAction::Finished(Ok(()))]);
    assert_eq!(
        (source.phase(), source.next_deadline()),
        (SourcePhase::Done, None)
    );
}

#[test]
fn destination_protocol_error_keeps_guest_running() {
    let errors = [
        (
            Message::Prepared,
            LinkError::Unexpected("that the guest can run"),
        ),
        (
            Message::Running,
            LinkError::Unexpected("that the guest runs"),
        ),
        (
            Message::Commit,
            LinkError::Unexpected("a message of a source"),
        ),
        (Message::Ack { batch: 7, bytes: 1 }, LinkError::Batch(7)),
        (
            Message::Accept(Holds::Pages),
            LinkError::Unexpected("an answer to a greeting"),
        ),
    ];
    for (message, error) in errors {
        let (mut source, _) = connected_source(Config::PRE_COPY);
        assert_eq!(
            source.step(from_destination(1, message), 0),
            [SourceAction::Close(error)]
        );
        assert_eq!(
            (source.phase(), source.pages_left()),
            (SourcePhase::Live, 100)
        );
        assert!(source.wants_link());
    }
}

#[test]
fn timeout_closes_connection_then_aborts() {
    let (mut source, _) = connected_source(Config::STOP_AND_COPY);
    let paused = SourceEvent::Paused {
        dirty: PageSet::new(100),
        state: vec![],
    };
    source.step(paused, 2 * MS);
    let late = source.next_deadline().unwrap();
    assert_eq!(late, 2 * MS + Config::PRE_COPY.patience);
    assert_eq!(source.step(SourceEvent::Tick, late - 1), []);
    let closed = [SourceAction::Resume, SourceAction::Close(LinkError::Silent)];
    assert_eq!(source.step(SourceEvent::Tick, late), closed);
    let late = source.next_deadline().unwrap();
    // A new connection does not reset the timeout until it carries a message.
    source.step(SourceEvent::LinkUp { channels: 1 }, late - 2);
    source.step(SourceEvent::LinkDown, late - 1);
    assert_eq!(source.next_deadline(), Some(late));
    let lost = Failure::LinkLost;
    assert_eq!(
        source.step(SourceEvent::Tick, late),
        [SourceAction::Finished(Err(lost))]
    );
    assert_eq!(source.phase(), SourcePhase::Failed(lost));
}

#[test]
fn guest_stays_at_source_after_refusal_or_cancel() {
    let mut source = Source::new(Config::PRE_COPY, LAYOUT, 5).unwrap();
    source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    let refusal = Refusal::Layout(Layout::of_bytes(0));
    source.step(from_destination(1, Message::Refuse(refusal)), 0);
    assert_eq!(
        source.phase(),
        SourcePhase::Failed(Failure::Refused(refusal))
    );

    let (mut source, _) = connected_source(Config::POST_COPY);
    let cancelled = Failure::Cancelled;
    let actions = source.step(SourceEvent::Cancel, 0);
    let told = [
        SourceAction::Send(Message::Cancel),
        SourceAction::Finished(Err(cancelled)),
    ];
    assert_eq!(actions, told);
    // A late answer to the earlier pause request must resume the guest.
    let paused = SourceEvent::Paused {
        dirty: PageSet::new(100),
        state: vec![],
    };
    assert_eq!(source.step(paused, 0), [SourceAction::Resume]);
}

#[test]
fn config_is_validated_against_memory_layout() {
    let check = |config: &Config, page_size| {
        config.check(&Layout {
            page_size,
            ..LAYOUT
        })
    };
    let mut config = Config {
        batch_pages: 64,
        ..Config::PRE_COPY
    };
    assert_eq!(check(&config, 4096), Ok(()));
    assert_eq!(check(&config, 4095), Err(ConfigError::PageSize(4095)));
    assert_eq!(check(&config, 1 << 20), Err(ConfigError::Batch(64)));
    for window in [63, 129 * 64] {
        config.window_pages = window;
        let batch = 64;
        assert_eq!(
            check(&config, 4096),
            Err(ConfigError::Window { window, batch })
        );
    }
}

/// The first message of a source that uses `features`.
fn hello(session: u128, epoch: u32, features: Features) -> Message {
    Message::Hello(live_migration::wire::Hello {
        version: VERSION,
        session,
        epoch,
        channel: 0,
        channels: 1,
        layout: LAYOUT,
        features,
    })
}

#[test]
fn destination_reports_missing_features() {
    let accepts = Accepts::new(LAYOUT);
    let refuse = |hello: Message, refusal: Refusal| {
        let mut destination = Destination::new(accepts);
        let actions = destination.step(from_source(1, hello), 0);
        let expected = [
            DestinationAction::Send(Message::Refuse(refusal)),
            DestinationAction::Close(refusal.into()),
        ];
        assert_eq!(actions, expected);
    };
    let fence = Features::FENCE;
    refuse(
        hello(1, 1, fence.and(Features::POST_COPY)),
        Refusal::Features(fence),
    );
    let Message::Hello(mut other) = hello(1, 1, Features::default()) else {
        unreachable!()
    };
    other.layout.machine = 4;
    refuse(Message::Hello(other), Refusal::Layout(LAYOUT));
    other.version = 2;
    refuse(Message::Hello(other), Refusal::Version(1));

    let mut destination = Destination::new(accepts);
    destination.step(from_source(2, hello(1, 2, Features::default())), 0);
    destination.step(DestinationEvent::LinkDown, 0);
    for (again, refusal) in [
        (hello(1, 2, Features::default()), Refusal::Stale(2)),
        (hello(9, 3, Features::default()), Refusal::Busy),
    ] {
        let actions = destination.step(from_source(2, again), 0);
        assert_eq!(
            actions[0],
            DestinationAction::Send(Message::Refuse(refusal))
        );
    }
}

/// On most hosts userfaultfd is privileged: the default strategy then falls back to pre-copy, and
/// one that needs post-copy reports an error.
#[test]
fn source_falls_back_without_post_copy() {
    let refusal = Refusal::Features(Features::POST_COPY);
    let greeting = |actions: &[SourceAction]| match &actions[0] {
        SourceAction::Send(Message::Hello(hello)) => hello.features,
        other => panic!("{other:?}"),
    };
    let mut source = Source::new(Config::AUTOMATIC, LAYOUT, 5).unwrap();
    let first = source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    assert_eq!(greeting(&first), Features::POST_COPY);
    let closes = source.step(from_destination(1, Message::Refuse(refusal)), 0);
    assert_eq!(closes, [SourceAction::Close(refusal.into())]);
    assert_eq!(source.phase(), SourcePhase::Live);
    let second = source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    assert_eq!(greeting(&second), Features::default());

    let mut source = Source::new(Config::POST_COPY, LAYOUT, 5).unwrap();
    source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    source.step(from_destination(1, Message::Refuse(refusal)), 0);
    let failure = Failure::Refused(refusal);
    assert_eq!(source.phase(), SourcePhase::Failed(failure));
}

#[test]
fn source_protocol_error_closes_connection() {
    let mut accepts = Accepts::new(LAYOUT);
    accepts.state_max = 10;
    let errors = [
        (
            vec![Message::Commit],
            LinkError::Unexpected("a guest that is not loaded"),
        ),
        (
            vec![Message::Running],
            LinkError::Unexpected("a message of a destination"),
        ),
        (
            vec![Message::State(vec![0; 11])],
            LinkError::StateTooLong(10),
        ),
        (
            vec![Message::Load { pages: 1 }, Message::Load { pages: 1 }],
            LinkError::Unexpected("what comes before loading"),
        ),
        (
            vec![Message::State(vec![9]), Message::Load { pages: 0 }],
            LinkError::Sections(live_migration::SectionError(0)),
        ),
    ];
    for (messages, error) in errors {
        let mut destination = Destination::new(accepts);
        destination.step(from_source(1, hello(1, 1, Features::default())), 0);
        let mut last = vec![];
        for message in messages {
            last = destination.step(from_source(1, message), 0);
        }
        assert_eq!(last, [DestinationAction::Close(error)]);
        assert_eq!(destination.phase(), DestinationPhase::Receiving);
    }
}

/// Returns a destination that already runs the guest, with pages 90 to 99 still missing.
fn running_destination() -> Destination {
    let mut destination = Destination::new(Accepts::new(LAYOUT));
    destination.step(from_source(1, hello(1, 1, Features::POST_COPY)), 0);
    let mut missing = PageSet::new(100);
    missing.insert_range(pages(90, 10)[0]);
    let part = live_migration::wire::SetPart::of(&missing).remove(0);
    destination.step(from_source(1, Message::Missing(part)), 0);
    let actions = destination.step(from_source(1, Message::Load { pages: 0 }), 0);
    assert_eq!(
        actions,
        [DestinationAction::Discard, DestinationAction::Load(vec![])]
    );
    destination.step(DestinationEvent::Loaded(true), 0);
    let actions = destination.step(from_source(1, Message::Commit), 0);
    assert_eq!(
        actions,
        [
            DestinationAction::Run,
            DestinationAction::Send(Message::Running)
        ]
    );
    destination
}

#[test]
fn possibly_dirty_page_is_not_overwritten() {
    let mut destination = running_destination();
    let event = DestinationEvent::Pages {
        epoch: 1,
        batch: 0,
        bytes: 9,
        pages: pages(88, 4),
    };
    let write = DestinationAction::Write {
        epoch: 1,
        batch: 0,
        pages: pages(90, 2),
        replace: false,
    };
    assert_eq!(destination.step(event, 0), [write]);
    destination.step(DestinationEvent::Written { epoch: 1, batch: 0 }, 0);
    assert_eq!(destination.missing().len(), 8);
    assert_eq!(
        destination.step(DestinationEvent::Fault(90), 0),
        [DestinationAction::Wake(90)]
    );
}

#[test]
fn faulted_page_is_requested_once_per_connection() {
    let mut destination = running_destination();
    let request = DestinationAction::Send(Message::Request(95));
    assert_eq!(
        destination.step(DestinationEvent::Fault(95), MS),
        std::slice::from_ref(&request)
    );
    assert_eq!(destination.step(DestinationEvent::Fault(95), 2 * MS), []);
    let late = destination.next_deadline().unwrap();
    assert_eq!(late, MS + Config::PRE_COPY.patience);
    let closed = [DestinationAction::Close(LinkError::Silent)];
    assert_eq!(destination.step(DestinationEvent::Tick, late), closed);
    let actions = destination.step(from_source(2, hello(1, 2, Features::POST_COPY)), late);
    let accept = Message::Accept(Holds::Running { missing: 10 });
    assert_eq!(actions[1..], [DestinationAction::Send(accept), request]);
}

#[test]
fn input_during_pause_is_migrated() {
    let source = Source::new(Config::PRE_COPY, LAYOUT, 5).unwrap();
    assert!(!source.hello(0).features.has(Features::ARRIVALS));
    let source = source.with_arrivals();
    assert!(source.hello(0).features.has(Features::ARRIVALS));

    let mut destination = Destination::new(Accepts::new(LAYOUT)).taking_over();
    destination.step(from_source(1, hello(1, 1, Features::ARRIVALS)), 0);
    destination.step(from_source(1, Message::Load { pages: 0 }), 0);
    destination.step(DestinationEvent::Loaded(true), 0);
    let frame = |text: &[u8]| Message::State(text.to_vec());
    destination.step(from_source(1, frame(b"lost with ")), 0);
    // The source sends all buffered input again over the next connection.
    destination.step(DestinationEvent::LinkDown, 0);
    destination.step(from_source(2, hello(1, 2, Features::ARRIVALS)), 0);
    assert_eq!(destination.step(from_source(2, frame(b"one, ")), 0), []);
    assert_eq!(destination.step(from_source(2, frame(b"two")), 0), []);
    let asks = destination.step(from_source(2, Message::Commit), 0);
    assert_eq!(asks, [DestinationAction::AskFence]);
    assert_eq!(destination.arrivals(), b"one, two");
}

#[test]
fn preparation_data_is_not_mistaken_for_device_state() {
    let mut destination = Destination::new(Accepts::new(LAYOUT));
    let state = |bytes: &[u8]| Message::State(bytes.to_vec());
    // A section with an empty name, version 0 and one byte of data.
    let section = [&[0; 5][..], &1u64.to_le_bytes(), &[7]].concat();
    destination.step(from_source(1, hello(1, 1, Features::default())), 0);
    destination.step(from_source(1, state(&section[..9])), 0);
    // Half of the preparation data is lost with the connection, and all is sent again.
    destination.step(DestinationEvent::LinkDown, 0);
    destination.step(from_source(2, hello(1, 2, Features::default())), 0);
    for part in [&section[..4], &section[4..], &[]] {
        assert_eq!(destination.take_ahead(), None);
        assert_eq!(destination.step(from_source(2, state(part)), 0), []);
    }
    let ahead = destination.take_ahead().unwrap();
    assert_eq!((ahead.len(), &*ahead[0].bytes), (1, &[7][..]));
    assert_eq!(destination.take_ahead(), None);
    destination.step(from_source(2, Message::Switch), 0);
    destination.step(from_source(2, state(&section)), 0);
    let actions = destination.step(from_source(2, Message::Load { pages: 0 }), 0);
    assert_eq!(actions, [DestinationAction::Load(ahead)]);
    // The connection is lost before the hand-over. Data sent over the next connection must be
    // treated as preparation data, not as input for the guest.
    destination.step(DestinationEvent::Loaded(true), 0);
    destination.step(from_source(3, hello(1, 3, Features::default())), 0);
    destination.step(from_source(3, state(&section)), 0);
    destination.step(from_source(3, state(&[])), 0);
    assert_eq!(destination.take_ahead().unwrap()[0].bytes, [7]);
    assert_eq!(destination.arrivals(), b"");
}
