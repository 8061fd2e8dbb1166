//! A service for expiring locks, stored in redb: `cargo run -p raft-node --example locks`.
#![expect(clippy::print_stdout, reason = "an example")]

use std::collections::BTreeMap;
use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_node::{
    Batch, CheckpointRecords, Client, Config, Context, DataDir, Node, SnapshotReader,
    SnapshotWriter, StateMachine, Tcp,
};
use redb::{Database, Durability, ReadableTable, ReadableTableMetadata, Table, TableDefinition};
use serde::{Deserialize, Serialize};

/// A fencing token, and the group's elapsed time in nanoseconds at which it expires.
type Lock = (u64, u128);

const LEASE_MAX: Duration = Duration::from_secs(365 * 86_400);
/// redb reuses the pages of earlier transactions only after a durable commit.
const UNSYNCED_BATCHES_MAX: u32 = 64;
/// Expired locks are deleted once in this many commands.
const SWEEP_INTERVAL: u64 = 4_096;

const LOCKS: TableDefinition<&str, Lock> = TableDefinition::new("locks");
const CHECKPOINT: TableDefinition<u16, &[u8]> = TableDefinition::new("checkpoint");

/// Takes a lock. With a lease of zero, it only deletes the expired locks.
#[derive(Serialize, Deserialize)]
struct Acquire {
    name: String,
    lease: Duration,
}

struct Locks {
    database: Database,
    path: PathBuf,
    unsynced_batches: u32,
}

type Tables<'a> = (Table<'a, &'static str, Lock>, Table<'a, u16, &'static [u8]>);

impl Locks {
    fn open(path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            // A crash while redb creates its file would leave one that never opens.
            let new = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
            drop(Database::create(&new).map_err(Error::other)?);
            new.persist(path)?;
        }
        let database = Database::open(path).map_err(Error::other)?;
        let locks = Self {
            database,
            path: path.to_owned(),
            unsynced_batches: 0,
        };
        locks.write(Durability::None, |_| Ok(()))?;
        Ok(locks)
    }

    /// Changes the tables in one transaction, and creates them if necessary.
    fn write(
        &self,
        durability: Durability,
        change: impl FnOnce(Tables<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut transaction = self.database.begin_write().map_err(Error::other)?;
        transaction.set_durability(durability);
        let locks = transaction.open_table(LOCKS).map_err(Error::other)?;
        change((
            locks,
            transaction.open_table(CHECKPOINT).map_err(Error::other)?,
        ))?;
        transaction.commit().map_err(Error::other)
    }

    fn read<K: redb::Key, V: redb::Value>(
        &self,
        table: TableDefinition<K, V>,
    ) -> io::Result<redb::ReadOnlyTable<K, V>> {
        let transaction = self.database.begin_read().map_err(Error::other)?;
        transaction.open_table(table).map_err(Error::other)
    }
}

/// Returns the fencing token, unless the lock is held.
fn try_lock(
    locks: &mut Table<'_, &'static str, Lock>,
    command: &Acquire,
    context: &Context,
) -> io::Result<Option<u64>> {
    if command.lease > LEASE_MAX {
        return Err(raft_node::reject("a lease may last a year at most"));
    }
    let is_held = |(_, expiry): Lock| expiry > context.elapsed.as_nanos();
    if command.lease.is_zero() || context.index.is_multiple_of(SWEEP_INTERVAL) {
        locks
            .retain(|_, lock| is_held(lock))
            .map_err(Error::other)?;
    }
    let stored = locks.get(&*command.name).map_err(Error::other)?;
    if stored.map(|it| it.value()).is_some_and(is_held) || command.lease.is_zero() {
        return Ok(None);
    }
    let lock = (context.index, (context.elapsed + command.lease).as_nanos());
    locks.insert(&*command.name, lock).map_err(Error::other)?;
    Ok(Some(context.index))
}

