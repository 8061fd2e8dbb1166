//! Compares joins and sorts with sequential models, and tests shuffles of values that encoding
//! would change.
#![cfg(feature = "threads")]

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rdd::operators::Order;
use rdd::{Context, Rdd};

use crate::memory::with_budget;

fn random(mut seed: u64) -> u64 {
    seeded_rng::splitmix64(&mut seed)
}

fn sorted<T: Ord>(values: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut values = Vec::from_iter(values);
    values.sort();
    values
}

#[test]
fn joins_match_nested_loops_with_any_budget() {
    // A tenth of the rows on each side share one key. These rows alone can exceed the small memory
    // budget.
    let side = |seed: u64, rows: u64| {
        let key = |n: u64| {
            if n.is_multiple_of(10) {
                0
            } else {
                random(seed + n) % 600
            }
        };
        Vec::from_iter((0..rows).map(|n| (key(n).to_string(), n)))
    };
    for (left, right) in [(400, 500), (500, 400), (5, 300), (300, 5), (0, 50), (50, 0)] {
        let (left, right) = (side(0, left), side(1_000, right));
        let mut full = Vec::new();
        for (key, v) in &left {
            let matches = right.iter().filter(|pair| pair.0 == *key);
            let mut others = Vec::from_iter(matches.map(|pair| Some(pair.1)));
            others.resize(others.len().max(1), None);
            full.extend(others.into_iter().map(|w| (key.clone(), (Some(*v), w))));
        }
        let alone = right
            .iter()
            .filter(|(key, _)| left.iter().all(|pair| pair.0 != *key));
        full.extend(alone.map(|(key, w)| (key.clone(), (None, Some(*w)))));
        let check = |rdd: Rdd<_>, keep: fn(bool, bool) -> bool| {
            let expected = full
                .iter()
                .filter(|(_, (v, w))| keep(v.is_some(), w.is_some()));
            assert!(sorted(rdd.collect().unwrap()) == sorted(expected.cloned()));
        };
        for context in [1_000, 1 << 30].map(with_budget) {
            let [a, b] = [&left, &right].map(|side| context.parallelize(side.clone(), 2));
            check(a.full_outer_join(&b, 1), |_, _| true);
            check(
                a.join(&b, 2).map_values(|(v, w)| (Some(v), Some(w))),
                |v, w| v && w,
            );
            check(
                a.left_outer_join(&b, 1).map_values(|(v, w)| (Some(v), w)),
                |v, _| v,
            );
            check(
                a.right_outer_join(&b, 1).map_values(|(v, w)| (v, Some(w))),
                |_, w| w,
            );
            check(
                a.subtract_by_key(&b, 1).map_values(|v| (Some(v), None)),
                |_, w| !w,
            );
        }
    }
}

#[test]
fn sorts_of_strings_are_stable_and_follow_the_order_of_the_key() {
    fn check<K: rdd::SortKey + Ord>(key: fn(&(String, u64)) -> K) {
        // These parts produce long common prefixes, zero bytes, and strings that are prefixes of
        // other strings.
        let parts = ["", "\0", "a", "ü", "https://example.org/", "\u{10ffff}"];
        let text =
            |n: u64| (0..4).map(move |i| parts[usize::try_from(random(4 * n + i) % 6).unwrap()]);
        for (prefix, budget, partitions, order) in [
            ("", 1 << 30, 3, Order::Ascending),
            ("user-", 1 << 30, 2, Order::Descending),
            ("user-", 4_000, 1, Order::Ascending),
            ("", 4_000, 70, Order::Descending),
        ] {
            let mut rows = Vec::from_iter(
                (0..1_500).map(|n| (prefix.to_owned() + &String::from_iter(text(n)), n)),
            );
            rows.extend(["", "use", "zebra"].map(|text| (text.to_owned(), 0)));
            let rdd = with_budget(budget).parallelize(rows.clone(), 3);
            let found = rdd.sorted_by(partitions, order, key).unwrap().collect();
            rows.sort_by(|a, b| {
                if order == Order::Descending {
                    key(b).cmp(&key(a))
                } else {
                    key(a).cmp(&key(b))
                }
            });
            assert!(found == Ok(rows), "{prefix} {budget}");
        }
    }

    check(|row| (row.0.clone(), Reverse(row.1 % 3)));
    // This key serializes like a string, but sorts in reverse, so it must not be abbreviated.
    check(|row| Reverse(row.0.clone()));
    check(|row| row.0.len());
}

#[test]
fn sort_computes_random_input_once_and_balances_any_input() {
    const ROW_COUNT: usize = 60_000;
    let misleading = |n| {
        if n < 20_000 {
            random(n) >> 8
        } else {
            random(n)
        }
    };
    for (key, passes) in [(random as fn(u64) -> u64, 1), (|n| n, 2), (misleading, 3)] {
        let computed = Arc::new(AtomicUsize::new(0));
        let counter = computed.clone();
        let numbers = Context::local(1)
            .unwrap()
            .generate(1, |_| 0..ROW_COUNT as u64)
            .map(move |n| {
                counter.fetch_add(1, Ordering::Relaxed);
                key(n)
            });
        let partitions = numbers
            .sorted_by(4, Order::Ascending, |n| *n)
            .unwrap()
            .glom()
            .collect()
            .unwrap();
        assert!(
            partitions
                .iter()
                .all(|partition| partition.len() <= ROW_COUNT / 3)
        );
        assert!(partitions.concat() == sorted((0..ROW_COUNT as u64).map(key)));
        assert_eq!(computed.load(Ordering::Relaxed) / ROW_COUNT, passes);
    }
}

#[test]
fn broadcast_table_is_built_once_for_all_tasks() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    static HASHES: AtomicUsize = AtomicUsize::new(0);
    #[derive(Clone, PartialEq, Eq, rdd::Row)]
    struct Counted(u32);

    impl std::hash::Hash for Counted {
        fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
            HASHES.fetch_add(1, Ordering::Relaxed);
            self.0.hash(state);
        }
    }

    let context = Context::local(2).unwrap();
    let pairs =
        |count, partitions| context.parallelize((0..count).map(|n| (Counted(n), n)), partitions);
    assert_eq!(
        pairs(64, 64).broadcast_join(&pairs(1_000, 2)).count(),
        Ok(64)
    );
    // A backup of a task may probe again.
    let hashes = HASHES.load(Ordering::Relaxed);
    assert!((1_064..2_000).contains(&hashes), "{hashes}");
}
