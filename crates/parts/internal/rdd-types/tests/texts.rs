//! `Text` and `Label` behave like `String`. These tests are small enough for Miri.

use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::{BuildHasher, Hash, RandomState};
use std::thread;

use rdd_types::{Label, Text, TextArena};

/// Returns texts around each limit of length, which share prefixes and contain zeros.
fn samples() -> Vec<String> {
    let lengths = [0, 1, 3, 4, 7, 8, 11, 12, 13, 128, 129, 300, 5_000];
    let with_end = |length: usize| ["", "\0", "é"].map(|end| "a".repeat(length) + end);
    lengths.into_iter().flat_map(with_end).collect()
}

fn assert_like_strings<T: AsRef<str> + Clone + Debug + Hash + Ord>(make: impl Fn(&str) -> T) {
    let samples = samples();
    let hasher = RandomState::new();
    let values = Vec::from_iter(samples.iter().map(|text| make(text)));
    for (text, value) in samples.iter().zip(&values) {
        let again = make(text).clone();
        assert_eq!(again.as_ref(), text);
        assert_eq!(hasher.hash_one(&again), hasher.hash_one(value));
        for (other_text, other) in samples.iter().zip(&values) {
            assert_eq!(again.cmp(other), text.cmp(other_text));
            assert_eq!(again == *other, text == other_text);
        }
    }
}

#[test]
fn texts_and_labels_compare_like_strings() {
    assert_like_strings(|text| Text::from(text));
    assert_like_strings(Text::transient);
    assert_like_strings(|text| Label::from(text));
}

#[test]
fn texts_outlive_their_arena_and_their_thread() {
    let samples = samples();
    let read = || Vec::from_iter(samples.iter().map(|text| Text::transient(text)));
    let texts = thread::scope(|scope| scope.spawn(read).join().unwrap());
    let compact = || {
        let mut arena = TextArena::new();
        let mut kept = texts.clone();
        for text in &mut kept {
            arena.compact(text);
        }
        kept
    };
    let copies = thread::scope(|scope| {
        let threads = [scope.spawn(compact), scope.spawn(compact)];
        threads.map(|thread| thread.join().unwrap())
    });
    drop(texts);
    for copy in copies {
        assert_eq!(copy, samples);
    }
}

#[test]
fn threads_that_race_for_a_label_get_equal_ones() {
    let count = if cfg!(miri) { 20 } else { 40_000 };
    let make = || Vec::from_iter((0..count).map(|number| Label::from(format!("label {number}"))));
    let [first, second] = thread::scope(|scope| {
        [scope.spawn(make), scope.spawn(make)].map(|thread| thread.join().unwrap())
    });
    assert_eq!(first, second);
    let distinct: HashSet<_> = first.iter().chain(&second).collect();
    assert_eq!(distinct.len(), count);
    // The pool is bounded, so the others are counted against the memory budget.
    let pooled = first.iter().filter(|label| label.heap_bytes() == 0);
    assert!(pooled.count() <= 16_384);
}

#[cfg(feature = "arrow")]
#[test]
fn texts_outlive_their_column() {
    let samples = samples();
    let array = arrow_array::StringViewArray::from_iter_values(&samples);
    let column = rdd_types::TextColumn::new(&array);
    let texts = Vec::from_iter((0..samples.len()).map(|row| column.get(row)));
    let first_again = column.get(samples.len() - 1);
    drop(column);
    drop(array);
    assert_eq!(texts, samples);
    drop(texts);
    assert_eq!(first_again, samples[samples.len() - 1]);
}
