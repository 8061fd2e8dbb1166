//! The TCP adapter, with a thread for each process.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use chandy_lamport::internal::frame;
use chandy_lamport::tcp::{Config, Error, Event, MESSAGE_MAX, Peer};
use chandy_lamport::{Directory, Envelope, Manifest, MemoryStorage, SnapshotId};

type Connected = Result<(Peer<u64, String>, Option<u64>), Error>;

/// A timeout that only a hanging test reaches.
const NEVER: Duration = Duration::from_secs(600);

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

fn directories(root: &Path) -> [PathBuf; 2] {
    ["a", "b"].map(|name| root.join(name))
}

/// Connects two processes, after three strangers have connected to the first.
fn connect(paths: &[PathBuf; 2]) -> [Connected; 2] {
    let [(a, first), (b, second)] = [listen(), listen()];
    drop(TcpStream::connect(&first).unwrap());
    let _silent = TcpStream::connect(&first).unwrap();
    let mut stranger = TcpStream::connect(&first).unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let connect = |index: usize, listener| {
        let config = Config::new(index, [&first, &second]);
        Peer::connect(&config, listener, Directory::open(&paths[index]).unwrap())
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| connect(1, b));
        [connect(0, a), other.join().unwrap()]
    })
}

fn message(from: usize, text: &str) -> Event<String> {
    let message = text.to_owned();
    Event::Message { from, message }
}

#[track_caller]
fn expect(peer: &mut Peer<u64, String>, state: u64, events: &[Event<String>]) {
    for event in events {
        assert_eq!(&peer.receive(&state, None).unwrap(), event);
    }
}

fn saved(id: SnapshotId, in_flight: &[(usize, &str)]) -> Event<String> {
    let in_flight = in_flight.iter().map(|&(from, text)| (from, text.into()));
    let in_flight = in_flight.collect();
    Event::Saved { id, in_flight }
}

/// Completes snapshot 1 with the states 10 and 20 and one message in flight. Of snapshot 2, only
/// the second process saves its part.
fn fail_during_second_snapshot(paths: &[PathBuf; 2]) {
    let [(mut a, first), (mut b, second)] = connect(paths).map(Result::unwrap);
    assert_eq!((first, second, a.restored()), (None, None, None));
    a.send(1, &"before".into()).unwrap();
    b.send(0, &"in flight".into()).unwrap();
    let id = a.start_snapshot(&10).unwrap();
    a.send(1, &"after".into()).unwrap();
    expect(&mut b, 19, &[message(0, "before")]);
    expect(&mut b, 20, &[Event::StateTaken(id), saved(id, &[])]);
    expect(
        &mut a,
        11,
        &[Event::StateTaken(id), message(1, "in flight")],
    );
    expect(&mut a, 12, &[saved(id, &[(1, "in flight")])]);
    expect(&mut a, 12, &[Event::Complete(id)]);
    expect(&mut b, 20, &[message(0, "after"), Event::Complete(id)]);

    let id = a.start_snapshot(&12).unwrap();
    expect(&mut b, 21, &[Event::StateTaken(id), saved(id, &[])]);
    drop(a);
    let error = b.receive(&21, None).unwrap_err();
    assert!(matches!(error, Error::Lost { process: 0, .. }), "{error}");
    assert!(matches!(b.receive(&21, None), Err(Error::Failed)));
}

