//! The state machine that wrote the groups: a table of texts in SQLite, with a file for each group.
//!
//! The low bits of a group's ID choose the optional methods of `StateMachine` that it uses. It
//! now commits each batch, as the upgrade steps say for an engine that had `persist`.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use raft_node::{
    Batch, CheckpointRecords, Context, GroupId, SaveFn, SnapshotReader, SnapshotWriter,
    StateMachine,
};
use rusqlite::{Connection, OptionalExtension};
use serde::{Deserialize, Serialize};

/// The group has stored the checkpoints of `persist`.
pub(super) const PERSISTS: GroupId = 1;
/// A stored `digest`, and `save_in_background`.
pub(super) const SUMS: GroupId = 2;
/// A stored `digest`, and snapshots that are a database file.
pub(super) const FILES: GroupId = 4;

pub(super) type Rows = BTreeMap<String, String>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Command {
    Put {
        key: String,
        value: String,
    },
    Append {
        key: String,
        value: String,
    },
    Swap {
        key: String,
        old: String,
        new: String,
    },
    Delete {
        key: String,
    },
    /// Stores the command's index, time and version.
    Stamp {
        key: String,
    },
    /// No stored entry has this variant, but the members have agreed on a release with it.
    Sql(String),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Reply {
    Done,
    Length(u64),
    Swapped(bool),
    Text(String),
}

/// Asks for up to 100 rows after this key.
#[derive(Serialize, Deserialize)]
pub(super) struct RowsAfter(pub(super) String);

/// Starts a snapshot.
#[derive(PartialEq, Serialize, Deserialize)]
struct Heading {
    table: String,
    columns: HashMap<String, u8>,
}

fn heading() -> Heading {
    let names = ["key", "value", "rowid"].map(str::to_owned);
    Heading {
        table: "kv".to_owned(),
        columns: names.into_iter().zip(0..).collect(),
    }
}

pub(super) struct Table {
    db: Connection,
    path: PathBuf,
    group: GroupId,
    /// The sum of the rows' hashes.
    sum: u64,
}

impl Table {
    pub(super) fn open(directory: &Path, group: GroupId) -> io::Result<Self> {
        let path = directory.join(format!("{group}.sqlite"));
        let db = sql(Connection::open(&path))?;
        // No test cuts the power, so none needs a sync.
        sql(db.execute_batch(
            "PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL;
             CREATE TABLE IF NOT EXISTS kv (key TEXT PRIMARY KEY, value TEXT NOT NULL);
             CREATE TABLE IF NOT EXISTS meta
                 (id INTEGER PRIMARY KEY, checkpoint BLOB, sum INTEGER);
             CREATE TABLE IF NOT EXISTS records (key INTEGER PRIMARY KEY, value BLOB);",
        ))?;
        let sum = db.query_row("SELECT sum FROM meta", [], |row| row.get(0));
        let sum = sql(sum.optional())?.map_or(0, i64::cast_unsigned);
        Ok(Self {
            db,
            path,
            group,
            sum,
        })
    }

    fn uses(&self, methods: GroupId) -> bool {
        self.group & methods != 0
    }

    fn put(&mut self, key: &str, value: &str) -> io::Result<()> {
        self.delete(key)?;
        self.insert(key, value)
    }

    fn insert(&mut self, key: &str, value: &str) -> io::Result<()> {
        self.sum = self.sum.wrapping_add(hash(key, value));
        let mut insert = sql(self.db.prepare("INSERT INTO kv VALUES (?, ?)"))?;
        sql(insert.execute([key, value])).map(drop)
    }

    fn delete(&mut self, key: &str) -> io::Result<()> {
        if let Some(old) = get(&self.db, key)? {
            self.sum = self.sum.wrapping_sub(hash(key, &old));
            sql(self.db.execute("DELETE FROM kv WHERE key = ?", [key]))?;
        }
        Ok(())
    }

    fn empty_scratch_directory(&self) -> io::Result<PathBuf> {
        let directory = self.path.with_extension("copy");
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir(&directory)?;
        Ok(directory)
    }
}

impl StateMachine for Table {
    type Command = Command;
    type Reply = Reply;
    type Query = RowsAfter;
    type Answer = Rows;
    const VERSION: u32 = 1;

    fn apply(&mut self, command: Command, context: &Context) -> io::Result<Reply> {
        Ok(match command {
            Command::Put { key, value } => {
                self.put(&key, &value)?;
                Reply::Done
            }
            Command::Append { key, value } => {
                let new = get(&self.db, &key)?.unwrap_or_default() + &value;
                self.put(&key, &new)?;
                Reply::Length(new.len() as u64)
            }
            Command::Swap { key, old, new } => {
                let matches = get(&self.db, &key)?.unwrap_or_default() == old;
                if matches {
                    self.put(&key, &new)?;
                }
                Reply::Swapped(matches)
            }
            Command::Delete { key } => {
                self.delete(&key)?;
                Reply::Done
            }
            Command::Stamp { key } => {
                let millis = context.time.duration_since(UNIX_EPOCH).unwrap().as_millis();
                let stamp = format!("{}/{millis}/{}", context.index, context.version);
                self.put(&key, &stamp)?;
                Reply::Text(stamp)
            }
            Command::Sql(text) => return Err(Error::other(format!("nobody has sent {text}"))),
        })
    }

    fn query(&self, RowsAfter(key): RowsAfter) -> io::Result<Rows> {
        let select = "SELECT * FROM kv WHERE key > ? ORDER BY key LIMIT 100";
        let mut select = sql(self.db.prepare(select))?;
        let rows = select.query_map([key], |row| Ok((row.get(0)?, row.get(1)?)));
        sql(sql(rows)?.collect())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        if !self.uses(FILES) {
            return save_rows(&self.db, output);
        }
        let directory = self.empty_scratch_directory()?;
        fs::create_dir(directory.join("tables"))?;
        let copy = directory.join("tables/kv");
        sql(self.db.execute("VACUUM INTO ?", [copy.to_string_lossy()]))?;
        output.write_directory(&directory)?;
        fs::remove_dir_all(directory)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        sql(self.db.execute_batch("SAVEPOINT load"))?;
        if self.uses(FILES) {
            let directory = self.empty_scratch_directory()?;
            input.read_directory(&directory)?;
            let copy = sql(Connection::open(directory.join("tables/kv")))?;
            scan(&copy, |key, value| self.insert(key, value))?;
            fs::remove_dir_all(directory)?;
        } else if input.read::<Heading>()? != heading() {
            return Err(Error::other("the snapshot has another table"));
        }
        while let Some((key, value)) = input.read_pair()? {
            let text = |bytes| String::from_utf8(bytes).map_err(Error::other);
            self.insert(&text(key)?, &text(value)?)?;
        }
        sql(self.db.execute_batch("RELEASE load"))
    }

    fn clear(&mut self) -> io::Result<()> {
        self.sum = 0;
        sql(self.db.execute_batch("DELETE FROM kv"))
    }

    fn destroy(self) -> io::Result<()> {
        self.db.close().map_err(|(_, error)| Error::other(error))?;
        fs::remove_file(self.path)
    }

    fn required_version(_: &Command) -> u32 {
        1
    }

    fn digest(&self) -> io::Result<Option<u64>> {
        Ok(self.uses(SUMS | FILES).then_some(self.sum))
    }

    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        if !self.uses(SUMS) {
            return Ok(None);
        }
        // SQLite freezes a transaction's view at its first read.
        let reader = sql(Connection::open(&self.path))?;
        sql(reader.execute_batch("BEGIN"))?;
        get(&reader, "")?;
        Ok(Some(Box::new(move |output| save_rows(&reader, output))))
    }

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        sql(self.db.execute_batch("BEGIN"))?;
        for record in batch.apply(|command, context| self.apply(command, context))? {
            sql(self
                .db
                .execute("REPLACE INTO records VALUES (?, ?)", record))?;
        }
        let sum = [self.sum.cast_signed()];
        sql(self
            .db
            .execute("REPLACE INTO meta VALUES (0, NULL, ?)", sum))?;
        sql(self.db.execute_batch("COMMIT"))
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        let select = "SELECT key, value FROM records
             UNION ALL SELECT 65535, checkpoint FROM meta WHERE checkpoint IS NOT NULL";
        let mut select = sql(self.db.prepare(select))?;
        let records = select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)));
        sql(sql(records)?.collect())
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        let directory = self.path.with_extension("scratch");
        fs::create_dir_all(&directory)?;
        Self::open(&directory, self.group).map(Some)
    }
}

