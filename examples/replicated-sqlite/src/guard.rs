//! Refuses the statements that would leave the database file or the open transaction, or would see
//! how this replica stores its pages.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::hooks::{self, AuthAction as Action, AuthContext, Authorization};
use rusqlite::{Connection, Result};

/// These pragmas depend only on the schema and the rows. `ALTER TABLE` uses some of them.
const PRAGMAS: &str = "table_info table_xinfo table_list index_list index_info index_xinfo \
    foreign_key_list foreign_key_check quick_check integrity_check user_version";

/// Lists each table with rowids, and a query that tells whether it has the largest. With `temp`, no
/// table of a user can hide the function.
const LARGEST_ROWIDS: &str = r#"
    SELECT name, format(
        'SELECT EXISTS (SELECT 1 FROM main."%w" WHERE _rowid_ = 9223372036854775807)', name)
    FROM temp.pragma_table_list WHERE schema = 'main' AND type = 'table' AND NOT wr"#;
const TEMPORARY: &str = "temporary objects are not replicated";
const RANDOM_ROWIDS: &str =
    "after the largest rowid, SQLite picks rowids at random: use a smaller one for that row";

/// Whose statements run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rules {
    Query,
    Command,
    /// A command that the log has stored under version 0.
    CommandOfVersion0,
}

/// What SQLite's hooks have seen of the statements of one request.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    pub(crate) refusal: Option<&'static str>,
    pub(crate) has_changed_schema: bool,
    /// Whether the current statement drops a table or an index.
    pub(crate) is_dropping: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    pub(crate) seen: Arc<Mutex<Seen>>,
    /// The tables that have the largest rowid, which only version 0 has accepted.
    pub(crate) full_tables: Arc<[String]>,
}

impl Guard {
    /// Returns a guard for the next request.
    pub(crate) fn renew(&self) -> Self {
        Self {
            seen: Arc::default(),
            full_tables: self.full_tables.clone(),
        }
    }

    /// Returns a guard that knows the full tables of `db`.
    pub(crate) fn of(db: &Connection) -> Result<Self> {
        let mut full_tables = Vec::new();
        let mut tables = db.prepare(LARGEST_ROWIDS)?;
        for table in tables.query_map([], |row| <(String, String)>::try_from(row))? {
            let (name, select) = table?;
            if db.query_row(&select, [], |row| row.get(0))? {
                full_tables.push(name);
            }
        }
        Ok(Self {
            seen: Arc::default(),
            full_tables: full_tables.into(),
        })
    }

    pub(crate) fn authorize(&self, rules: Rules, context: &AuthContext<'_>) -> Authorization {
        let seen = &mut *self.seen.lock();
        match context.action {
            // The number of the node's records depends on this replica's batches.
            Action::Analyze {
                table_name: "raft_checkpoint",
            } => return Authorization::Ignore,
            Action::Analyze { .. } => seen.has_changed_schema = true,
            Action::DropTable { .. } | Action::DropIndex { .. } => seen.is_dropping = true,
            Action::Insert { table_name } if self.full_tables.iter().any(|it| it == table_name) => {
                seen.refusal = Some(RANDOM_ROWIDS);
                return Authorization::Deny;
            }
            Action::Insert { table_name }
            | Action::Update { table_name, .. }
            | Action::Delete { table_name } => {
                seen.has_changed_schema |= table_name.starts_with("sqlite_");
            }
            _ => {}
        }
        let Some(reason) = reason_to_refuse(rules, context, seen.is_dropping) else {
            return Authorization::Allow;
        };
        seen.refusal = Some(reason);
        Authorization::Deny
    }

    pub(crate) fn check_rowid(&self, change: hooks::Action, rowid: i64) {
        if rowid == i64::MAX && change != hooks::Action::SQLITE_DELETE {
            self.seen.lock().refusal = Some(RANDOM_ROWIDS);
        }
    }
}

/// Whether a text may join one of SQLite's or the node's tables by the names of its columns. SQLite
/// reads those columns without asking the authorizer.
pub(crate) fn may_join_internal_table(text: &str) -> bool {
    let has_any = |names: &[&str]| {
        let mut words = text.split(|it: char| !it.is_alphanumeric() && it != '_');
        words.any(|word| names.iter().any(|name| word.eq_ignore_ascii_case(name)))
    };
    has_any(&[
        "sqlite_master",
        "sqlite_schema",
        "raft_checkpoint",
        "dbstat",
    ]) && has_any(&["natural", "using"])
}

fn reason_to_refuse(
    rules: Rules,
    context: &AuthContext<'_>,
    is_dropping: bool,
) -> Option<&'static str> {
    let table = match context.action {
        Action::Read {
            table_name: "sqlite_master",
            column_name: "rootpage",
        } if rules == Rules::Command && !is_dropping => {
            return Some("page numbers differ between replicas");
        }
        // SQLite reports `CREATE TRIGGER temp.name` only as a new row of the temporary schema.
        Action::Insert { .. }
            if rules == Rules::Command && context.database_name == Some("temp") =>
        {
            return Some(TEMPORARY);
        }
        Action::Read { table_name, .. }
        | Action::Insert { table_name }
        | Action::Update { table_name, .. }
        | Action::Delete { table_name }
        | Action::CreateIndex { table_name, .. }
        | Action::CreateTrigger { table_name, .. }
        | Action::AlterTable { table_name, .. } => table_name,
        Action::Pragma { pragma_name, .. } => {
            let is_listed = PRAGMAS
                .split(' ')
                .any(|it| it.eq_ignore_ascii_case(pragma_name));
            let is_allowed = is_listed && rules != Rules::CommandOfVersion0;
            return (!is_allowed).then_some("this pragma concerns only one replica");
        }
        Action::Transaction { .. } | Action::Savepoint { .. } => {
            return Some("the statements of a request are one transaction already");
        }
        Action::Attach { .. } => return Some("other databases are not replicated"),
        Action::CreateVtable { .. } => return Some("virtual tables are not replicated"),
        _ if context.database_name == Some("temp") => return Some(TEMPORARY),
        _ => return None,
    };
    // SQLite passes on the name as it was typed if no column is read. Version 0 has missed that.
    let is_named = |name: &&str| match rules {
        Rules::CommandOfVersion0 => table == *name,
        _ => table.eq_ignore_ascii_case(name),
    };
    let differs = ["raft_checkpoint", "dbstat"].iter().any(is_named);
    differs.then_some("this table differs between replicas")
}
