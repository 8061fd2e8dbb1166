//! The snapshots that are kept, and the cost of reaching a position.

use proptest::prelude::*;
use vm_replay::{Pos, Spacing, Timeline};

fn position_at_ticks(ticks: u64) -> Pos {
    Pos::at(ticks, 0)
}

fn positions(timeline: &Timeline<u64>) -> Vec<u64> {
    timeline.kept().map(|(pos, _)| pos.ticks).collect()
}

/// Simulates one hour, which is 45,000 snapshot intervals of 80 ms.
#[test]
fn older_snapshots_are_thinned() {
    const DISTANCE: u64 = 40_000_000;
    let mut timeline = Timeline::new(Spacing::every(DISTANCE));
    for number in 0..45_000 {
        let now = number * DISTANCE;
        let dropped = timeline.add(position_at_ticks(now), number);
        assert_eq!(dropped.is_some(), number >= 40);
        let kept = positions(&timeline);
        assert!(kept.len() <= 40 && kept[0] == 0);
        // The most expensive position between two snapshots is the one just before the second.
        for pair in kept.windows(2) {
            let (run, back) = (pair[1] - pair[0], now - pair[1]);
            let recent = back < 23 * DISTANCE;
            let most = if recent { DISTANCE } else { back + back / 2 };
            assert!(run <= most, "{run} to run for {back} back at {now}");
        }
    }
}

#[test]
fn seek_starts_at_preceding_snapshot() {
    let mut timeline = Timeline::new(Spacing {
        step: 10,
        ..Spacing::every(1_000)
    });
    assert_eq!(timeline.go(position_at_ticks(5)), None);
    for number in 0..5 {
        assert_eq!(
            timeline.next_at(position_at_ticks(number * 1_000)),
            (number + 1) * 1_000
        );
        assert_eq!(
            timeline.add(position_at_ticks(number * 1_000), number),
            None
        );
    }
    let plan = timeline.go(position_at_ticks(2_999)).unwrap();
    assert_eq!(
        (plan.restore, plan.from, plan.run_to),
        (2, position_at_ticks(2_000), position_at_ticks(2_999))
    );
    assert_eq!(plan.keep_at, [2_359, 2_839, 2_959, 2_989]);
    // Seek to a position that has a snapshot.
    let plan = timeline.go(position_at_ticks(3_000)).unwrap();
    assert_eq!((plan.restore, plan.keep_at), (3, vec![]));
    // A position with a fault or idle time comes after the snapshot at the same instruction count,
    // so that snapshot is used.
    let plan = timeline
        .go(Pos {
            ticks: 3_000,
            faults: 1,
            ns: 0,
        })
        .unwrap();
    assert_eq!(plan.restore, 3);
    assert_eq!(timeline.add(position_at_ticks(3_000), 9), Some(3));
    assert_eq!(timeline.forget_after(position_at_ticks(3_000)), [4]);
    assert_eq!(positions(&timeline), [0, 1_000, 2_000, 3_000]);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Forwards(u64),
    Go(u64),
    ForgetAfter(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (1_u64..60).prop_map(Step::Forwards),
        3 => (0_u64..1 << 40).prop_map(Step::Go),
        1 => (0_u64..1 << 40).prop_map(Step::ForgetAfter),
    ];
    prop::collection::vec(step, 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Checks the timeline against a model, which is a plain list of all snapshots that were not
    /// dropped.
    #[test]
    fn timeline_keeps_a_nearby_snapshot_for_stepping_back_after_a_seek(
        steps in steps(), limit in 16_usize..50
    ) {
        let spacing = Spacing { limit, ticks: 1_000, dense: 8, step: 10 };
        let mut timeline = Timeline::new(spacing);
        let mut model = vec![(0, 0)];
        prop_assert_eq!(timeline.add(position_at_ticks(0), 0), None);
        let (mut next, mut end) = (1, 0);
        for step in steps {
            let mut points = Vec::new();
            let mut target = None;
            match step {
                Step::Forwards(count) => points.extend((1..=count).map(|number| end + number * 1_000)),
                Step::Go(to) => {
                    let to = to % (end + 1);
                    let plan = timeline.go(position_at_ticks(to)).unwrap();
                    let from = model.iter().filter(|(ticks, _)| *ticks <= to).max().unwrap();
                    prop_assert_eq!((plan.from.ticks, plan.restore), *from);
                    prop_assert!(plan.keep_at.is_sorted() && plan.keep_at.len() < 64);
                    prop_assert!(plan.keep_at.iter().all(|&point| point > from.0 && point < to));
                    points = plan.keep_at;
                    target = (from.0 < to).then_some(to);
                }
                Step::ForgetAfter(after) => {
                    end = after % (end + 1);
                    let forgotten = timeline.forget_after(position_at_ticks(end));
                    let gone = model.extract_if(.., |(ticks, _)| *ticks > end).count();
                    prop_assert_eq!(forgotten.len(), gone);
                }
            }
            for point in points {
                end = end.max(point);
                model.push((point, next));
                if let Some(dropped) = timeline.add(position_at_ticks(point), next) {
                    model.retain(|(_, id)| *id != dropped);
                }
                next += 1;
                prop_assert!(model.len() <= limit);
            }
            model.sort_unstable();
            let kept: Vec<_> = timeline.kept().map(|(pos, id)| (pos.ticks, *id)).collect();
            prop_assert_eq!(&kept, &model);
            // The next step backwards must replay only a few instructions, or slightly more if
            // there is room for only a few snapshots.
            if let Some(to) = target {
                let again = timeline.go(position_at_ticks(to - 1)).unwrap();
                let longest = if limit < 20 { 20 } else { 10 };
                prop_assert!(to - again.from.ticks <= longest, "{} from {}", to, again.from.ticks);
            }
        }
    }
}
