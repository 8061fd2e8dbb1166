//! Tests hosts and their network through the public API.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use machine::boot::StartState;
use machine::kernel;
use test_support::{SECOND_ADDRESS, assert_private, run_with_second_address};
use vm_failover::network::{Cable, Hub};
use vm_failover::{Cluster, Event, Faults, Host, Loaded, Observer, Pair, Security, Tls};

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

/// Returns a host with these settings, and its events.
fn host_with(security: &Security) -> (Host, mpsc::Receiver<Event>) {
    let (sender, events) = mpsc::channel();
    let mut host = Host::new(load, connect(&Hub::new().unwrap()), Events(sender));
    host.security = security.clone();
    (host, events)
}

fn issue(directory: &Path) -> Security {
    tcp_mesh::issue_credentials(directory).unwrap();
    Security::Tls(Tls::from_directory(directory).unwrap())
}

#[test]
fn pair_on_a_second_address_needs_the_same_credentials_and_boots_once() {
    run_with_second_address(|| {
        let root = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| issue(&root.path().join(name)));
        let arbiter = root.path().join("arbiter");
        durable_files::create_dir_all(&arbiter).unwrap();
        let first = Pair {
            listen: format!("{SECOND_ADDRESS}:7000"),
            ..pair_config(arbiter.clone())
        };
        let second = Pair {
            name: "b".to_owned(),
            join: Some(first.listen.clone()),
            ..pair_config(arbiter.clone())
        };
        let refusal = |security, pair: &Pair| {
            format!("{:?}", host_with(security).0.run_pair(pair).unwrap_err())
        };
        assert!(refusal(&Security::Loopback, &first).contains("`cluster-credentials "));

        let (primary, events) = host_with(&ours);
        thread::spawn(move || primary.run_pair(&first).unwrap());
        assert!(matches!(events.recv(), Ok(Event::Listens(_))));
        assert!(refusal(&other, &second).contains("of another cluster"));
        assert!(refusal(&Security::Insecure, &second).contains("did not send its guest"));
        let (backup, _) = host_with(&ours);
        let joining = second.clone();
        thread::spawn(move || backup.run_pair(&joining).unwrap());
        let before_copy = events
            .iter()
            .take_while(|it| !matches!(it, Event::Copied { .. }));
        assert_eq!(before_copy.filter(|it| *it == Event::Joins).count(), 1);

        let restarted = pair_config(arbiter.clone());
        assert!(refusal(&ours, &restarted).contains("has booted a guest before"));
        assert_private(&arbiter.join("booted-a"));
    });
}

fn member(directory: &Path, member: usize, port: u16) -> Cluster {
    let ports = port..port + 3;
    Cluster {
        members: ports
            .map(|port| format!("{SECOND_ADDRESS}:{port}"))
            .collect(),
        member,
        first_start: directory.join(format!("first-start-{member}")),
        log_bytes: 1 << 20,
    }
}

#[test]
fn members_need_the_same_credentials_and_a_restarted_majority_boots_no_guest() {
    run_with_second_address(|| {
        let root = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| issue(&root.path().join(name)));
        let (sender, events) = mpsc::channel();
        let start = |index, security| {
            let cluster = member(root.path(), index, 7000);
            fs::write(&cluster.first_start, "").unwrap();
            let mut host = Host::new(load, connect(&Hub::new().unwrap()), Events(sender.clone()));
            host.security = Security::clone(security);
            thread::spawn(move || host.run_member(&cluster))
        };
        let refusal = start(0, &Security::Loopback).join().unwrap().unwrap_err();
        assert!(format!("{refusal:?}").contains("`cluster-credentials "));
        assert!(member(root.path(), 0, 7000).first_start.exists());

        start(0, &ours);
        // It has the same guest and addresses. If it were heard, the real member 1 would be taken
        // for a restart, and no majority would form.
        let mut impostor = member(root.path(), 1, 7000);
        impostor.members[1] = "127.0.0.1:0".to_owned();
        for security in [&other, &Security::Insecure] {
            let (host, events) = host_with(security);
            let cluster = impostor.clone();
            fs::write(&cluster.first_start, "").unwrap();
            thread::spawn(move || host.run_member(&cluster));
            assert!(matches!(events.recv(), Ok(Event::Listens(_))));
        }
        start(1, &ours);
        assert!(events.iter().any(|it| matches!(it, Event::Live { .. })));

        // The threads cannot be killed, so the restarted hosts need other ports.
        for index in [0, 1] {
            let (host, events) = host_with(&ours);
            let error = host
                .run_member(&member(root.path(), index, 8000))
                .unwrap_err();
            assert!(error.to_string().contains("no first start"), "{error}");
            assert_eq!(events.try_iter().count(), 0);
        }
    });
}