impl StateMachine for Locks {
    type Command = Acquire;
    type Reply = Option<u64>;
    type Query = String;
    type Answer = Option<Lock>;
    const TICK: Option<Duration> = Some(Duration::from_millis(500));

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        let (durability, unsynced_batches) = match batch.needs_sync() {
            true => (Durability::Immediate, 0),
            false => (Durability::None, self.unsynced_batches + 1),
        };
        self.unsynced_batches = unsynced_batches;
        let mut should_shrink = false;
        self.write(durability, |(mut locks, mut checkpoint)| {
            let records = batch.apply(|command, context| {
                let length = locks.len().map_err(Error::other)?;
                let token = try_lock(&mut locks, &command, context)?;
                should_shrink |= locks.len().map_err(Error::other)? < length / 2;
                Ok(token)
            })?;
            for (key, value) in records {
                checkpoint.insert(key, &*value).map_err(Error::other)?;
            }
            Ok(())
        })?;
        if should_shrink {
            self.database.compact().map_err(Error::other)?;
        }
        Ok(())
    }

    fn wants_sync(&self) -> bool {
        self.unsynced_batches >= UNSYNCED_BATCHES_MAX
    }

    fn frees_space(command: &Acquire) -> bool {
        command.lease.is_zero()
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        let table = self.read(CHECKPOINT)?;
        let rows = table.iter().map_err(Error::other)?;
        let records = rows.map(|row| row.map(|(key, value)| (key.value(), value.value().to_vec())));
        records.collect::<Result<_, _>>().map_err(Error::other)
    }

    fn query(&self, name: String) -> io::Result<Option<Lock>> {
        let lock = self.read(LOCKS)?.get(&*name).map_err(Error::other)?;
        Ok(lock.map(|lock| lock.value()))
    }

    fn query_at(&self, name: String, context: &Context) -> io::Result<Option<Lock>> {
        Ok(self
            .query(name)?
            .filter(|(_, expiry)| *expiry > context.elapsed.as_nanos()))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        for row in self.read(LOCKS)?.iter().map_err(Error::other)? {
            let (name, lock) = row.map_err(Error::other)?;
            output.write(&(name.value().to_owned(), lock.value()))?;
        }
        Ok(())
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.write(Durability::None, |(mut locks, _)| {
            while !input.is_at_end()? {
                let (name, lock): (String, Lock) = input.read()?;
                locks.insert(&*name, lock).map_err(Error::other)?;
            }
            Ok(())
        })
    }

    fn clear(&mut self) -> io::Result<()> {
        self.write(Durability::None, |(mut locks, _)| {
            locks.retain(|_, _| false).map_err(Error::other)
        })
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Self::open(&self.path.with_extension("scratch")).map(Some)
    }

    fn destroy(self) -> io::Result<()> {
        std::fs::remove_file(self.path)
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
        // The service has one group. The node opens its database again after a failure.
        let open = move |_group| Locks::open(&path.join("locks.redb"));
        // At each later start, a node would call `Node::reopen`.
        nodes.push(match id {
            1 => Node::bootstrap(config, disk, transport, open).await?,
            _ => Node::join(config, disk, transport, open).await?,
        });
    }
    let client = Client::<Locks>::new("locks", members.values(), None);
    let spare = members.split_off(&4);
    let group = nodes[0].create_group(1, &members).await?;

    let (name, lease) = ("printer".to_owned(), Duration::from_secs(600));
    let acquire = Acquire { name, lease };
    let first = client.propose(1, &acquire).await?;
    println!("first attempt: {first:?}");
    group.move_member(1, 4, &spare[&4]).await?;
    let second = nodes[3].group(1).propose(&acquire).await?;
    println!("second attempt, on the node that replaced the leader: {second:?}");
    let read = move |locks: &Locks| locks.query(acquire.name.clone());
    let held = nodes[1].group(1).read_engine(read).await??;
    println!("a follower's own database says: {held:?}");
    assert_eq!((second, held.map(|(token, _)| token)), (None, first));
    Ok(())
}

#[test]
fn lock_survives_replica_move() {
    main().unwrap();
}

#[tokio::test]
async fn file_stays_small_and_a_wrong_lease_fails_only_its_command() {
    use std::os::unix::fs::MetadataExt;

    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("locks.redb");
    let transport = Tcp::bind("127.0.0.1:0", None).unwrap();
    let members = BTreeMap::from([(1, transport.local_addr().to_string())]);
    let config = Config::new("locks", 1, &members[&1]);
    let disk = DataDir::open(&root).unwrap();
    let file = path.clone();
    let node = Node::bootstrap(config, disk, transport, move |_| Locks::open(&file));
    let node = node.await.unwrap();
    let group = node.create_group(1, &members).await.unwrap();
    let take = async |name: String, lease| group.propose(&Acquire { name, lease }).await;
    let refusal = take(String::new(), Duration::MAX).await.unwrap_err();
    assert_eq!(refusal.to_string(), "a lease may last a year at most");
    for count in 0..400 {
        take((count % 10).to_string(), Duration::from_micros(1))
            .await
            .unwrap();
    }
    // Without syncs, each command would leave 24 KiB behind.
    assert!(std::fs::metadata(path).unwrap().blocks() * 512 < 5 << 20);
}
