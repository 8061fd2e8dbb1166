//! Runs a client's SQL so that it has the same result on every replica.

use std::io;
use std::path::Path;

use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{Action, AuthContext, Authorization};
use rusqlite::types::Value;
use rusqlite::{Connection, Error, ErrorCode as Code, Statement};
use serde::{Deserialize, Serialize};

use crate::guard::{Guard, Rules, may_join_internal_table};
use crate::{functions, value};

/// A statement ends after this many steps of SQLite, because an endless one would stop the group.
const STEPS_MAX: i32 = 100_000_000;
const RESULT_BYTES_MAX: usize = 4 << 20;
/// Starts a text whose parameters are literals. It is no SQL, so no valid request with text
/// parameters starts like this.
const TYPED: &str = "TYPED;";

/// Statements that run as one transaction.
///
/// Parameters are text, and each statement starts at the first, until [`typed`](Self::typed) is
/// called. The program always calls it.
#[derive(Clone, Debug, Serialize, Deserialize, clap::Args)]
pub struct Sql {
    /// The statements, separated by semicolons.
    pub text: String,
    /// The values of `?1`, `?2` and so on, or of each `?` in turn: `7`, `0.5`, `NULL`, `X'0A'` or
    /// `'7'`. Anything else is text, also `1.10`: write `real:1.10` for that number.
    #[arg(allow_negative_numbers = true)]
    pub parameters: Vec<String>,
}

impl Sql {
    /// Makes the parameters literals of SQL, and lets each `?` take the next one.
    #[must_use]
    pub fn typed(mut self) -> Self {
        if !self.is_typed() {
            self.text.insert_str(0, TYPED);
            for parameter in &mut self.parameters {
                *parameter = value::disambiguate(parameter);
            }
        }
        self
    }

    fn is_typed(&self) -> bool {
        self.text.starts_with(TYPED)
    }

    fn plain_text(&self) -> &str {
        self.text.strip_prefix(TYPED).unwrap_or(&self.text)
    }

    /// Splits the text at each semicolon, also at those in strings and comments.
    fn statements(&self) -> impl Iterator<Item = &str> {
        self.plain_text()
            .split(';')
            .filter(|it| !it.trim().is_empty())
    }

    fn verbs(&self) -> impl Iterator<Item = &str> {
        self.statements()
            .filter_map(|it| it.split_whitespace().next())
    }

    /// Whether all statements start with `DELETE` or `DROP`. A comment, or a semicolon in a string,
    /// makes this false.
    pub(crate) fn only_deletes(&self) -> bool {
        self.verbs()
            .all(|it| it.eq_ignore_ascii_case("DELETE") || it.eq_ignore_ascii_case("DROP"))
    }
}

/// The rows of all statements, with each value as a literal of SQL, or the reason for the failure.
pub type Outcome = Result<Vec<Vec<String>>, String>;

pub(crate) fn db_error(error: Error) -> io::Error {
    io::Error::other(error)
}

/// Connects to the database in `directory`, and runs `setup`.
pub(crate) fn connect(directory: &Path, setup: &str) -> io::Result<Connection> {
    durable_files::create_dir_all(directory)?;
    let file = directory.join("db.sqlite");
    // SQLite would create it for all to read. Its other files get the mode of this one. Closing an
    // existing file would release the locks of this process's other connections.
    if !file.try_exists()? {
        durable_files::private_options()
            .write(true)
            .create_new(true)
            .open(&file)?;
    }
    let db = Connection::open(file).map_err(db_error)?;
    functions::accept_schema(&db).map_err(db_error)?;
    // A deferred foreign key would fail the whole batch at its commit.
    let setup = format!("PRAGMA foreign_keys = OFF; {setup}");
    db.execute_batch(&setup).map_err(db_error)?;
    Ok(db)
}

