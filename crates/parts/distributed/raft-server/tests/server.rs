//! Tests of a single-node cluster and its clients, in one process.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use raft_server::client::{Client, ClientError};
use raft_server::protocol::{Effect, ReadConsistency, Request};
use raft_server::server::{Server, Settings, Stopper};
use raft_server::store::StoreError;
use raft_server::{Error, Outcome, Program, Values};

use crate::cluster::assert_refused;

/// A program of registers that keep the maximum value written.
#[derive(Debug)]
struct MaxRegisters;

impl Program for MaxRegisters {
    type Operation<'a> = (&'a str, u8);

    const NAME: &'static str = "greatest";

    fn fits((name, _): &(&str, u8)) -> bool {
        name.len() <= 8
    }

    fn run((name, new): &(&str, u8), values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        let grows = values.get(name.as_bytes())?.is_none_or(|old| old[0] < *new);
        if grows {
            values.insert(name.as_bytes(), &[*new])?;
        }
        Ok(Outcome::Swapped(grows))
    }
}

fn client(address: &str) -> Client<MaxRegisters> {
    Client::new("", &[address.to_owned()], Duration::from_secs(30))
}

/// A single-node cluster that stops on drop.
struct TestServer {
    address: String,
    stopper: Stopper,
    thread: Option<JoinHandle<Result<(), Error>>>,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stopper.stop();
        let result = self.thread.take().unwrap().join();
        assert!(matches!(result, Ok(Ok(()))), "{result:?}");
    }
}

fn start(dir: &Path) -> TestServer {
    let free = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = free.local_addr().unwrap().to_string();
    drop(free);
    let peers = BTreeMap::from([(1, address.clone())]);
    let server = Server::<MaxRegisters>::start(Settings::new(1, peers, dir).unwrap()).unwrap();
    TestServer {
        address,
        stopper: server.stopper(),
        thread: Some(thread::spawn(|| server.run())),
    }
}

#[test]
fn writes_are_applied_deduplicated_and_size_checked() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path());
    let mut client = client(&server.address);
    let grows = |client: &mut Client<MaxRegisters>, new| client.write(("a", new)).unwrap();
    assert_eq!(grows(&mut client, 3), Effect::Swapped(true));
    assert_eq!(grows(&mut client, 2), Effect::Swapped(false));
    // Reusing a sequence number returns the cached result.
    let again = client.write_as(2, ("a", 9)).unwrap();
    assert_eq!(again, Effect::Swapped(false));
    assert_eq!(
        client.get(b"a", ReadConsistency::Linearizable).unwrap(),
        Some(vec![3])
    );
    let refused = client.write(("too long a name", 1));
    assert!(
        matches!(refused, Err(ClientError::Refused(_))),
        "{refused:?}"
    );
}

#[test]
fn start_rejects_data_dir_of_other_server() {
    let dir = tempfile::tempdir().unwrap();
    drop(start(dir.path()));
    let peers = BTreeMap::from([(2, "127.0.0.1:0".to_owned())]);
    let other = Settings::new(2, peers, dir.path()).unwrap();
    let error = Server::<MaxRegisters>::start(other).unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("server 1, not to cluster , server 2"),
        "{text}"
    );
}

#[test]
fn state_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    for new in 1..=3 {
        let server = start(dir.path());
        let mut client = client(&server.address);
        let before = client.get(b"a", ReadConsistency::Linearizable).unwrap();
        assert_eq!(before, (new > 1).then(|| vec![new - 1]));
        client.write(("a", new)).unwrap();
    }
}

#[test]
fn sequence_numbers_out_of_range_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path());
    let mut client = client(&server.address);
    assert_refused(client.write_as(0, ("a", 1)), "from 1");
    let raw = Request::Write {
        session: 1,
        sequence: 0,
        operation: ("a", 1),
    };
    assert_refused(client.admin(&raw), "from 1");
    client.write_as(u64::MAX, ("a", 1)).unwrap();
    assert_refused(client.write(("a", 2)), "last sequence number");
}
