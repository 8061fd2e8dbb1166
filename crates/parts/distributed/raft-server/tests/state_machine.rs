//! Clusters of a state machine with its own state, replies and queries, in one process.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use linearizability::{Budget, Model, Outcome, Recorder, check};
use raft_server::Values;
use raft_server::client::Client;
use raft_server::protocol::ReadConsistency::{Linearizable, Stale};
use raft_server::protocol::{MESSAGE_MAX, Request};
use raft_server::state_machine::{Replicated, StateMachine, restore_value, save_value};
use raft_server::store::StoreError;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteBuf, Bytes};

use crate::cluster::{TIMEOUT, assert_refused, wait_until};

/// Padding for the saved state. It makes the state span several chunks, and makes snapshots large
/// enough to be stored in files.
const PADDING: [u8; 1_000] = [7; 1_000];

/// A queue whose items are on disk, and whose next key is in memory.
#[derive(Default)]
struct Queue {
    next_key: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Command {
    Push(u8),
    Pop,
    /// Replies with these bytes, this many times.
    Repeat(ByteBuf, usize),
}

impl StateMachine for Queue {
    type Command = Command;
    type Reply = ByteBuf;
    type Query = ();
    type Answer = ByteBuf;
    const NAME: &'static str = "queue";

    fn apply(&mut self, command: Command, values: &mut Values<'_>) -> Result<ByteBuf, StoreError> {
        Ok(ByteBuf::from(match command {
            Command::Push(item) => {
                self.next_key += 1;
                values.insert(&self.next_key.to_be_bytes(), &[item])?;
                Vec::new()
            }
            Command::Pop => {
                let (key, item) = values.range(..)?.next().transpose()?.unwrap_or_default();
                values.remove(&key)?;
                item
            }
            Command::Repeat(bytes, count) => bytes.repeat(count),
        }))
    }

    fn query(&self, (): (), values: &Values<'_>) -> Result<ByteBuf, StoreError> {
        let rows = values
            .range(..=&self.next_key.to_be_bytes()[..])?
            .collect::<Result<Vec<_>, _>>()?;
        Ok(rows
            .iter()
            .map(|(_, item)| item[0])
            .collect::<Vec<_>>()
            .into())
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        save_value(&ByteBuf::from(PADDING.repeat(70)), output)?;
        save_value(&self.next_key, output)
    }

    fn load(input: &mut dyn Read) -> io::Result<Self> {
        assert_eq!(restore_value::<ByteBuf>(input)?, PADDING.repeat(70));
        restore_value(input).map(|next_key| Self { next_key })
    }

    fn report(server: u64, message: &str) {
        eprintln!("server {server}: {message}");
    }
}

/// The sequential model of the queue, for the linearizability check. An input of `None` stands for
/// a query.
struct QueueModel;

impl Model for QueueModel {
    type Input = Option<Command>;
    type Output = ByteBuf;
    type State = VecDeque<u8>;
    type Part = ();

    fn part(&self, _: &Self::Input) {}

    fn initial(&self) -> Self::State {
        VecDeque::new()
    }

    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&ByteBuf>,
        next: &mut Vec<Self::State>,
    ) {
        let (mut state, mut expected) = (state.clone(), Vec::new());
        match input {
            Some(Command::Push(item)) => state.push_back(*item),
            Some(Command::Pop) => expected.extend(state.pop_front()),
            Some(Command::Repeat(bytes, count)) => expected = bytes.repeat(*count),
            None => expected.extend(&state),
        }
        next.extend(
            output
                .is_none_or(|output| *output == expected)
                .then_some(state),
        );
    }
}

type Cluster = crate::cluster::Cluster<Replicated<Queue>>;

fn repeat(length: usize, count: usize) -> Command {
    Command::Repeat(vec![1; length].into(), count)
}

#[test]
fn queue_is_linearizable_across_follower_reads_and_restarts() {
    let mut cluster = Cluster::new("127.0.92.1", 3, 500);
    let history = Mutex::new(Recorder::default());
    let record = |process, client: &mut Client<Replicated<Queue>>, input: Option<Command>| {
        history
            .lock()
            .unwrap()
            .invoke(process, input.clone())
            .unwrap();
        let output = match input {
            Some(command) => client.execute(&command),
            None => client.query(&(), Linearizable),
        };
        history
            .lock()
            .unwrap()
            .respond(process, output.unwrap())
            .unwrap();
    };
    // Wait until all servers have joined before stopping any. A server that missed the bootstrap
    // needs both other servers in order to join.
    record(0, &mut cluster.client(1), Some(Command::Push(1)));
    for id in 1..=3 {
        wait_until(|| {
            cluster
                .client_for_single_server(id)
                .query(&(), Stale)
                .unwrap()
                == [1]
        });
    }
    // Wait until a follower serves a read itself. If the read had been redirected, the client would
    // now be connected to the leader.
    wait_until(|| {
        (1..=3).any(|id| {
            let mut client = cluster.client(id);
            record(0, &mut client, None);
            client.status().unwrap().role == "follower"
        })
    });
    for victim in 1..=3 {
        thread::scope(|scope| {
            for process in 1..=3u8 {
                let id = process.into();
                let (mut writer, mut reader) = (cluster.client(id), cluster.client(id));
                scope.spawn(move || {
                    for step in 0..6 {
                        record(id, &mut writer, Some(Command::Push(process * 10 + step)));
                        record(id, &mut reader, None);
                        record(id, &mut writer, Some(Command::Pop));
                    }
                });
            }
            cluster.stop(victim);
        });
        cluster.start(victim);
    }
    // An isolated server must not answer from its outdated state.
    cluster
        .client_for_single_server(3)
        .admin(&Request::Cut {
            from: [1, 2].into(),
        })
        .unwrap();
    record(0, &mut cluster.client(1), Some(Command::Push(99)));
    record(0, &mut cluster.client(3), None);
    let history = history.into_inner().unwrap().finish();
    let outcome = check(&QueueModel, &history, Budget::default());
    assert!(matches!(outcome, Outcome::Linearizable(_)), "{outcome:?}");
}

