//! Background clients that read and write, and record a history with timestamps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use linearizability::{Operation as RecordedOperation, Response};
use raft_kv::client::{self, Client, ReadConsistency};
use raft_kv::store::{Effect, Operation};
use raft_node::Error;
use serde_bytes::ByteBuf;

use crate::ClientArgs;

use super::model::{KeyOperation, OperationKind, OperationResult};

/// The number of client threads.
const CLIENTS: u64 = 6;
/// Few keys, so that clients contend.
const KEYS: u64 = 4;
/// The pause between requests, which keeps the history small enough to inspect.
const PAUSE: Duration = Duration::from_millis(10);

pub(crate) type History = Vec<RecordedOperation<KeyOperation, OperationResult>>;

/// The running clients.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    pub(crate) answered: Arc<AtomicU64>,
    clients: Vec<JoinHandle<History>>,
}

impl Load {
    pub(crate) fn start(to: &ClientArgs, stale: bool) -> Result<Self> {
        let (stop, answered) = (Arc::default(), Arc::default());
        let began = Instant::now();
        let clients = (1..=CLIENTS).map(|process| {
            let readers = to.addresses.iter().filter(|_| stale);
            let readers = readers.map(|address| {
                let address = std::slice::from_ref(address);
                to.client_of(address, Duration::from_millis(100))
            });
            let mut one = LoadClient {
                process,
                readers: readers.collect::<Result<_>>()?,
                client: to.client_of(&to.addresses, Duration::from_secs(1))?,
                random: process,
                count: 0,
                began,
                answered: Arc::clone(&answered),
                history: Vec::new(),
            };
            let stop: Arc<AtomicBool> = Arc::clone(&stop);
            Ok(thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    one.step();
                    thread::sleep(PAUSE);
                }
                one.history
            }))
        });
        let clients = clients.collect::<Result<_>>()?;
        Ok(Self {
            stop,
            answered,
            clients,
        })
    }

    /// Stops the clients, and returns their combined history.
    pub(crate) fn finish(self) -> History {
        self.stop.store(true, Ordering::Relaxed);
        let all = self.clients.into_iter();
        all.flat_map(|client| client.join().expect("a client does not panic"))
            .collect()
    }
}

struct LoadClient {
    process: u64,
    client: Client,
    /// One client per server, for stale reads.
    readers: Vec<Client>,
    random: u64,
    count: u64,
    began: Instant,
    answered: Arc<AtomicU64>,
    history: History,
}

impl LoadClient {
    fn step(&mut self) {
        let key = format!("key-{}", self.random_below(KEYS));
        let kind = self.random_operation();
        let invoked = self.now();
        let answer = self.request(&key, &kind);
        let returned = self.now();
        let response = match answer {
            Ok(output) => {
                self.answered.fetch_add(1, Ordering::Relaxed);
                Some(Response { output, returned })
            }
            // Leave a failed read out of the history, because it changed nothing.
            Err(_) if kind == OperationKind::Get => return,
            Err(_) => None,
        };
        self.history.push(RecordedOperation {
            process: self.process,
            input: KeyOperation { key, kind },
            invoked,
            response,
        });
    }

    fn random_operation(&mut self) -> OperationKind {
        self.count += 1;
        let value = format!("{}.{}", self.process, self.count);
        match self.random_below(10) {
            0..=3 => OperationKind::Get,
            4..=6 => OperationKind::Put(value),
            7 => OperationKind::Append(format!("+{value}")),
            8 => OperationKind::Delete,
            _ => OperationKind::Cas(None, value),
        }
    }

    fn request(&mut self, key: &str, kind: &OperationKind) -> Result<OperationResult, Error> {
        let key = ByteBuf::from(key);
        let bytes = |text: &String| ByteBuf::from(text.as_str());
        let operation = match kind {
            OperationKind::Get => {
                // Lease reads are linearizable here, because all servers share the host's clock.
                let lease = self.random_below(2) == 0;
                let consistency = if lease {
                    ReadConsistency::Lease
                } else {
                    ReadConsistency::Linearizable
                };
                let any = self.random_below(u64::try_from(self.readers.len()).unwrap_or(0).max(1));
                let any = usize::try_from(any).unwrap_or(0);
                let value = match self.readers.get(any) {
                    Some(reader) => client::get(reader, &key, ReadConsistency::Stale)?,
                    None => client::get(&self.client, &key, consistency)?,
                };
                let value = value.map(|value| String::from_utf8_lossy(&value).into_owned());
                return Ok(OperationResult::Value(value));
            }
            OperationKind::Put(value) => Operation::Put {
                key,
                value: bytes(value),
            },
            OperationKind::Append(value) => Operation::Append {
                key,
                value: bytes(value),
            },
            OperationKind::Delete => Operation::Delete { key },
            OperationKind::Cas(expected, value) => Operation::CompareAndSet {
                key,
                expected: expected.as_ref().map(bytes),
                value: bytes(value),
            },
        };
        Ok(match client::write(&self.client, &operation)? {
            Effect::Swapped(swapped) => OperationResult::Swapped(swapped),
            _ => OperationResult::Done,
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn random_below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }
}
