//! Slow application code, slow links and frozen servers.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use raft_server::Values;
use raft_server::client::{Client, ClientError};
use raft_server::internal::{DataDirState, Greeting, IncarnationHistory, frame};
use raft_server::key_value::{KeyValue, Operation};
use raft_server::protocol::ReadConsistency::Linearizable;
use raft_server::protocol::{Hello, Numbered, Reply};
use raft_server::state_machine::{Replicated, StateMachine};
use raft_server::store::StoreError;

use crate::cluster::{Cluster, TIMEOUT, wait_until};

static LOCK: Mutex<()> = Mutex::new(());
static HAS_STARTED: AtomicBool = AtomicBool::new(false);

/// A state machine whose commands and queries block on `LOCK`.
#[derive(Default)]
struct Blocking;

impl StateMachine for Blocking {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();
    const NAME: &'static str = "blocking";

    fn apply(&mut self, (): (), values: &mut Values<'_>) -> Result<(), StoreError> {
        self.query((), values)
    }

    fn query(&self, (): (), _: &Values<'_>) -> Result<(), StoreError> {
        HAS_STARTED.store(true, Ordering::SeqCst);
        drop(LOCK.lock());
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn load(_: &mut dyn Read) -> io::Result<Self> {
        Ok(Self)
    }
}

#[test]
fn raft_continues_while_the_application_blocks() {
    let cluster = Cluster::<Replicated<Blocking>>::new("127.0.97.1", 2, 1 << 20);
    for is_query in [true, false] {
        let mut client = cluster.client(1);
        thread::scope(|scope| {
            let _held = LOCK.lock().unwrap();
            HAS_STARTED.store(false, Ordering::SeqCst);
            scope.spawn(|| match is_query {
                true => client.query(&(), Linearizable).unwrap(),
                false => client.execute(&()).unwrap(),
            });
            wait_until(|| HAS_STARTED.load(Ordering::SeqCst));
            // Transfer leadership while the application is blocked. Each election needs both
            // servers to respond.
            (1..=2).for_each(|id| cluster.transfer_to(id));
        });
    }
}

fn receive(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut header = [0; frame::HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let mut payload = vec![0; u32::from_le_bytes(*header.first_chunk().unwrap()) as usize];
    stream.read_exact(&mut payload)?;
    Ok(payload)
}

fn send(stream: &mut TcpStream, value: &impl serde::Serialize) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame::push(value, &mut bytes).unwrap();
    stream.write_all(&bytes)
}

/// Acts as a slow server that replies to a request only after it has answered six probes. That
/// takes longer than the client would wait for a silent server.
fn answer_slowly(mut stream: TcpStream) -> io::Result<()> {
    // Skip the handshake, and the announcement of the service.
    receive(&mut stream)?;
    receive(&mut stream)?;
    let request = postcard::from_bytes(&receive(&mut stream)?).unwrap();
    for _ in 0..6 {
        let number = postcard::from_bytes(&receive(&mut stream)?).unwrap();
        send(
            &mut stream,
            &Numbered {
                number,
                body: Reply::Status(Box::default()),
            },
        )?;
    }
    send(
        &mut stream,
        &Numbered {
            number: request,
            body: Reply::Value(None),
        },
    )
}

#[test]
fn client_keeps_waiting_while_a_slow_server_answers_probes() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = [listener.local_addr().unwrap().to_string()];
    thread::spawn(move || {
        listener
            .incoming()
            .take(5)
            .any(|stream| stream.and_then(answer_slowly).is_ok())
    });
    let mut client = Client::<KeyValue>::new("", &address, TIMEOUT);
    assert_eq!(client.get(b"a", Linearizable).unwrap(), None);
}

#[test]
fn large_request_to_a_frozen_server_times_out() {
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = [frozen.local_addr().unwrap().to_string()];
    let mut client = Client::<KeyValue>::new("", &address, Duration::from_millis(300));
    let request = thread::spawn(move || client.get(&vec![0; 8_000_000], Linearizable));
    wait_until(|| request.is_finished());
    assert!(matches!(
        request.join().unwrap(),
        Err(ClientError::Timeout(_))
    ));
}

#[test]
fn server_sends_keepalive_while_a_message_is_partly_received() {
    let cluster = Cluster::<KeyValue>::new("127.0.97.2", 1, 1 << 20);
    cluster
        .client(1)
        .write(Operation::Delete { key: b"" })
        .unwrap();
    let mut stream = TcpStream::connect(&cluster.peers[&1]).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let address = stream.local_addr().unwrap().to_string();
    let greeting = Greeting {
        cluster: String::new(),
        from: 2,
        to: 1,
        address,
        folder: 2,
        cluster_id: None,
        is_empty: true,
    };
    let history = IncarnationHistory {
        lives: vec![3],
        since: 0,
        standing: DataDirState::Whole,
        asks: false,
    };
    send(&mut stream, &Hello::Introduced(greeting, history)).unwrap();
    receive(&mut stream).unwrap();
    stream.write_all(&1_000_000u32.to_le_bytes()).unwrap();
    receive(&mut stream).unwrap();
}
