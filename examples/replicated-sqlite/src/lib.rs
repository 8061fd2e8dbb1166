//! SQLite as a state machine of `raft-node`. Each batch of commands is one transaction.

mod digest;
mod functions;
mod guard;
mod sql;
mod value;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use parking_lot::Mutex;
use raft_node::{
    Batch, CheckpointRecords, Context, DigestFn, QueryFn, SaveFn, SnapshotReader, SnapshotWriter,
    StateMachine,
};
use rusqlite::Connection;
use rusqlite::backup::{Backup, StepResult};

use guard::{Guard, Rules};
pub use sql::{Outcome, Sql};
use sql::{connect, db_error, run};

/// With `auto_vacuum`, the file shrinks when rows are deleted.
const FILE_SETTINGS: &str = "PRAGMA auto_vacuum = FULL";
/// Without spills and temporary files, only the commit can find the disk full.
const WRITER_SETTINGS: &str =
    "PRAGMA journal_mode = WAL; PRAGMA cache_spill = OFF; PRAGMA temp_store = MEMORY";
const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS raft_checkpoint (key INTEGER PRIMARY KEY, value)";
/// SQLite fixes the view of a transaction at its first read.
const READ_TRANSACTION: &str = "BEGIN; PRAGMA schema_version";
/// Shrinks the files, unless that would have to wait for a reader.
const SHRINK: &str =
    "PRAGMA busy_timeout = 0; PRAGMA wal_checkpoint(TRUNCATE); PRAGMA busy_timeout = 5000";

/// One replica's database, in a directory of its own.
#[derive(Debug)]
pub struct Database {
    place: Place,
    writer: Connection,
    clock: functions::Clock,
    /// The version whose functions the writer has.
    version: Option<u32>,
    /// The number of the schema for which the writer's functions and `guard` were last prepared.
    schema: Option<i64>,
    guard: Guard,
}

/// Readers open the database by its path, so they must check that they get the writer's file.
#[derive(Clone, Debug)]
struct Place {
    directory: PathBuf,
    /// The device and the inode of the file.
    file: (u64, u64),
}

impl Place {
    fn of(directory: &Path) -> io::Result<Self> {
        let metadata = fs::metadata(directory.join("db.sqlite"))?;
        Ok(Self {
            directory: directory.to_owned(),
            file: (metadata.dev(), metadata.ino()),
        })
    }

    fn check(&self) -> io::Result<()> {
        if Self::of(&self.directory).is_ok_and(|now| now.file == self.file) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the database in {} was removed or replaced: restart the node, or send a command",
            self.directory.display()
        )))
    }

    fn connect(&self, setup: &str) -> io::Result<Connection> {
        self.check()?;
        connect(&self.directory, setup)
    }
}

impl Database {
    /// Opens or creates the database.
    ///
    /// # Errors
    ///
    /// If the directory or the file cannot be used.
    pub fn open(directory: &Path) -> io::Result<Self> {
        // An existing file is not changed, because it may turn out to be another node's.
        let is_new = !directory.join("db.sqlite").try_exists()?;
        if !is_new {
            refuse_plain_database(directory)?;
        }
        let of_file = if is_new { FILE_SETTINGS } else { "" };
        Ok(Self {
            writer: connect(
                directory,
                &format!("{of_file}; {WRITER_SETTINGS}; {SCHEMA}"),
            )?,
            place: Place::of(directory)?,
            clock: Arc::new(Mutex::new(UNIX_EPOCH)),
            version: None,
            schema: None,
            guard: Guard::default(),
        })
    }

    /// Runs a command as a part of the open transaction, or not at all.
    fn execute(
        &mut self,
        command: &Sql,
        context: &Context,
        earlier: &[(Sql, Context)],
    ) -> rusqlite::Result<Outcome> {
        self.writer.execute_batch("SAVEPOINT one")?;
        let outcome = self.run_command(command, context)?;
        if !self.writer.is_autocommit() {
            let undo = outcome.as_ref().map_or("ROLLBACK TO one;", |_| "");
            self.writer.execute_batch(&format!("{undo} RELEASE one"))?;
        } else {
            // `INSERT OR ROLLBACK` and the like undo the whole transaction, so repeat the batch.
            self.schema = None;
            self.writer.execute_batch("BEGIN IMMEDIATE")?;
            for (command, context) in earlier {
                let _as_before = self.run_command(command, context)?;
            }
        }
        Ok(outcome)
    }

    fn run_command(&mut self, command: &Sql, context: &Context) -> rusqlite::Result<Outcome> {
        if self.version.replace(context.version) != Some(context.version) {
            functions::install(&self.writer, context.version, &self.clock)?;
        }
        *self.clock.lock() = context.time;
        if context.version == 0 {
            return run(
                &mut self.writer,
                Rules::CommandOfVersion0,
                &Guard::default(),
                command,
            );
        }
        self.allow_for_version_0()?;
        run(
            &mut self.writer,
            Rules::Command,
            &self.guard.renew(),
            command,
        )
    }

    /// Looks for schemas and rows that only version 0 has accepted. They never reappear, except
    /// when a transaction is rolled back.
    fn allow_for_version_0(&mut self) -> rusqlite::Result<()> {
        let schema = self
            .writer
            .query_row("PRAGMA schema_version", [], |row| row.get(0))?;
        let has_changed = self.schema.replace(schema) != Some(schema);
        if has_changed {
            functions::forget_earlier_schemas(&self.writer)?;
        }
        if has_changed || !self.guard.full_tables.is_empty() {
            self.guard = Guard::of(&self.writer)?;
        }
        Ok(())
    }