/// Returns an error only if this replica's storage has failed. Other failures are the outcome.
pub(crate) fn run(
    db: &mut Connection,
    rules: Rules,
    guard: &Guard,
    sql: &Sql,
) -> rusqlite::Result<Outcome> {
    let of_actions = guard.clone();
    db.authorizer(Some(move |it: AuthContext<'_>| {
        of_actions.authorize(rules, &it)
    }))?;
    let of_rows = guard.clone();
    let check_row = move |action, _: &str, _: &str, rowid| of_rows.check_rowid(action, rowid);
    db.update_hook((rules == Rules::Command).then_some(check_row))?;
    db.progress_handler(STEPS_MAX, Some(|| true))?;
    let outcome = run_statements(db, rules, guard, sql);
    db.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    db.update_hook(None::<fn(Action, &str, &str, i64)>)?;
    db.progress_handler(0, None::<fn() -> bool>)?;
    let seen = guard.seen.lock();
    if seen.has_changed_schema && rules != Rules::Query {
        // Plans depend on the cached schema and statistics, which must be those that a restarted
        // replica would read.
        db.execute_batch("PRAGMA writable_schema = RESET")?;
    }
    match (outcome, seen.refusal) {
        (Err(error), _) if rules != Rules::Query && !is_caused_by_statement(&error) => Err(error),
        (_, Some(reason)) => Ok(Err(format!("not authorized: {reason}"))),
        (Err(error), _) if error.sqlite_error_code() == Some(Code::OperationInterrupted) => Ok(
            Err("a statement has exceeded 100 million steps: split it".to_owned()),
        ),
        (outcome, None) => Ok(outcome.unwrap_or_else(|error| Err(error.to_string()))),
    }
}

/// Whether each replica gets this error. The writer touches no file before it commits, so "full"
/// means here that `AUTOINCREMENT` has run out of numbers.
fn is_caused_by_statement(error: &Error) -> bool {
    error.sqlite_error_code().is_none_or(|code| {
        matches!(
            code,
            Code::Unknown
                | Code::ConstraintViolation
                | Code::TypeMismatch
                | Code::TooBig
                | Code::ParameterOutOfRange
                | Code::AuthorizationForStatementDenied
                | Code::OperationInterrupted
                | Code::OperationAborted
                | Code::DatabaseLocked
                | Code::DiskFull
        )
    })
}

fn run_statements(
    db: &Connection,
    rules: Rules,
    guard: &Guard,
    sql: &Sql,
) -> rusqlite::Result<Outcome> {
    if sql.text.contains('\0') && rules != Rules::CommandOfVersion0 {
        return Ok(Err(
            "SQLite would stop at the zero byte: use char(0)".to_owned()
        ));
    }
    if rules == Rules::Command && may_join_internal_table(&sql.text) {
        return Ok(Err(
            "USING and NATURAL could read a column that differs between replicas: use ON"
                .to_owned(),
        ));
    }
    let text = match rules {
        Rules::CommandOfVersion0 => &sql.text,
        _ => sql.plain_text(),
    };
    let mut statements = rusqlite::Batch::new(db, text);
    let mut result = Vec::new();
    let mut bytes = 0;
    let mut used_parameters = 0;
    while let Some(mut statement) = statements.next()? {
        if statement.is_explain() != 0 && rules == Rules::Command {
            return Ok(Err(
                "EXPLAIN differs between replicas: send it as a query".to_owned()
            ));
        }
        let parameters = parameters(&statement, sql, &mut used_parameters);
        let mut rows = statement.query(rusqlite::params_from_iter(parameters))?;
        while let Some(row) = rows.next()? {
            let values = (0..).map_while(|column| row.get_ref(column).ok());
            let row = Vec::from_iter(values.map(value::literal));
            bytes += row.iter().map(|value| value.len() + 4).sum::<usize>();
            if bytes > RESULT_BYTES_MAX {
                return Ok(Err("the result exceeds 4 MiB: use LIMIT".to_owned()));
            }
            result.push(row);
        }
        guard.seen.lock().is_dropping = false;
    }
    if sql.is_typed() && used_parameters < sql.parameters.len() {
        let given = sql.parameters.len();
        return Ok(Err(format!(
            "the statements use {used_parameters} of {given} parameters"
        )));
    }
    Ok(Ok(result))
}

/// Returns a statement's parameters. Those without a number follow the `used` ones.
fn parameters(statement: &Statement<'_>, sql: &Sql, used: &mut usize) -> Vec<Value> {
    let count = statement.parameter_count();
    let all = sql.parameters.iter();
    if !sql.is_typed() {
        return all.take(count).cloned().map(Value::Text).collect();
    }
    let mut names = (1..=count).filter_map(|index| statement.parameter_name(index));
    let has_numbers = names.any(|name| name.starts_with('?'));
    let first = if has_numbers { 0 } else { *used };
    *used = (first + count).max(*used);
    all.skip(first)
        .take(count)
        .map(|it| value::parse(it))
        .collect()
}
