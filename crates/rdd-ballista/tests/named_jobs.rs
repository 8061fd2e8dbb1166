//! The deprecated interface of named jobs.
#![expect(deprecated, reason = "it must keep working")]

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use rdd::StorageLevel;
use rdd_ballista::{Cluster, Error, Executor, Registry, serve_executor, serve_scheduler};

#[tokio::test(flavor = "multi_thread")]
async fn union_and_coalesce_follow_shuffles() {
    let registry = Arc::new(Registry::new().with("sums", |context, _| {
        let pairs = context.parallelize((0..40u64).map(|n| (n % 8, 1u64)), 3);
        let sums = || pairs.reduce_by_key(4, |a, b| a + b);
        let merged = sums().union(&sums()).coalesce(4);
        rdd::internal::runner::collect_job(&merged.reduce_by_key(4, |a, b| a + b).values())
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

/// The caller's runtime has one thread, the executor starts first, and the store is not shared.
#[tokio::test]
async fn jobs_finish_fail_or_hang() {
    let registry = Registry::new()
        .with("join", |context, _| {
            let pairs = |partitions| context.parallelize((0..6u64).map(|n| (n, n)), partitions);
            let joined = pairs(2)
                .persist(StorageLevel::MemoryOnly)
                .join(&pairs(3), 5);
            rdd::internal::runner::collect_job(&joined.map(|(_, (a, b))| a + b))
        })
        .with("panic", |context, _| {
            let numbers = context.parallelize([1u64], 1);
            rdd::internal::runner::collect_job(&numbers.map(|n| assert_eq!(n, 0, "planted")))
        })
        .with("hang", |context, _| {
            let numbers = context.parallelize([1u64], 1);
            rdd::internal::runner::collect_job(&numbers.map(|_| *std::sync::OnceLock::<u64>::new().wait()))
        });
    let registry = Arc::new(registry);
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let is_free = |&port: &u16| TcpListener::bind(address(port)).is_ok();
    let scheduler = address((30_000..32_000).find(is_free).unwrap());
    let directory = tempfile::tempdir().unwrap();
    let executor = Executor {
        scheduler,
        address: address(0),
        slots: 2,
        folder: directory.path(),
    };
    let mut cluster = Cluster {
        scheduler: format!("http://{scheduler}"),
        store: "memory:///".to_owned(),
        hung_after: Duration::from_secs(300),
        submissions_max: 2,
    };
    let driver = async {
        crate::support::wait_until(|| std::net::TcpStream::connect(scheduler).is_ok());
        let mut sums: Vec<u64> = cluster.collect(&registry, "join", &[]).await.unwrap();
        sums.sort_unstable();
        assert_eq!(sums, [0, 2, 4, 6, 8, 10]);
        let error = cluster.run(&registry, "panic", &[]).await.unwrap_err();
        assert!(matches!(error, Error::DataFusion(_)), "{error}");
        assert!(error.to_string().contains("planted"), "{error}");
        cluster.hung_after = Duration::from_millis(100);
        let error = cluster.run(&registry, "hang", &[]).await.unwrap_err();
        assert!(matches!(error, Error::Hung { submissions: 2 }), "{error}");
    };
    tokio::select! {
        biased;
        result = serve_executor(registry.clone(), &executor) => panic!("{result:?}"),
        result = serve_scheduler(registry.clone(), scheduler) => panic!("{result:?}"),
        () = driver => {}
    }
}
