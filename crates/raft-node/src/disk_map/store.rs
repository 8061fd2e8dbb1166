//! The file of a [`DiskMap`](super::DiskMap): a redb database with three tables.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use durable_files::NewFile;
use parking_lot::RwLock;
use redb::{
    Builder, CompactionError, CompactionMode, Database, Durability, ReadTransaction,
    ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};

use super::rows::{Access, Bytes, Rows, Totals, storage_error};
use crate::{CheckpointRecords, disk};

/// The digit is the version of the format.
const ROWS: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("rows 1");
const RECORDS: TableDefinition<'_, u16, Bytes> = TableDefinition::new("records 1");
/// The fields of [`Totals`], and [`Store::peak_bytes`].
const TOTALS: TableDefinition<'_, (), (u64, u64, u64, u64)> = TableDefinition::new("totals 1");

const CACHE_BYTES: usize = 32 << 20;
/// A change can replace a page of 4 KiB, which is reused only after the next sync. This limit keeps
/// that garbage well below the node's reserve of disk space.
const UNSYNCED_CHANGES_MAX: u64 = 8_192;
/// Less deleted data is not worth shrinking the file.
const SHRINK_BYTES_MIN: u64 = 1 << 20;
/// With less free space than this, the file shrinks after a sixteenth of its data was deleted.
const TIGHT_BYTES: u64 = 256 << 20;

/// Only shrinking the file needs the write lock.
pub(super) type SharedDatabase = Arc<RwLock<Database>>;

pub(super) struct Store {
    pub(super) database: SharedDatabase,
    pub(super) path: PathBuf,
    pub(super) totals: Totals,
    /// The largest size of the rows since the file last shrank.
    peak_bytes: u64,
    unsynced_changes: u64,
}

impl Store {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            create(path)?;
        }
        let database = Builder::new().set_cache_size(CACHE_BYTES).open(path);
        let database = database.map_err(storage_error)?;
        let (totals, peak_bytes) = read_totals(&database.begin_read().map_err(storage_error)?)?;
        Ok(Self {
            database: Arc::new(RwLock::new(database)),
            path: path.to_owned(),
            totals,
            peak_bytes,
            unsynced_changes: 0,
        })
    }

    /// Runs `change` in one transaction, which also stores the records that it returns.
    pub(super) fn write(
        &mut self,
        needs_sync: bool,
        change: impl FnOnce(&mut Rows<'_>) -> io::Result<CheckpointRecords>,
    ) -> io::Result<()> {
        let transaction = self.begin_write()?;
        let mut rows = Rows {
            access: Access::Write(transaction.open_table(ROWS).map_err(storage_error)?),
            totals: self.totals,
            changes: 0,
        };
        let records = change(&mut rows)?;
        let totals = rows.totals;
        self.unsynced_changes += rows.changes;
        drop(rows);
        let mut table = transaction.open_table(RECORDS).map_err(storage_error)?;
        for (key, value) in records {
            table.insert(key, &value[..]).map_err(storage_error)?;
        }
        drop(table);
        let needs_sync = needs_sync || self.unsynced_changes >= UNSYNCED_CHANGES_MAX;
        self.commit(transaction, totals, needs_sync)?;
        if needs_sync && self.is_sparse() {
            self.shrink()?;
        }
        Ok(())
    }

    pub(super) fn clear(&mut self) -> io::Result<()> {
        let transaction = self.begin_write()?;
        transaction.delete_table(ROWS).map_err(storage_error)?;
        transaction.open_table(ROWS).map_err(storage_error)?;
        // The sync lets the next rows reuse the pages.
        self.commit(transaction, Totals::default(), self.totals.rows > 0)
    }

    fn begin_write(&self) -> io::Result<WriteTransaction> {
        self.database.read().begin_write().map_err(storage_error)
    }

    fn commit(
        &mut self,
        transaction: WriteTransaction,
        totals: Totals,
        needs_sync: bool,
    ) -> io::Result<()> {
        self.peak_bytes = self.peak_bytes.max(totals.bytes);
        commit(transaction, totals, self.peak_bytes, needs_sync).map_err(storage_error)?;
        self.totals = totals;
        if needs_sync {
            self.unsynced_changes = 0;
        }
        Ok(())
    }

    /// Shrinking reads the whole file, so it must follow deletions of a fixed part of the data.
    fn is_sparse(&self) -> bool {
        let deleted = self.peak_bytes - self.totals.bytes;
        let is_tight = || disk::free_bytes(&self.path) < TIGHT_BYTES;
        deleted >= SHRINK_BYTES_MIN
            && (deleted >= self.peak_bytes / 2 || deleted >= self.peak_bytes / 16 && is_tight())
    }

    fn shrink(&mut self) -> io::Result<()> {
        let compacted = self.database.write().compact(CompactionMode::Balanced);
        match compacted {
            Ok(_) => self.peak_bytes = 0,
            // A query or a snapshot is reading. The next sync tries again.
            Err(CompactionError::TransactionInProgress) => return Ok(()),
            Err(error) => return Err(storage_error(error)),
        }
        self.commit(self.begin_write()?, self.totals, true)
    }

    pub(super) fn records(&self) -> io::Result<CheckpointRecords> {
        let read = || -> Result<_, redb::Error> {
            let table = self.database.read().begin_read()?.open_table(RECORDS)?;
            let records = table.iter()?.map(|row| {
                let (key, value) = row?;
                Ok((key.value(), value.value().to_vec()))
            });
            records.collect()
        };
        read().map_err(storage_error)
    }
}

/// Returns the rows as of the last commit. Later ones do not change them.
pub(super) fn read(database: &SharedDatabase) -> io::Result<Rows<'static>> {
    let transaction = database.read().begin_read().map_err(storage_error)?;
    Ok(Rows {
        access: Access::Read(transaction.open_table(ROWS).map_err(storage_error)?),
        totals: read_totals(&transaction)?.0,
        changes: 0,
    })
}

fn read_totals(transaction: &ReadTransaction) -> io::Result<(Totals, u64)> {
    let table = transaction.open_table(TOTALS).map_err(storage_error)?;
    let stored = table.get(()).map_err(storage_error)?;
    let (digest, rows, bytes, peak_bytes) = stored.map(|it| it.value()).unwrap_or_default();
    Ok((
        Totals {
            digest,
            rows,
            bytes,
        },
        peak_bytes.max(bytes),
    ))
}

fn commit(
    mut transaction: WriteTransaction,
    totals: Totals,
    peak_bytes: u64,
    needs_sync: bool,
) -> Result<(), redb::Error> {
    let stored = (totals.digest, totals.rows, totals.bytes, peak_bytes);
    transaction.open_table(TOTALS)?.insert((), stored)?;
    match needs_sync {
        // Otherwise the start after a crash would read the whole file.
        true => transaction.set_quick_repair(true),
        false => transaction.set_durability(Durability::None)?,
    }
    Ok(transaction.commit()?)
}

/// Creates the file under another name, because a crash meanwhile would leave one that never opens.
fn create(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent().filter(|it| !it.as_os_str().is_empty()) {
        durable_files::create_dir_all(directory)?;
    }
    let new = NewFile::create(path)?;
    let backend = redb::backends::FileBackend::new(new.file().try_clone()?);
    let initialize = || -> Result<_, redb::Error> {
        let database = Builder::new().create_with_backend(backend)?;
        let transaction = database.begin_write()?;
        transaction.open_table(ROWS)?;
        transaction.open_table(RECORDS)?;
        commit(transaction, Totals::default(), 0, true)
    };
    initialize().map_err(storage_error)?;
    new.keep().map(drop)
}
