use live_migration::{PageRange, PageSet};
use proptest::prelude::*;
use std::collections::BTreeSet;

#[test]
fn page_set_respects_bounds() {
    let mut set = PageSet::full(70);
    assert_eq!((set.len(), set.words()), (70, &[u64::MAX, 0x3f][..]));
    assert!(!set.insert(70));
    assert!(set.remove(69) && !set.remove(69));
    assert_eq!(set.at_or_before(u64::MAX), Some(68));
    assert_eq!(set.at_or_after(69), None);
    set.or_words(1, &[u64::MAX, u64::MAX]);
    assert_eq!(set.len(), 70);
    assert_eq!(PageSet::new(0).at_or_before(3), None);
}

#[test]
fn take_from_returns_pages_in_order_from_any_start() {
    let mut set = PageSet::new(200);
    for page in [3, 4, 5, 100, 101, 199] {
        set.insert(page);
    }
    let range = |first, count| PageRange { first, count };
    assert_eq!(set.take_from(4, 3), [range(4, 2), range(100, 1)]);
    assert_eq!(
        set.take_from(0, 9),
        [range(3, 1), range(101, 1), range(199, 1)]
    );
    assert!(set.is_empty());
}

proptest! {
    #[test]
    fn page_set_matches_model(steps in prop::collection::vec((any::<bool>(), 0_u64..300), 0..200), from in 0_u64..300) {
        let mut set = PageSet::new(300);
        let mut model = BTreeSet::new();
        for (add, page) in steps {
            if add {
                prop_assert_eq!(set.insert(page), model.insert(page));
            } else {
                prop_assert_eq!(set.remove(page), model.remove(&page));
            }
        }
        prop_assert_eq!(set.len(), model.len() as u64);
        prop_assert!(set.iter().eq(model.iter().copied()));
        prop_assert_eq!(set.at_or_after(from), model.range(from..).next().copied());
        prop_assert_eq!(set.at_or_before(from), model.range(..=from).next_back().copied());
        let ranges = set.ranges();
        prop_assert!(ranges.iter().flat_map(|range| range.pages()).eq(model.iter().copied()));
        let mut copy = PageSet::new(300);
        ranges.iter().for_each(|&range| copy.insert_range(range));
        prop_assert_eq!(&copy, &set);
        ranges.iter().for_each(|&range| copy.remove_range(range));
        prop_assert!(copy.is_empty());
    }
}
