//! A replicated work queue. Three servers run in this process, and the leader is stopped halfway.
#![expect(clippy::print_stdout, reason = "the example shows its results")]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use raft_server::Values;
use raft_server::client::Client;
use raft_server::protocol::ReadConsistency::Linearizable;
use raft_server::server::{Server, Settings};
use raft_server::state_machine::{Replicated, StateMachine, restore_value, save_value};
use raft_server::store::StoreError;
use serde::{Deserialize, Serialize};

/// The numbers of the oldest job and the next new one. The jobs themselves are on disk.
#[derive(Default, Serialize, Deserialize)]
struct Queue {
    head: u64,
    tail: u64,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Push(String),
    Pop,
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Length(u64),
    Job(String),
    Empty,
}

impl StateMachine for Queue {
    type Command = Command;
    type Reply = Reply;
    /// Lists up to this many jobs.
    type Query = usize;
    type Answer = Vec<String>;
    const NAME: &'static str = "queue";

    fn apply(&mut self, command: Command, jobs: &mut Values<'_>) -> Result<Reply, StoreError> {
        if let Command::Push(job) = command {
            jobs.insert(&self.tail.to_be_bytes(), job.as_bytes())?;
            self.tail += 1;
            return Ok(Reply::Length(self.tail - self.head));
        }
        let Some(job) = jobs.get(&self.head.to_be_bytes())? else {
            return Ok(Reply::Empty);
        };
        jobs.remove(&self.head.to_be_bytes())?;
        self.head += 1;
        Ok(Reply::Job(String::from_utf8_lossy(&job).into()))
    }

    fn query(&self, limit: usize, jobs: &Values<'_>) -> Result<Vec<String>, StoreError> {
        let rows = jobs.range(..)?.take(limit);
        rows.map(|row| Ok(String::from_utf8_lossy(&row?.1).into()))
            .collect()
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        save_value(self, output)
    }

    fn load(input: &mut dyn Read) -> io::Result<Self> {
        restore_value(input)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let mut addresses = Vec::new();
    for free in [(); 3].map(|()| TcpListener::bind("127.0.0.1:0")) {
        addresses.push(free?.local_addr()?.to_string());
    }
    let peers: BTreeMap<_, _> = (1..).zip(addresses.clone()).collect();
    let mut servers = BTreeMap::new();
    for id in 1..=3 {
        let settings = Settings::new(id, peers.clone(), &dir.path().join(id.to_string()))?;
        let server = Server::<Replicated<Queue>>::start(settings)?;
        servers.insert(id, (server.stopper(), thread::spawn(|| server.run())));
    }

    let mut client = Client::<Replicated<Queue>>::new("", &addresses, Duration::from_secs(30));
    for job in ["build", "test", "deploy"] {
        println!("push: {:?}", client.execute(&Command::Push(job.into()))?);
    }
    let leader = client.status()?.node;
    servers[&leader].0.stop();
    println!("stopped the leader");
    println!("pop: {:?}", client.execute(&Command::Pop)?);
    println!("waiting: {:?}", client.query(&10, Linearizable)?);

    for (stopper, thread) in servers.into_values() {
        stopper.stop();
        thread.join().expect("the server panicked")?;
    }
    Ok(())
}
