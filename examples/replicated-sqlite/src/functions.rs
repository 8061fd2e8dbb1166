//! Replaces the functions whose results would differ between replicas, for commands only.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Error, Result, Row, params_from_iter};

/// The functions that SQLite calls deterministic, although some arguments read the clock or the
/// time zone. Each has the positions of its time values.
const OF_TIMES: [(&str, &[usize]); 7] = [
    ("date", &[0]),
    ("time", &[0]),
    ("datetime", &[0]),
    ("julianday", &[0]),
    ("unixepoch", &[0]),
    ("strftime", &[1]),
    ("timediff", &[0, 1]),
];
const OF_CLOCK: [(&str, &str); 3] = [
    ("current_date", "date"),
    ("current_time", "time"),
    ("current_timestamp", "datetime"),
];
/// What version 0 refused besides the functions above. Its commands may still be in a log.
const REFUSED_IN_VERSION_0: &str = "random randomblob changes total_changes last_insert_rowid";

/// The functions to which version 0 let a schema pass a wrong number of arguments.
const OF_FIXED_ARITY: &str = "random randomblob changes total_changes last_insert_rowid timediff \
    current_date current_time current_timestamp";

const ANY_ARITY: i32 = -1;

/// The time of the running command.
pub(crate) type Clock = Arc<Mutex<SystemTime>>;
/// A connection whose functions are SQLite's own.
type Plain = Arc<Mutex<Connection>>;

pub(crate) fn install(db: &Connection, version: u32, clock: &Clock) -> Result<()> {
    if version == 0 {
        let of_times = OF_TIMES.map(|it| it.0).into_iter();
        let names = of_times.chain(OF_CLOCK.map(|it| it.0));
        let mut names = names.chain(REFUSED_IN_VERSION_0.split(' '));
        return names.try_for_each(|name| refuse(db, name, ANY_ARITY));
    }
    let plain = Connection::open_in_memory()?;
    let deterministic = FunctionFlags::SQLITE_DETERMINISTIC;
    // A replacement keeps the arity, and whether a schema may call it. Otherwise, this connection
    // would accept a schema that no other can parse, and a function with an exact arity would take
    // precedence over its replacement.
    let select = "SELECT DISTINCT name, max(narg, -1), flags FROM pragma_function_list \
                  WHERE type = 's' AND flags & ? = 0";
    let describe = |row: &Row<'_>| <(String, i32, i32)>::try_from(row);
    for function in plain
        .prepare(select)?
        .query_map([deterministic.bits()], describe)?
    {
        let (name, arity, flags) = function?;
        let direct_only =
            FunctionFlags::from_bits_truncate(flags) & FunctionFlags::SQLITE_DIRECTONLY;
        refuse_with_flags(db, &name, arity, direct_only)?;
    }
    let plain = Arc::new(Mutex::new(plain));
    for (name, times) in OF_TIMES {
        let plain = plain.clone();
        let flags = FunctionFlags::SQLITE_UTF8 | deterministic;
        let arity = if name == "timediff" { 2 } else { ANY_ARITY };
        db.create_scalar_function(name, arity, flags, move |context: &mut Context<'_>| {
            let arguments = Vec::from_iter((0..context.len()).map(|at| context.get_raw(at)));
            if depends_on_host(&arguments, times) {
                return Err(refusal(&format!("{name} with 'now', 'localtime' or 'utc'")));
            }
            call(&plain, name, &arguments)
        })?;
    }
    for (name, format) in OF_CLOCK {
        let plain = plain.clone();
        let clock = clock.clone();
        db.create_scalar_function(name, 0, FunctionFlags::SQLITE_UTF8, move |_| {
            let now = *clock.lock();
            let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let arguments = [ValueRef::Real(seconds as f64), "unixepoch".into()];
            call(&plain, format, &arguments)
        })?;
    }
    Ok(())
}

/// Lets a connection parse a schema of version 0 that has a wrong number of arguments.
pub(crate) fn accept_schema(db: &Connection) -> Result<()> {
    if db.prepare("SELECT 1 FROM sqlite_schema").is_ok() {
        return Ok(());
    }
    let mut names = OF_FIXED_ARITY.split_whitespace();
    names.try_for_each(|name| refuse(db, name, ANY_ARITY))
}

/// Makes the writer accept what it would after a restart, whichever schemas it has seen before.
pub(crate) fn forget_earlier_schemas(db: &Connection) -> Result<()> {
    for name in OF_FIXED_ARITY.split_whitespace() {
        db.remove_function(name, ANY_ARITY)?;
    }
    db.execute_batch("PRAGMA writable_schema = RESET")?;
    accept_schema(db)
}

fn refuse(db: &Connection, name: &str, arity: i32) -> Result<()> {
    refuse_with_flags(db, name, arity, FunctionFlags::empty())
}

fn refuse_with_flags(db: &Connection, name: &str, arity: i32, flags: FunctionFlags) -> Result<()> {
    let subject = name.to_owned();
    let fail = move |_: &mut Context<'_>| Err::<bool, _>(refusal(&subject));
    db.create_scalar_function(name, arity, FunctionFlags::SQLITE_UTF8 | flags, fail)
}

fn refusal(subject: &str) -> Error {
    let remedy = "pass its value as a parameter, or use CURRENT_TIMESTAMP or RETURNING";
    Error::UserFunctionError(format!("{subject} would differ between replicas: {remedy}").into())
}

fn depends_on_host(arguments: &[ValueRef<'_>], times: &[usize]) -> bool {
    let is_any_of = |value: &ValueRef<'_>, words: &[&str]| {
        // SQLite reads a blob as text, and text up to its first zero byte.
        let bytes = value.as_bytes().unwrap_or_default();
        let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
        words
            .iter()
            .any(|it| text.eq_ignore_ascii_case(it.as_bytes()))
    };
    let is_now = |at: &usize| {
        let time = arguments.get(*at);
        time.is_none_or(|it| is_any_of(it, &["now", "subsec", "subsecond"]))
    };
    times.iter().any(is_now)
        || arguments
            .iter()
            .any(|it| is_any_of(it, &["localtime", "utc"]))
}

fn call(plain: &Plain, name: &str, arguments: &[ValueRef<'_>]) -> Result<Value> {
    let select = format!("SELECT {name}({})", vec!["?"; arguments.len()].join(","));
    let arguments = params_from_iter(arguments);
    let plain = plain.lock();
    plain.query_row(&select, arguments, |row| row.get(0))
}