#[test]
fn processes_return_to_the_newest_snapshot_that_all_have_saved() {
    let root = tempfile::tempdir().unwrap();
    let paths = directories(root.path());
    fail_during_second_snapshot(&paths);
    fs::write(paths[1].join("notes-1"), "another program's").unwrap();

    let [(mut a, first), (mut b, second)] = connect(&paths).map(Result::unwrap);
    assert_eq!((first, second), (Some(10), Some(20)));
    assert_eq!(b.restored(), Some(SnapshotId(1)));
    // The part of snapshot 2 is from the failed run, so its ID is not used again.
    let id = a.start_snapshot(&10).unwrap();
    assert_eq!(id, SnapshotId(3));
    expect(&mut b, 20, &[Event::StateTaken(id), saved(id, &[])]);
    expect(
        &mut a,
        10,
        &[Event::StateTaken(id), message(1, "in flight")],
    );
    expect(&mut a, 11, &[saved(id, &[(1, "in flight")])]);
    expect(&mut b, 20, &[Event::Complete(id)]);
    let file = |id| paths[1].join(Manifest::name(SnapshotId(id)));
    assert_eq!(
        [0, 1, 2, 3].map(|id| file(id).exists()),
        [false, false, false, true]
    );
    assert!(paths[1].join("notes-1").exists());

    let idle = b.receive(&20, Some(Duration::ZERO)).unwrap();
    assert_eq!(idle, Event::TimedOut);
    a.finish().unwrap();
    b.finish().unwrap();
    expect(&mut b, 20, &[Event::Ended]);
    drop(b);
    expect(&mut a, 11, &[Event::Complete(id), Event::Ended]);
}

#[test]
fn process_may_restart_while_the_others_connect() {
    let [(a, first), (b, second), (c, third)] = [listen(), listen(), listen()];
    let connect = |index, listener, addresses: [&str; 3], timeout| -> Connected {
        let mut config = Config::new(index, addresses);
        config.timeout = Duration::from_millis(timeout);
        Peer::connect(&config, listener, MemoryStorage::default())
    };
    let addresses = [&first[..], &second, &third];
    thread::scope(|scope| {
        let early = scope.spawn(|| connect(0, a, addresses, 600_000));
        // The second process connects to the first, and fails because the third is not running.
        let (_silent, nowhere) = listen();
        let absent = [&first[..], &second, &nowhere];
        connect(1, b.try_clone().unwrap(), absent, 100).unwrap_err();
        let restarted = scope.spawn(|| connect(1, b, addresses, 600_000));
        let late = connect(2, c, addresses, 600_000);
        let connected = [early.join().unwrap(), restarted.join().unwrap(), late];
        let [mut a, mut b, _c] = connected.map(|result| result.unwrap().0);
        a.send(1, &"there".into()).unwrap();
        b.send(0, &"back".into()).unwrap();
        expect(&mut b, 0, &[message(0, "there")]);
        expect(&mut a, 0, &[message(1, "back")]);
    });
}

#[test]
fn lost_or_damaged_storage_is_refused() {
    let damages: [fn(&Path); 2] = [
        |path| fs::remove_dir_all(path).unwrap(),
        |path| fs::write(path.join("state-0.0-1.0"), "damaged").unwrap(),
    ];
    for damage in damages {
        let root = tempfile::tempdir().unwrap();
        let paths = directories(root.path());
        fail_during_second_snapshot(&paths);
        damage(&paths[0]);
        for result in connect(&paths) {
            let error = result.unwrap_err();
            assert!(matches!(error, Error::NoCommonSnapshot(_)), "{error}");
            let culprit = "process 0 has no intact snapshot, process 1 has snapshot 2";
            assert!(error.to_string().contains(culprit), "{error}");
        }
    }
}

#[test]
fn storages_of_different_jobs_with_the_same_snapshot_ids_are_refused() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let jobs = roots.each_ref().map(|root| directories(root.path()));
    jobs.iter().for_each(fail_during_second_snapshot);
    for result in connect(&[jobs[0][0].clone(), jobs[1][1].clone()]) {
        assert!(
            matches!(result, Err(Error::NoCommonSnapshot(_))),
            "{result:?}"
        );
    }
}

