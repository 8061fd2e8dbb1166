//! Tests partitioners, and the inspection and rendering of lineages and jobs.
#![cfg(feature = "threads")]

use rdd::internal::lineage::{Dependency, ShuffleId};
use rdd::internal::runner::collect_job;
use rdd::internal::scheduler::StageId;
use rdd::operators::Order;
use rdd::partitioner::{Partitioner, RangePartitioner};
use rdd::{Context, Rdd};

/// Returns the union of a cached source and a shuffled source.
fn example_dataset(context: &Context) -> Rdd<(u64, u64)> {
    let cached = context.parallelize(vec![], 2).cache();
    cached.union(&context.parallelize(vec![], 4).partition_by(3))
}

#[test]
fn lineage_is_drawn_as_text_and_graphs() {
    let rdd = example_dataset(&Context::local(2).unwrap());
    assert_eq!(
        format!("{rdd:?}"),
        "(5) union [3]
  | (2) parallelize [0] MemoryOnly
  | (3) partitionBy [2]
    +-(4) parallelize [1]\n"
    );
    let (dot, svg) = (rdd.lineage().to_dot(), rdd.lineage().to_svg());
    for part in [
        "2 partitions\", style=filled]",
        "r1 -> r2 [style=dashed];",
        "r2 -> r3;",
    ] {
        assert!(dot.contains(part), "{dot}");
    }
    // Boxes of 130 by 36 are on a grid of 170 by 52, within a margin of 16.
    for part in [
        r#"width="526" height="120""#,
        r#"<rect x="16" y="16" width="130" height="36" fill="lightgrey""#,
        r#"<line x1="146" y1="86" x2="186" y2="34" stroke="black" stroke-dasharray"#,
        r#"<text x="361" y="30">union</text><text x="361" y="44">5 partitions</text>"#,
    ] {
        assert!(svg.contains(part), "{svg}");
    }
}

#[test]
fn job_describes_its_stages() {
    let context = Context::local(2).unwrap();
    let rdd = example_dataset(&context);
    let job = collect_job(&rdd);
    assert_eq!(format!("{context:?}"), "Context { parallelism: 2, .. }");
    assert_eq!(
        format!("{job:?}"),
        r#"[("parallelize", 4, []), ("union", 5, [StageId(0)])]"#
    );
    assert_eq!(
        [0, 1].map(|stage| job.reads_own_partition(StageId(stage))),
        [true, false]
    );
    assert_eq!(
        [0, 1].map(|shuffle| job.reduces(ShuffleId(shuffle))),
        [Some(3), None]
    );
    assert_ne!(
        job.fingerprint(),
        collect_job(&rdd.coalesce(5)).fingerprint()
    );
    let shuffled = rdd.lineage().dependencies()[1].parent();
    assert_eq!(shuffled.operator(), "partitionBy");
    assert!(matches!(shuffled.dependencies(), [Dependency::Wide(wide)] if wide.reduces() == 3));
}

#[test]
fn range_partitioners_are_equal_only_with_equal_bounds_and_direction() {
    for (order, expected) in [
        (Order::Ascending, [0, 1, 1, 2]),
        (Order::Descending, [2, 1, 1, 0]),
    ] {
        let ranges = RangePartitioner::of_sample((0..9u64).collect(), 3, order);
        assert_eq!([3, 4, 6, 7].map(|key| ranges.partition(&key)), expected);
        assert_eq!((ranges.partitions(), ranges.id().partitions), (3, 3));
        let id = |bound, order| RangePartitioner::with_bounds(vec![bound, 3u64], order).id();
        for bound in 4..12 {
            assert_eq!(id(bound, order) == ranges.id(), bound == 6);
            assert_ne!(id(bound, Order::Descending), id(bound, Order::Ascending));
        }
    }
}

#[test]
fn partition_of_more_than_twice_the_average_size_is_sampled_again() {
    for (sizes, expected) in [([60, 15, 15], 3), ([61, 15, 14], 4)] {
        let context = Context::local(2).unwrap();
        let computed = context.counter();
        let in_tasks = computed.clone();
        let keys = context.generate(3, move |p| {
            in_tasks.add(1);
            0u64..sizes[p]
        });
        keys.sample_ranges(3, Order::Ascending).unwrap();
        assert_eq!(computed.value(), expected);
    }
}

#[test]
fn join_clones_only_the_matching_values_of_a_shuffle() {
    #[derive(rdd::Row)]
    struct Value(u64);
    impl Clone for Value {
        fn clone(&self) -> Self {
            assert_eq!(self.0, 7);
            Self(self.0)
        }
    }
    let context = Context::local(1).unwrap();
    let left = context.generate(1, |_| (0..100).map(|key| (key, Value(key))));
    let joined = left.join(&context.parallelize([(7, 'x')], 1), 2);
    let found = joined.values().map(|(value, other)| (value.0, other));
    assert_eq!(found.collect().unwrap(), [(7, 'x')]);
}