fn sql<T>(result: rusqlite::Result<T>) -> io::Result<T> {
    result.map_err(Error::other)
}

/// The stored digests are sums of this hash.
fn hash(key: &str, value: &str) -> u64 {
    let separator = [&[0xff][..]];
    let words = key.as_bytes().chunks(8).chain(separator);
    let mut hash = value.len() as u64;
    for bytes in words.chain(value.as_bytes().chunks(8)) {
        let mut word = [0; 8];
        word[..bytes.len()].copy_from_slice(bytes);
        hash ^= u64::from_le_bytes(word);
        hash = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
    hash
}

fn get(db: &Connection, key: &str) -> io::Result<Option<String>> {
    let mut select = sql(db.prepare("SELECT value FROM kv WHERE key = ?"))?;
    sql(select.query_row([key], |row| row.get(0)).optional())
}

fn scan(db: &Connection, mut visit: impl FnMut(&str, &str) -> io::Result<()>) -> io::Result<()> {
    let mut select = sql(db.prepare("SELECT key, value FROM kv"))?;
    let mut rows = sql(select.query([]))?;
    while let Some(row) = sql(rows.next())? {
        let text = |column| row.get_ref_unwrap(column).as_str().map_err(Error::other);
        visit(text(0)?, text(1)?)?;
    }
    Ok(())
}

fn save_rows(db: &Connection, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
    output.write(&heading())?;
    scan(db, |key, value| {
        output.write_pair(key.as_bytes(), value.as_bytes())
    })
}