#[test]
fn last_running_process_completes_its_snapshots_before_it_ends() {
    let root = tempfile::tempdir().unwrap();
    let paths = directories(root.path());
    let [mut a, mut b] = connect(&paths).map(|result| result.unwrap().0);
    b.finish().unwrap();
    assert!(matches!(a.receive(&0, None), Err(Error::OthersFinished)));
    for _ in 0..3 {
        let id = a.start_snapshot(&0).unwrap();
        expect(&mut a, 0, &[Event::StateTaken(id), saved(id, &[])]);
        expect(
            &mut b,
            0,
            &[Event::StateTaken(id), saved(id, &[]), Event::Complete(id)],
        );
        assert_eq!(a.receive(&0, Some(NEVER)).unwrap(), Event::Complete(id));
    }
    assert!(!paths[0].join(Manifest::name(SnapshotId(2))).exists());
    a.finish().unwrap();
    expect(&mut a, 0, &[Event::Ended]);
    expect(&mut b, 0, &[Event::Ended]);
}

#[test]
fn finished_process_that_exits_before_the_others_is_lost() {
    let root = tempfile::tempdir().unwrap();
    let [mut a, mut b] = connect(&directories(root.path())).map(|result| result.unwrap().0);
    b.finish().unwrap();
    drop(b);
    let error = a.receive(&0, Some(NEVER)).unwrap_err();
    assert!(matches!(error, Error::Lost { process: 1, .. }), "{error}");
}

#[test]
fn snapshot_beyond_the_limit_is_reported_as_abandoned() {
    let root = tempfile::tempdir().unwrap();
    let [mut a, _silent] = connect(&directories(root.path())).map(|result| result.unwrap().0);
    let ids: Vec<_> = (0..17).map(|_| a.start_snapshot(&0).unwrap()).collect();
    let events = std::iter::repeat_with(|| a.receive(&0, Some(Duration::ZERO)).unwrap());
    let mut events = events.take_while(|event| *event != Event::TimedOut);
    assert!(events.any(|event| matches!(event, Event::Abandoned(id) if ids.contains(&id))));
}

#[test]
fn storage_of_another_process_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let [a, b] = directories(root.path());
    fail_during_second_snapshot(&[a.clone(), b.clone()]);
    for result in connect(&[b, a]) {
        assert!(matches!(result, Err(Error::Mismatch(_))), "{result:?}");
    }
}

#[test]
fn failed_first_start_does_not_claim_the_storage() {
    let root = tempfile::tempdir().unwrap();
    let paths = directories(root.path());
    let [(own, first), (_silent, other)] = [listen(), listen()];
    let mut config = Config::new(0, [&first, &other, &other]);
    config.timeout = Duration::from_millis(1);
    Peer::<u64, String>::connect(&config, own, Directory::open(&paths[0]).unwrap()).unwrap_err();
    fail_during_second_snapshot(&paths);
}

/// Connects as process 1 of `processes` of another job, which has the wrong address for process 0.
fn stray(address: &str, processes: u8) -> TcpStream {
    let message = &[0, 1, 0, processes, 7, 1, 0, 0, 0][..];
    let colour = SnapshotId(0);
    let mut hello = Vec::new();
    frame::encode(&Envelope::Data { colour, message }, &mut hello);
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(&hello).unwrap();
    stream
}

#[test]
fn processes_of_other_jobs_do_not_end_the_start() {
    let [(a, first), (b, second)] = [listen(), listen()];
    let connect = |index, listener, first: &String| -> Connected {
        let config = Config::new(index, [first, &second]);
        Peer::connect(&config, listener, MemoryStorage::default())
    };
    let _early = [stray(&first, 2), stray(&first, 3)];
    // The relay ensures that process 1 connects after these strays and before the last one.
    let (relay, relay_address) = listen();
    thread::scope(|scope| {
        let other = scope.spawn(|| connect(1, b, &relay_address));
        let mut from = relay.accept().unwrap().0;
        let mut to = TcpStream::connect(&first).unwrap();
        scope.spawn(move || std::io::copy(&mut from, &mut to));
        let _late = stray(&first, 2);
        let (mut a, _) = connect(0, a, &first).unwrap();
        let (mut b, _) = other.join().unwrap().unwrap();
        b.send(0, &"ours".into()).unwrap();
        expect(&mut a, 0, &[message(1, "ours")]);
    });
}

