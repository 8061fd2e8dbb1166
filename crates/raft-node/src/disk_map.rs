#![doc = include_str!("../doc/disk-map.md")]

mod rows;
mod store;

use std::marker::PhantomData;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::prefix_error_with;
use crate::{
    Batch, CheckpointRecords, Context, QueryAtFn, SaveFn, SnapshotReader, SnapshotWriter,
    StateMachine, disk,
};
pub use rows::{Row, Rows};
use rows::{Totals, damage_error, hash_row};
use store::Store;

/// A snapshot is loaded in transactions of this many rows.
const LOAD_ROWS: usize = 8_192;

/// The commands and queries of a [`DiskMap`]. Its whole state is in the rows. Each item has the
/// meaning of the one with its name in [`StateMachine`].
pub trait Service: 'static {
    /// A request that changes the rows.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command.
    type Reply: Serialize + DeserializeOwned + Send;
    /// A request that only reads the rows.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned;

    /// As [`StateMachine::VERSION`].
    const VERSION: u32 = 0;
    /// As [`StateMachine::TICK`].
    const TICK: Option<Duration> = None;

    /// Applies a committed command. The same command must write the same bytes on all replicas.
    ///
    /// # Errors
    ///
    /// Those of `rows`, which take the replica out of service. End a wrong command with
    /// [`reject`](crate::reject), before it changes a row.
    fn apply(
        rows: &mut Rows<'_>,
        command: Self::Command,
        context: &Context,
    ) -> io::Result<Self::Reply>;

    /// Answers a query from one committed state, beside the commands and other queries.
    ///
    /// # Errors
    ///
    /// An error fails only this query.
    fn query(rows: &Rows<'_>, query: Self::Query, context: &Context) -> io::Result<Self::Answer>;

    /// As [`StateMachine::frees_space`].
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// As [`StateMachine::required_version`].
    fn required_version(_command: &Self::Command) -> u32 {
        Self::VERSION
    }
}

/// The [`StateMachine`] that runs the [`Service`] `S` on a file. The [module](self) has an example.
pub struct DiskMap<S> {
    backing: Backing,
    service: PhantomData<fn() -> S>,
}

enum Backing {
    File(Store),
    /// A scratch instance only adds up the rows of a snapshot. That proves it whole, and needs no
    /// space.
    Scratch(Totals),
}

impl<S> DiskMap<S> {
    /// Opens the map in the file `path`, or creates it and its directory for this user alone. Each
    /// group needs a file of its own.
    ///
    /// # Errors
    ///
    /// If the file is in use, is not such a map, or cannot be read.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        let store = Store::open(path).map_err(prefix_error_with(path.display()))?;
        Ok(Self {
            backing: Backing::File(store),
            service: PhantomData,
        })
    }

    /// Returns the rows as they are now. The file cannot shrink or be reopened while you keep them.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn rows(&self) -> io::Result<Rows<'static>> {
        store::read(&self.store().database)
    }

    /// Changes the rows in one durable transaction, without a node. Use this in unit tests, or to
    /// fill a new map for [`backup::create`](crate::backup::create), but never on a replica's file.
    ///
    /// # Errors
    ///
    /// If `change` or the disk fails. The rows are then unchanged.
    pub fn update<T>(
        &mut self,
        change: impl FnOnce(&mut Rows<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut result = None;
        self.store_mut().write(true, |rows| {
            result = Some(change(rows)?);
            Ok(Vec::new())
        })?;
        Ok(result.expect("the transaction has run"))
    }

    fn store(&self) -> &Store {
        match &self.backing {
            Backing::File(store) => store,
            Backing::Scratch(_) => panic!("a scratch instance only loads a snapshot"),
        }
    }

    fn store_mut(&mut self) -> &mut Store {
        match &mut self.backing {
            Backing::File(store) => store,
            Backing::Scratch(_) => panic!("a scratch instance only loads a snapshot"),
        }
    }
}

impl<S: Service> StateMachine for DiskMap<S> {
    type Command = S::Command;
    type Reply = S::Reply;
    type Query = S::Query;
    type Answer = S::Answer;
    const VERSION: u32 = S::VERSION;
    const TICK: Option<Duration> = S::TICK;

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        self.store_mut().write(batch.needs_sync(), |rows| {
            batch.apply(|command, context| S::apply(rows, command, context))
        })
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        match &self.backing {
            Backing::File(store) => store.records(),
            Backing::Scratch(_) => Ok(Vec::new()),
        }
    }

    fn free_bytes(&self) -> u64 {
        match &self.backing {
            Backing::File(store) => disk::free_bytes(&store.path),
            Backing::Scratch(_) => u64::MAX,
        }
    }

    /// Answers with a context of zeros. The node passes the real one to `query_at`.
    fn query(&self, query: S::Query) -> io::Result<S::Answer> {
        self.query_at(query, &Context::new(0, std::time::UNIX_EPOCH, S::VERSION))
    }

    fn query_at(&self, query: S::Query, context: &Context) -> io::Result<S::Answer> {
        S::query(&self.rows()?, query, context)
    }

    fn concurrent_reader_at(&self) -> io::Result<Option<QueryAtFn<S::Query, S::Answer>>> {
        let database = self.store().database.clone();
        Ok(Some(Box::new(move |query, context| {
            S::query(&store::read(&database)?, query, context)
        })))
    }

    fn digest(&self) -> io::Result<Option<u64>> {
        Ok(Some(match &self.backing {
            Backing::File(store) => store.totals.digest,
            Backing::Scratch(totals) => totals.digest,
        }))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        save(&self.rows()?, output)
    }

    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        let rows = self.rows()?;
        Ok(Some(Box::new(move |output| save(&rows, output))))
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        if let Backing::Scratch(totals) = &mut self.backing {
            while let Some((key, value)) = input.read_pair()? {
                totals.add(&key, &value, hash_row(&key, &value));
            }
            return Ok(());
        }
        let mut has_more = true;
        while has_more {
            self.store_mut().write(false, |rows| {
                for _ in 0..LOAD_ROWS {
                    let Some((key, value)) = input.read_pair()? else {
                        has_more = false;
                        break;
                    };
                    rows.insert(key, value)?;
                }
                Ok(Vec::new())
            })?;
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        match &mut self.backing {
            Backing::File(store) => store.clear()?,
            Backing::Scratch(totals) => *totals = Totals::default(),
        }
        Ok(())
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Ok(Some(Self {
            backing: Backing::Scratch(Totals::default()),
            service: PhantomData,
        }))
    }

    fn destroy(self) -> io::Result<()> {
        let Backing::File(store) = self.backing else {
            return Ok(());
        };
        let path = store.path.clone();
        drop(store);
        fs::remove_file(path)
    }

    fn required_version(command: &S::Command) -> u32 {
        S::required_version(command)
    }

    fn frees_space(command: &S::Command) -> bool {
        S::frees_space(command)
    }
}

/// Fails if a row is missing, so that damage does not reach other replicas or a backup.
fn save(rows: &Rows<'_>, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
    let mut count = 0;
    for row in rows.with_prefix("")? {
        let (key, value) = row?;
        output.write_pair(&key, &value)?;
        count += 1;
    }
    match count == rows.len() {
        true => Ok(()),
        false => Err(damage_error()),
    }
}

impl<S> fmt::Debug for DiskMap<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskMap").finish_non_exhaustive()
    }
}
