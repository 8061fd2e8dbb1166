//! The deprecated interface of named jobs.
#![expect(deprecated, reason = "it must keep working")]

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use rdd_ballista::{Cluster, Executor, Registry, serve_executor, serve_scheduler};

#[tokio::test(flavor = "multi_thread")]
async fn union_and_coalesce_follow_shuffles() {
    let registry = Arc::new(Registry::new().with("sums", |context, _| {
        let pairs = context.parallelize((0..40u64).map(|n| (n % 8, 1u64)), 3);
        let sums = || pairs.reduce_by_key(4, |a, b| a + b);
        let merged = sums().union(&sums()).coalesce(4);
        rdd::runner::collect_job(&merged.reduce_by_key(4, |a, b| a + b).values())
    }));
    // Find three consecutive free ports below the ephemeral range, from which other tests get their
    // ports.
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let is_free = |port| TcpListener::bind(address(port)).is_ok();
    let port = (20_000..30_000)
        .find(|&port| (port..port + 3).all(is_free))
        .unwrap();
    let directory = tempfile::tempdir().unwrap();
    let executor = Executor {
        scheduler: address(port),
        address: address(port + 1),
        slots: 2,
        folder: directory.path(),
    };
    let cluster = Cluster {
        scheduler: format!("http://{}", address(port)),
        store: format!("file://{}/store", directory.path().display()),
        hung_after: Duration::from_secs(300),
        submissions_max: 1,
    };
    tokio::spawn(serve_scheduler(registry.clone(), address(port)));
    crate::support::wait_until(|| std::net::TcpStream::connect(address(port)).is_ok());
    tokio::select! {
        result = serve_executor(registry.clone(), &executor) => panic!("{result:?}"),
        sums = cluster.collect::<u64>(&registry, "sums", &[]) => assert_eq!(sums.unwrap(), [10; 8]),
    }
}
