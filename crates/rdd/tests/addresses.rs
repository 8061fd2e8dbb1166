//! The addresses that need no cluster.

use rdd::Context;

#[test]
fn address_selects_threads_or_is_refused() {
    assert_eq!(Context::connect("local[3]").unwrap().parallelism(), 3);
    let numbers = Context::connect("local").unwrap().parallelize(0..5u64, 2);
    assert_eq!(numbers.count(), Ok(5));
    for address in ["", "local[0]", "threads"] {
        let error = Context::connect(address).unwrap_err().to_string();
        assert!(error.contains("invalid address"), "{error}");
    }
}

#[test]
fn cluster_names_its_feature_if_that_is_off() {
    // No port is given, so no connection is tried.
    let error = Context::connect("ballista://").unwrap_err().to_string();
    let has_clusters = cfg!(all(unix, feature = "cluster"));
    assert_eq!(
        error.contains("feature `cluster`"),
        !has_clusters,
        "{error}"
    );
}