#[test]
fn invalid_settings_and_absent_processes_are_reported() {
    let connect = |config: &Config, listener| -> Connected {
        Peer::connect(config, listener, MemoryStorage::default())
    };
    for config in [Config::new(1, ["a:1"]), Config::new(0, ["no port"])] {
        let result = connect(&config, listen().0);
        assert!(matches!(result, Err(Error::Config(_))), "{result:?}");
    }
    let [(own, first), (_silent, second)] = [listen(), listen()];
    let mut config = Config::new(0, [&first, &second]);
    config.timeout = Duration::from_millis(1);
    let error = connect(&config, own).unwrap_err();
    assert!(matches!(error, Error::Unreachable { process: 1, .. }));

    // A process with other addresses is the likely reason for the timeout.
    let (own, first) = listen();
    let _other_size = stray(&first, 3);
    config.addresses[0] = first;
    let error = connect(&config, own).unwrap_err();
    assert!(matches!(error, Error::Mismatch(_)), "{error}");

    // With one address twice, a process reaches itself in place of the other.
    let (own, address) = listen();
    let result = connect(&Config::new(0, [&address, &address]), own);
    assert!(matches!(result, Err(Error::Mismatch(_))), "{result:?}");
}

#[test]
fn messages_that_cannot_be_delivered_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let pair = || connect(&directories(root.path())).map(|result| result.unwrap().0);
    let [mut a, mut b] = pair();
    assert!(matches!(a.send(0, &"".into()), Err(Error::NoProcess(0))));
    b.finish().unwrap();
    assert!(matches!(b.start_snapshot(&0), Err(Error::Finished)));
    drop((a, b));

    let [mut a, mut b] = pair();
    let long = "x".repeat(MESSAGE_MAX - 16);
    a.send(1, &long).unwrap();
    expect(&mut b, 0, &[message(0, &long)]);
    assert!(matches!(a.send(1, &long.repeat(2)), Err(Error::TooLong(_))));
}

/// Plays process 1 of release 0.1.2, with the incarnation 7 and an empty storage.
#[test]
fn handshake_and_frames_have_the_released_bytes() {
    const HELLO: &[u8] =
        b"\x12\0\0\0\x85\xfc\x8c\xdd\x19\x41\x3c\xb2\0\0\0\0\0\0\0\0\0\0\x01\0\x02\x07\x01\0\0\0";
    const MARKER: &[u8] = b"\x09\0\0\0\x77\x25\x16\x82\xcb\xb5\x48\xa0\x01\x01\0\0\0\0\0\0\0";
    const END: &[u8] = b"\x09\0\0\0\xc6\x9d\x0e\x24\x1b\xfd\x53\xee\x04\0\0\0\0\0\0\0\0";
    let [(a, first), (b, second)] = [listen(), listen()];
    let config = Config::new(0, [&first, &second]);
    let process = thread::spawn(move || -> Result<(), Error> {
        let (mut peer, _) = Peer::<u64, String>::connect(&config, a, MemoryStorage::default())?;
        peer.start_snapshot(&0)?;
        peer.finish()
    });
    let mut input = b.accept().unwrap().0;
    let mut header = [0; 12];
    input.read_exact(&mut header).unwrap();
    let mut body = vec![0; header[0].into()];
    input.read_exact(&mut body).unwrap();
    // The other process's incarnation is random, so the frames that contain it cannot be literals.
    let rest = body
        .strip_prefix(b"\0\0\0\0\0\0\0\0\0\0\0\x01\x02")
        .unwrap();
    let incarnation = rest.strip_suffix(b"\x01\0\0\0").unwrap();
    let message = &[b"\x01\x02", incarnation, b"\x07"].concat()[..];
    let colour = SnapshotId(0);
    let mut view = Vec::new();
    frame::encode(&Envelope::Data { colour, message }, &mut view);
    let mut output = TcpStream::connect(&first).unwrap();
    output.write_all(&[HELLO, &view].concat()).unwrap();
    process.join().unwrap().unwrap();
    let mut sent = Vec::new();
    input.read_to_end(&mut sent).unwrap();
    assert_eq!(sent, [&view, MARKER, END].concat());
}