    /// Opens a read transaction, which later commits do not change.
    fn freeze(&self) -> io::Result<SaveFn> {
        let reader = self.place.connect(READ_TRANSACTION)?;
        let directory = self.place.directory.join("outgoing");
        Ok(Box::new(move |output| {
            let _left_by_a_crash = fs::remove_dir_all(&directory);
            copy(&reader, &mut connect(&directory, "")?)?;
            output.write_directory(&directory)?;
            fs::remove_dir_all(directory)
        }))
    }
}

impl StateMachine for Database {
    type Command = Sql;
    type Reply = Outcome;
    type Query = Sql;
    type Answer = Outcome;
    /// Version 1 has typed parameters, times, and some pragmas. A stored log may still have
    /// commands of version 0, which are replayed by its rules.
    const VERSION: u32 = 1;

    fn frees_space(command: &Sql) -> bool {
        command.only_deletes()
    }

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        self.place.check()?;
        // Raft's log has the commands, so most transactions need no sync of their own.
        let needs_sync = batch.needs_sync();
        let level = if needs_sync { "FULL" } else { "NORMAL" };
        let begin = format!("PRAGMA synchronous = {level}; BEGIN IMMEDIATE");
        self.writer.execute_batch(&begin).map_err(db_error)?;
        let mut earlier = Vec::new();
        let records = batch.apply(|command, context| {
            let outcome = self
                .execute(&command, context, &earlier)
                .map_err(db_error)?;
            earlier.extend(outcome.is_ok().then_some((command, *context)));
            Ok(outcome)
        })?;
        for record in records {
            let store = "REPLACE INTO raft_checkpoint VALUES (?, ?)";
            self.writer.execute(store, record).map_err(db_error)?;
        }
        let shrink = if needs_sync { SHRINK } else { "" };
        let commit = format!("COMMIT; {shrink}");
        self.writer.execute_batch(&commit).map_err(db_error)
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        let select = self.writer.prepare("SELECT * FROM raft_checkpoint");
        let records = select.and_then(|mut it| it.query_map([], |row| row.try_into())?.collect());
        records.map_err(db_error)
    }

    fn query(&self, query: Sql) -> io::Result<Outcome> {
        read(&self.place, &query)
    }

    fn concurrent_reader(&self) -> io::Result<Option<QueryFn<Sql, Outcome>>> {
        let place = self.place.clone();
        Ok(Some(Box::new(move |query| read(&place, &query))))
    }

    // Equal rows can be stored in different pages, so the files cannot be compared.
    fn digest_in_background(&self) -> io::Result<Option<DigestFn>> {
        let reader = self.place.connect(READ_TRANSACTION)?;
        Ok(Some(Box::new(move || {
            digest::of(&reader).map_err(db_error)
        })))
    }

    fn free_bytes(&self) -> u64 {
        raft_node::disk::free_bytes(&self.place.directory)
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        self.freeze()?(output)
    }

    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        self.freeze().map(Some)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        let directory = self.place.directory.join("incoming");
        let _left_by_a_crash = fs::remove_dir_all(&directory);
        input.read_directory(&directory)?;
        copy(&connect(&directory, "")?, &mut self.writer)?;
        *self = Self::open(&self.place.directory)?;
        fs::remove_dir_all(directory)
    }

    fn clear(&mut self) -> io::Result<()> {
        let empty = Connection::open_in_memory().map_err(db_error)?;
        let setup = format!("{FILE_SETTINGS}; {SCHEMA}");
        empty.execute_batch(&setup).map_err(db_error)?;
        copy(&empty, &mut self.writer)?;
        // A replay may begin at version 0, and a connection cannot get SQLite's functions back.
        *self = Self::open(&self.place.directory)?;
        Ok(())
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Self::open(&self.place.directory.join("scratch")).map(Some)
    }

    fn destroy(self) -> io::Result<()> {
        drop(self.writer);
        fs::remove_dir_all(self.place.directory)
    }
}

/// The node would clear a database that has tables but no checkpoint.
fn refuse_plain_database(directory: &Path) -> io::Result<()> {
    let select = "SELECT count(*) > 0 AND total(name = 'raft_checkpoint') = 0 FROM sqlite_schema";
    let is_plain = connect(directory, "")?.query_row(select, [], |row| row.get(0));
    if is_plain.map_err(db_error)? {
        return Err(io::Error::other(format!(
            "{} has a database that is not replicated: move it away, and send its rows with \
             `execute`",
            directory.display()
        )));
    }
    Ok(())
}

/// Runs a query in a read transaction, on a connection of its own.
fn read(place: &Place, query: &Sql) -> io::Result<Outcome> {
    let mut reader = place.connect("PRAGMA query_only = ON; BEGIN")?;
    run(&mut reader, Rules::Query, &Guard::default(), query).map_err(db_error)
}

/// Replaces all pages of `to`, in one transaction.
fn copy(from: &Connection, to: &mut Connection) -> io::Result<()> {
    let backup = Backup::new(from, to).map_err(db_error)?;
    match backup.step(-1).map_err(db_error)? {
        StepResult::Done => Ok(()),
        _ => Err(io::Error::other("another program has locked the database")),
    }
}
