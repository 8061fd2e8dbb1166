//! A service for expiring locks, stored in redb: `cargo run -p raft-node --example locks`.
#![expect(clippy::print_stdout, reason = "an example")]

use std::collections::BTreeMap;
use std::io::{self, Error};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use raft_node::{
    Client, Config, Context, DataDir, Node, SnapshotReader, SnapshotWriter, StateMachine, Tcp,
};
use redb::{Database, ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

/// A fencing token, and the second at which it expires.
type Lock = (u64, u64);

const LOCKS: TableDefinition<&str, Lock> = TableDefinition::new("locks");
const CHECKPOINT: TableDefinition<(), &[u8]> = TableDefinition::new("checkpoint");

#[derive(Serialize, Deserialize)]
struct Acquire {
    name: String,
    lease: Duration,
}

struct Locks {
    /// Holds all writes since the last checkpoint.
    transaction: Option<WriteTransaction>,
    database: Database,
}

impl Locks {
    fn open(path: &Path) -> io::Result<Self> {
        let database = Database::create(path).map_err(Error::other)?;
        let transaction = Some(database.begin_write().map_err(Error::other)?);
        Ok(Self {
            transaction,
            database,
        })
    }

    fn table<K: redb::Key, V: redb::Value>(
        &self,
        table: TableDefinition<K, V>,
    ) -> io::Result<Table<'_, K, V>> {
        let transaction = self.transaction.as_ref().ok_or(io::ErrorKind::Other)?;
        transaction.open_table(table).map_err(Error::other)
    }

    fn set(&self, name: &str, lock: Lock) -> io::Result<()> {
        self.table(LOCKS)?
            .insert(name, lock)
            .map(drop)
            .map_err(Error::other)
    }
}

impl StateMachine for Locks {
    type Command = Acquire;
    type Reply = Option<u64>;
    type Query = String;
    type Answer = Option<Lock>;

    fn apply(&mut self, command: Acquire, context: &Context) -> io::Result<Option<u64>> {
        let now = context.time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let held = self.query(command.name.clone())?;
        if held.is_some_and(|(_, expiry)| expiry >= now.as_secs()) {
            return Ok(None);
        }
        let expiry = now.saturating_add(command.lease).as_secs();
        self.set(&command.name, (context.index, expiry))?;
        Ok(Some(context.index))
    }

    fn query(&self, name: String) -> io::Result<Option<Lock>> {
        let table = self.table(LOCKS)?;
        let lock = table.get(&*name).map_err(Error::other)?;
        Ok(lock.map(|lock| lock.value()))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        for row in self.table(LOCKS)?.iter().map_err(Error::other)? {
            let (name, lock) = row.map_err(Error::other)?;
            output.write(&(name.value().to_owned(), lock.value()))?;
        }
        Ok(())
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        while !input.is_at_end()? {
            let (name, lock): (String, Lock) = input.read()?;
            self.set(&name, lock)?;
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        let mut table = self.table(LOCKS)?;
        table.retain(|_, _| false).map_err(Error::other)
    }

    fn persist(&mut self, checkpoint: &[u8]) -> io::Result<bool> {
        self.table(CHECKPOINT)?
            .insert((), checkpoint)
            .map_err(Error::other)?;
        let transaction = self.transaction.take().ok_or(io::ErrorKind::Other)?;
        transaction.commit().map_err(Error::other)?;
        self.transaction = Some(self.database.begin_write().map_err(Error::other)?);
        Ok(true)
    }

    fn checkpoint(&self) -> io::Result<Option<Vec<u8>>> {
        let table = self.table(CHECKPOINT)?;
        let bytes = table.get(()).map_err(Error::other)?;
        Ok(bytes.map(|bytes| bytes.value().to_vec()))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (root, mut nodes, mut members) = (tempfile::tempdir()?, Vec::new(), BTreeMap::new());
    for id in 1..=4 {
        let (transport, path) = (
            Tcp::bind("127.0.0.1:0", None)?,
            root.path().join(id.to_string()),
        );
        members.insert(id, transport.local_addr().to_string());
        let (config, disk) = (
            Config::new("locks", id, &members[&id]),
            DataDir::open(&path)?,
        );
        let open = move |group| Locks::open(&path.join(format!("{group}.redb")));
        nodes.push(Node::start(config, disk, transport, open).await?);
    }
    let client = Client::<Locks>::new("locks", members.values(), None);
    let spare = members.split_off(&4);
    let group = nodes[0].create_group(1, &members).await?;

    let (name, lease) = ("printer".to_owned(), Duration::from_secs(600));
    let acquire = Acquire { name, lease };
    println!("first attempt: {:?}", client.propose(1, &acquire).await?);
    group.move_member(1, 4, &spare[&4]).await?;
    let second = nodes[3].group(1).propose(&acquire).await?;
    println!("second attempt, on the node that replaced the leader: {second:?}");
    assert_eq!(second, None);
    Ok(())
}

#[test]
fn lock_survives_replica_move() {
    main().unwrap();
}
