use live_migration::{PageRange, PageSet, Prepager, Prepaging};
use proptest::prelude::*;

fn range(first: u64, count: u32) -> PageRange {
    PageRange { first, count }
}

fn policies() -> impl Strategy<Value = Prepaging> {
    let recorded = prop::collection::vec((0_u64..220, 0_u32..30), 0..8);
    prop_oneof![
        Just(Prepaging::Sequential),
        Just(Prepaging::ForwardFrom),
        (0_u8..9).prop_map(|pivots| Prepaging::Bubble { pivots }),
        recorded.prop_map(|ranges| {
            let ranges = ranges.into_iter().map(|(first, count)| range(first, count));
            Prepaging::Recorded(ranges.collect())
        }),
    ]
}

proptest! {
    #[test]
    fn prepager_selects_each_page_exactly_once(
        policy in policies(),
        around in 0_u32..20,
        asked in prop::collection::vec(prop::option::of(0_u64..210), 0..100),
    ) {
        let mut left = PageSet::full(200);
        let mut prepager = Prepager::new(policy, around);
        let mut taken = PageSet::new(200);
        for ask in asked.into_iter().chain(std::iter::repeat(None)) {
            let before = left.len();
            let pages = match ask {
                Some(page) => {
                    let expected = left.contains(page);
                    let pages = prepager.ask(page, &mut left);
                    prop_assert_eq!(pages.iter().any(|range| range.pages().contains(&page)), expected);
                    pages
                }
                None => prepager.take(&mut left, 7),
            };
            for page in pages.iter().flat_map(|range| range.pages()) {
                prop_assert!(taken.insert(page), "page {} was taken twice", page);
            }
            prop_assert_eq!(taken.len() + left.len(), 200);
            prop_assert!(ask.is_some() || before == 0 || left.len() < before);
            if left.is_empty() {
                break;
            }
        }
    }
}

/// Pushing continues from each fault location, in the direction of the guest's accesses there.
#[test]
fn bubble_prepaging_follows_access_direction() {
    let mut left = PageSet::full(10_000);
    let mut prepager = Prepager::new(Prepaging::Bubble { pivots: 2 }, 3);
    assert_eq!(prepager.ask(1000, &mut left), [range(1000, 4)]);
    assert_eq!(prepager.ask(5000, &mut left), [range(5000, 4)]);
    // The guest's faults descend near the first pivot, and ascend near the second.
    assert_eq!(prepager.ask(990, &mut left), [range(987, 4)]);
    assert_eq!(prepager.ask(5010, &mut left), [range(5010, 4)]);
    assert_eq!(prepager.take(&mut left, 8), [range(979, 8)]);
    assert_eq!(prepager.take(&mut left, 8), [range(5014, 8)]);
    // A fault on a page in transit sends nothing, but makes its pivot point upwards again.
    assert_eq!(prepager.ask(1000, &mut left), []);
    // A third pivot evicts the least recently used one, and has no pages ahead of it.
    assert_eq!(prepager.ask(9999, &mut left), [range(9999, 1)]);
    assert_eq!(prepager.take(&mut left, 8), [range(1004, 8)]);
    assert_eq!(prepager.take(&mut left, 8), [range(1012, 8)]);
}

#[test]
fn forward_and_recorded_policies_push_pages_in_expected_order() {
    let mut left = PageSet::full(100);
    let mut prepager = Prepager::new(Prepaging::ForwardFrom, 0);
    assert_eq!(prepager.take(&mut left, 4), [range(0, 4)]);
    prepager.ask(90, &mut left);
    assert_eq!(prepager.take(&mut left, 40), [range(91, 9)]);
    assert_eq!(prepager.take(&mut left, 4), [range(4, 4)]);

    let mut left = PageSet::full(100);
    let mut prepager = Prepager::new(Prepaging::Sequential, 0);
    prepager.ask(90, &mut left);
    assert_eq!(prepager.take(&mut left, 4), [range(0, 4)]);

    // The guest walks downwards from the last page. After the first fault, the pivot still points
    // upwards, where no pages are left.
    let mut prepager = Prepager::new(Prepaging::Bubble { pivots: 8 }, 0);
    assert_eq!(prepager.ask(99, &mut left), [range(99, 1)]);
    assert_eq!(prepager.take(&mut left, 1), [range(4, 1)]);
    assert_eq!(prepager.ask(98, &mut left), [range(98, 1)]);
    assert_eq!(prepager.take(&mut left, 4), [range(94, 4)]);

    let mut left = PageSet::full(100);
    let recorded = vec![range(50, 3), range(7, 2)];
    let mut prepager = Prepager::new(Prepaging::Recorded(recorded), 0);
    assert_eq!(prepager.take(&mut left, 9), [range(50, 3)]);
    assert_eq!(prepager.take(&mut left, 9), [range(7, 2)]);
    assert_eq!(prepager.take(&mut left, 2), [range(0, 2)]);
}