#[test]
fn snapshot_files_include_the_state_and_cached_replies() {
    let mut cluster = Cluster::new("127.0.92.2", 3, 30_000);
    let (mut client, mut filler) = (cluster.client(1), cluster.client(1));
    client.execute(&Command::Push(1)).unwrap();
    wait_until(|| {
        cluster
            .client_for_single_server(3)
            .query(&(), Stale)
            .unwrap()
            == [1]
    });
    cluster.stop(3);
    client.execute(&Command::Push(2)).unwrap();
    assert_eq!(client.execute_as(3, &Command::Pop).unwrap(), [1]);
    // Deltas accumulate until a rewritten base replaces the earliest files.
    let dir = cluster.dir.path().to_path_buf();
    let files = |id: u64| {
        dir.join(format!("{id}/snapshots"))
            .read_dir()
            .unwrap()
            .map(|file| file.unwrap().path())
    };
    let mut fill = || filler.execute(&repeat(30_000, 0)).unwrap().is_empty();
    wait_until(|| {
        fill()
            && cluster
                .client_for_single_server(1)
                .status()
                .unwrap()
                .snapshot
                > 0
    });
    let earliest: Vec<_> = files(1).collect();
    wait_until(|| fill() && earliest.iter().all(|file| !file.exists()));
    cluster.start(3);
    wait_until(|| {
        cluster
            .client_for_single_server(3)
            .query(&(), Stale)
            .unwrap()
            == [2]
    });
    (1..=3).for_each(|id| cluster.stop(id));
    for id in 1..=3 {
        std::fs::remove_file(dir.join(format!("{id}/state.redb"))).unwrap();
        cluster.start(id);
    }
    assert_eq!(client.execute_as(3, &Command::Pop).unwrap(), [1]);
    client.execute(&Command::Push(3)).unwrap();
    for id in 1..=3 {
        wait_until(|| {
            cluster
                .client_for_single_server(id)
                .query(&(), Stale)
                .unwrap()
                == [2, 3]
        });
    }
}

#[test]
fn queries_in_progress_are_answered_when_a_server_joins() {
    let mut cluster = Cluster::new("127.0.92.5", 1, 64 << 20);
    cluster.client(1).execute(&Command::Push(1)).unwrap();
    for id in 2..=4 {
        cluster.assign_address(id);
        cluster.start(id);
        thread::scope(|scope| {
            for mut reader in [(); 4].map(|()| cluster.client_for_single_server(id)) {
                let deadline = Instant::now() + TIMEOUT;
                // Query without pausing, so that the state machine is busy when the server joins.
                scope.spawn(move || {
                    while reader.query(&(), Stale).unwrap() != [1] {
                        assert!(Instant::now() < deadline, "server {id} never joined");
                    }
                });
            }
            cluster.add_learner(id);
        });
    }
}

#[test]
fn malformed_or_oversized_requests_are_refused_and_others_are_replicated() {
    let cluster = Cluster::new("127.0.92.3", 2, 64 << 20);
    let mut client = cluster.client(1);
    assert_refused(client.write(Bytes::new(&[9])), "not a command");
    assert_refused(client.get(&[9], Linearizable), "not a query");
    assert_refused(
        client.execute(&repeat(MESSAGE_MAX, 0)),
        "request is too long",
    );
    assert_refused(client.execute(&repeat(9 << 20, 0)), "cannot send");
    let set_address = |address: &str| Request::Address {
        node: 9,
        address: address.to_owned(),
    };
    assert_refused(
        client.admin(&set_address(&"a".repeat(300))),
        "address is too long",
    );
    // Set an address twice. The second change must be replicated too, although the number of
    // addresses stays the same.
    let unused = [(); 2].map(|()| TcpListener::bind("127.0.92.3:0").unwrap());
    for listener in &unused {
        let row = (9, listener.local_addr().unwrap().to_string());
        client.admin(&set_address(&row.1)).unwrap();
        wait_until(|| {
            (1..=2).all(|id| {
                cluster
                    .client_for_single_server(id)
                    .status()
                    .unwrap()
                    .addresses
                    .contains(&row)
            })
        });
    }
    assert_refused(client.execute(&repeat(1, MESSAGE_MAX)), "was executed, but");
    let mut without_servers = Client::<Replicated<Queue>>::new("", &[], Duration::MAX);
    assert_refused(without_servers.status(), "no server address");
}

#[test]
#[ignore = "long test"]
fn long_largest_request_is_replicated() {
    let cluster = Cluster::new("127.0.92.4", 2, 64 << 20);
    let reply = cluster.client(1).execute(&repeat(MESSAGE_MAX - 30, 1));
    assert_eq!(reply.unwrap().len(), MESSAGE_MAX - 30);
}

#[test]
fn saving_a_value_that_cannot_be_decoded_fails() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Small(u8),
        #[serde(skip_deserializing)]
        Text(String),
    }
    let error = save_value(&Untagged::Text("a".into()), &mut io::sink()).unwrap_err();
    assert!(error.to_string().contains("Untagged` cannot be"), "{error}");
}
