//! Tests hosts and their network through the public API.

use std::path::PathBuf;
use std::time::Duration;

use machine::boot::StartState;
use machine::kernel;
use vm_failover::network::{Cable, Hub};
use vm_failover::{Event, Faults, Host, Loaded, Observer, Pair};

struct NullObserver;

impl Observer for NullObserver {
    fn event(&self, _: Event) {}

    fn problem(&self, _: &str) {}

    fn console(&self, _: &[u8]) {}
}

fn pair_config(arbiter: PathBuf) -> Pair {
    Pair {
        name: "a".to_owned(),
        arbiter,
        join: None,
        listen: "127.0.0.1:0".to_owned(),
        checkpoints: None,
        faults: Faults::default(),
    }
}

fn connect(hub: &Hub) -> Cable {
    Cable::connect(&hub.address.to_string()).unwrap()
}

#[test]
fn hub_forwards_frames() {
    let hub = Hub::new().unwrap();
    let [from, to] = [connect(&hub), connect(&hub)];
    // Resend until a frame arrives, because the hub may not have registered the receiver yet.
    let arrived = loop {
        from.send(b"a frame");
        to.wait(Duration::from_millis(10));
        if let Some(frame) = to.try_recv() {
            break frame;
        }
    };
    assert_eq!(arrived, b"a frame");
    assert_eq!(to.received_bytes(), 7);
}

#[test]
fn missing_arbiter_directory_fails_startup() {
    let load = || {
        let ram = kernel::allocate_ram(16 << 20)?;
        let (start, processors) = (StartState::reset(), 1);
        Ok(Loaded {
            ram,
            start,
            processors,
        })
    };
    let hub = Hub::new().unwrap();
    let host = Host::new(load, connect(&hub), NullObserver);
    let directory = tempfile::tempdir().unwrap();
    let missing = directory.path().join("missing");
    let error = host
        .run_pair(&pair_config(missing))
        .unwrap_err()
        .to_string();
    assert!(error.contains("cannot write to the arbiter"), "{error}");
}

#[test]
fn guest_load_error_is_returned() {
    let hub = Hub::new().unwrap();
    let host = Host::new(|| Err("no kernel".into()), connect(&hub), NullObserver);
    let error = host.run_pair(&pair_config(PathBuf::new())).unwrap_err();
    assert_eq!(error.to_string(), "no kernel");
}
