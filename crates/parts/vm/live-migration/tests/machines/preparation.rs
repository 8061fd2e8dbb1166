//! A source that waits until its destination has prepared.

use live_migration::wire::{Holds, Refusal};
use live_migration::{
    Accepts, Config, Destination, DestinationEvent, Features, Message, PageSet, Source,
    SourceAction, SourceEvent,
};

use super::{LAYOUT, MS, from_destination, from_source, hello, pages, send_pages};

/// Runs the pre-copy round, in which the guest dirties pages 5 and 6, and returns the source's
/// actions. The source then waits up to 10 ms for its destination.
fn run_pre_copy_round(epoch: u32, source: &mut Source, now: u64) -> Vec<SourceAction> {
    source.step(
        from_destination(epoch, Message::Accept(Holds::Nothing)),
        now,
    );
    let ack = |batch| Message::Ack { batch, bytes: 4096 };
    assert_eq!(
        source.step(from_destination(epoch, ack(0)), now),
        [SourceAction::ReadDirty]
    );
    let mut dirty = PageSet::new(100);
    dirty.insert_range(pages(5, 2)[0]);
    source.step(SourceEvent::Dirty(dirty), now)
}

fn source_with_preparation() -> Source {
    let mut source = Source::new(Config::PRE_COPY, LAYOUT, 5).unwrap();
    source.wait_for_preparation(10 * MS);
    source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    assert!(source.hello(0).features.has(Features::PREPARED_AHEAD));
    source
}

const HAS_PREPARED: Message = Message::State(Vec::new());

#[test]
fn the_guest_is_not_paused_before_the_destination_has_prepared() {
    let again = [send_pages(1, pages(5, 2), true)];
    let ack = Message::Ack {
        batch: 1,
        bytes: 9000,
    };
    for comes in [true, false] {
        let mut source = source_with_preparation();
        let actions = run_pre_copy_round(1, &mut source, MS);
        assert!(
            matches!(actions[..], [SourceAction::Report(_)]),
            "{actions:?}"
        );
        assert_eq!(source.next_deadline(), Some(11 * MS));
        assert_eq!(source.step(SourceEvent::Tick, 10 * MS), []);
        // Pages that were dirtied during the wait are sent before the guest is paused.
        let actions = match comes {
            true => source.step(from_destination(1, HAS_PREPARED), 10 * MS),
            false => source.step(SourceEvent::Tick, 11 * MS),
        };
        assert_eq!(actions, again);
        source.step(from_destination(1, ack.clone()), 12 * MS);
        let actions = source.step(SourceEvent::Dirty(PageSet::new(100)), 12 * MS);
        assert_eq!(actions[1..], [SourceAction::Pause]);
        // A late or duplicate "prepared" message is ignored.
        assert_eq!(source.step(from_destination(1, HAS_PREPARED), 12 * MS), []);
    }
}

#[test]
fn ready_destination_migrates_immediately() {
    let mut source = source_with_preparation();
    source.step(from_destination(1, HAS_PREPARED), 0);
    assert_eq!(
        run_pre_copy_round(1, &mut source, MS)[1..],
        [SourceAction::Pause]
    );
    // The destination prepares again for each connection.
    source.step(SourceEvent::LinkDown, MS);
    let empty = PageSet::new(100);
    let paused = SourceEvent::Paused {
        dirty: empty,
        state: vec![],
    };
    assert_eq!(source.step(paused, MS), [SourceAction::Resume]);
    source.step(SourceEvent::LinkUp { channels: 1 }, MS);
    assert_eq!(run_pre_copy_round(2, &mut source, MS).len(), 1);
    // A request for immediate post-copy does not wait for the preparation.
    let mut source = Source::new(Config::AUTOMATIC, LAYOUT, 5).unwrap();
    source.wait_for_preparation(10 * MS);
    source.step(SourceEvent::LinkUp { channels: 1 }, 0);
    run_pre_copy_round(1, &mut source, MS);
    let actions = source.step(SourceEvent::PostCopyNow, MS);
    assert_eq!(actions, [SourceAction::Pause]);
}

#[test]
fn source_does_not_wait_without_prepare_support() {
    let mut source = source_with_preparation();
    let lacks = Message::Refuse(Refusal::Features(Features::PREPARED_AHEAD));
    let actions = source.step(from_destination(1, lacks), 0);
    assert!(
        matches!(actions[..], [SourceAction::Close(_)]),
        "{actions:?}"
    );
    source.wait_for_preparation(10 * MS);
    source.step(SourceEvent::LinkUp { channels: 1 }, MS);
    assert!(!source.hello(0).features.has(Features::PREPARED_AHEAD));
    assert_eq!(
        run_pre_copy_round(2, &mut source, MS)[1..],
        [SourceAction::Pause]
    );

    let mut destination = Destination::new(Accepts::new(LAYOUT));
    destination.step(from_source(1, hello(1, 1, Features::default())), 0);
    assert_eq!(destination.prepared_ahead(), None);
    destination.step(from_source(2, hello(1, 2, Features::PREPARED_AHEAD)), 0);
    assert_eq!(destination.prepared_ahead(), Some(HAS_PREPARED));
    destination.step(DestinationEvent::LinkDown, 0);
    assert_eq!(destination.prepared_ahead(), None);
}
