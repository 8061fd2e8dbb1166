//! Tests captured values that differ between processes. Either the driver's value must reach the
//! workers, or the closure must be rejected.
#![cfg(feature = "processes")]

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use rdd::operators::Order;
use rdd::{Context, Rdd};

use crate::workers::{collect_case, processes, rerun_in_child_process};

/// A random value that is different in each process.
pub(crate) static SALT: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0) >> 16);

fn assert_equal_to_threads(cases: u64, build: fn(&Context, u64) -> Rdd<u64>) {
    for case in 0..cases {
        let remote = collect_case(&processes(), case, build);
        let local = build(&Context::local(2).unwrap(), case).collect().unwrap();
        assert_eq!(remote, Ok(local), "case {case}");
    }
}

#[test]
fn workers_get_the_values_of_the_driver() {
    if rerun_in_child_process().is_some() {
        return;
    }
    assert_equal_to_threads(9, |context, case| {
        let (salt, numbers) = (*SALT, context.parallelize(0..200u64, 4));
        let pairs = numbers.map(|n| (n % 4, n));
        match case {
            0 => numbers.with(&salt).map(|salt, n| n ^ salt),
            1 => numbers
                .with((&context.broadcast_value(salt), &7))
                .map(|(salt, k), n| n * k + **salt),
            2 => numbers
                .with(&context.on_driver(|| salt))
                .map(|salt, n| n ^ salt),
            3 => context.parallelize([salt; 2], 2),
            4 => numbers.sample(0.5, salt),
            5 => numbers.random_split(&[1.0, 1.0], salt).remove(1),
            6 => pairs.sample_by_key(|_| 0.5, salt).values(),
            7 => numbers
                .with(&salt)
                .prepare(|salt| salt + 1)
                .map(|salt, n| n ^ salt),
            _ => pairs.fold_by_key(salt, 2, u64::max).values(),
        }
    });
}

#[test]
fn capturing_closures_are_refused_with_their_location() {
    if rerun_in_child_process().is_some() {
        return;
    }
    // The expected error locations are computed from this line number, so each case below must stay
    // on a single line.
    let first_line = u64::from(line!()) + 6;
    #[rustfmt::skip]
    let build = |context: &Context, case| {
        let (salt, numbers) = (*SALT, context.parallelize(0..200u64, 4));
        let pairs = numbers.map(|n| (n % 4, n));
        match case {
            0 => numbers.map(move |n| n ^ salt),
            1 => numbers.filter(move |n| seeded_rng::mix(n ^ salt) & 1 == 0),
            2 => numbers.flat_map(move |n| [n, salt]),
            3 => numbers.map_partitions(move |_| [salt]),
            4 => numbers.map_partitions_with_index(move |_, _| [salt]),
            5 => numbers.zip_partitions(&numbers, move |_, _| vec![salt]),
            6 => numbers.group_by(2, move |_| salt).keys(),
            7 => context.generate(2, move |_| [salt]),
            8 => pairs.map_values(move |_| salt).values(),
            9 => pairs.flat_map_values(move |_| [salt]).values(),
            10 => pairs.reduce_by_key(2, move |_, _| salt).values(),
            11 => pairs.fold_by_key(0, 2, move |_, _| salt).values(),
            12 => pairs.combine_by_key(2, move |_| salt, |_, _| (), |_, _| ()).values(),
            13 => numbers.reduce_pairs_by_key::<String, _>(2, move |_, to| to.add("", salt), u64::max).values(),
            _ => numbers.map(u64::reverse_bits as fn(u64) -> u64),
        }
    };
    let refuse = |case| {
        let error = collect_case(&processes(), case, build)
            .unwrap_err()
            .to_string();
        let location = format!("{}:{}:", file!(), first_line + case);
        assert!(
            error.contains(&location) && error.contains("Rdd::with"),
            "{case}: {error}"
        );
    };
    (0..15).for_each(refuse);
}

#[test]
fn with_passes_captures_as_first_argument() {
    let numbers = Context::local(2).unwrap().parallelize(1..=4u64, 2);
    let with = numbers.with(&10u64);
    let all = |rdd: Rdd<u64>| rdd.collect().unwrap();
    assert_eq!(
        all(with.map_partitions(|k, mut all| all.next().map(|n| n * k))),
        [10, 30]
    );
    assert_eq!(
        all(with.map_partitions_with_index(|k, p, _| [p as u64 + k])),
        [10, 11]
    );
    assert_eq!(
        all(with.zip_partitions(&numbers, |k, a, b| vec![a[0] * k + b[1]])),
        [12, 34]
    );
    assert_eq!(all(with.group_by(1, |k, _| *k).keys()), [10]);
    assert_eq!(
        all(with.sorted_by(2, Order::Ascending, |k, n| k - n).unwrap()),
        [4, 3, 2, 1]
    );
    assert_eq!(with.reduce(|k, a, b| a + b + k), Ok(Some(40)));
    assert_eq!(
        with.aggregate(0, |k, a, n| *a += n * k, |k, a, b| *a += b + k),
        Ok(110)
    );
    let pairs = with.key_by(|k, _| *k).with(&2u64);
    assert_eq!(all(pairs.map_values(|k, n| n * k).values()), [2, 4, 6, 8]);
    assert_eq!(
        all(pairs.flat_map_values(|k, n| n.checked_sub(*k)).values()),
        [0, 1, 2]
    );
    assert_eq!(
        all(pairs.reduce_by_key(1, |k, a, b| a + b + k).values()),
        [16]
    );
    let sums = pairs.aggregate_by_key(0, 1, |k, a, n| *a += n * k, |_, a, b| *a += b);
    assert_eq!(all(sums.values()), [20]);
    let calls = numbers.context().counter();
    numbers
        .with(&calls)
        .foreach(|calls, _| calls.add(1))
        .unwrap();
    numbers
        .with(&calls)
        .foreach_partition(|calls, _| calls.add(10))
        .unwrap();
    assert_eq!(calls.value(), 24);
}

#[test]
fn threads_accept_a_closure_that_captures() {
    let salt = *SALT;
    let numbers = Context::local(1).unwrap().parallelize([0], 1);
    assert_eq!(numbers.map(move |n| n ^ salt).collect(), Ok(vec![salt]));
}
