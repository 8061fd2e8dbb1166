//! Tests hosts and their network through the public API.

use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use machine::boot::StartState;
use machine::kernel;
use vm_failover::network::{Cable, Hub};
use vm_failover::{Event, Faults, Host, Loaded, Observer, Pair};

/// Forwards the events, if anyone receives them.
struct Events(mpsc::Sender<Event>);

impl Observer for Events {
    fn event(&self, event: Event) {
        _ = self.0.send(event);
    }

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

fn load() -> Result<Loaded, Box<dyn std::error::Error + Send + Sync>> {
    Ok(Loaded {
        ram: kernel::allocate_ram(2 << 20)?,
        start: StartState::reset(),
        processors: 1,
    })
}

#[test]
fn backup_is_served_and_silent_connections_are_not() {
    let hub = Hub::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let start = |name: &str, join| {
        let (sender, events) = mpsc::channel();
        let host = Host::new(load, connect(&hub), Events(sender));
        let name = name.to_owned();
        let pair = Pair {
            name,
            join,
            ..pair_config(directory.path().into())
        };
        thread::spawn(move || host.run_pair(&pair).unwrap());
        events
    };
    let primary = start("a", None);
    let Ok(Event::Listens(address)) = primary.recv() else {
        panic!("the primary does not listen");
    };
    drop(TcpStream::connect(&address).unwrap());
    let _silent = [(); 3].map(|()| TcpStream::connect(&address).unwrap());
    let _backup = start("b", Some(address));
    let events = primary
        .iter()
        .take_while(|it| !matches!(it, Event::Copied { .. }));
    assert_eq!(events.filter(|it| *it == Event::Joins).count(), 1);
}

#[test]
fn missing_arbiter_directory_fails_startup() {
    let hub = Hub::new().unwrap();
    let host = Host::new(load, connect(&hub), Events(mpsc::channel().0));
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
    let host = Host::new(
        || Err("no kernel".into()),
        connect(&hub),
        Events(mpsc::channel().0),
    );
    let error = host.run_pair(&pair_config(PathBuf::new())).unwrap_err();
    assert_eq!(error.to_string(), "no kernel");
}
