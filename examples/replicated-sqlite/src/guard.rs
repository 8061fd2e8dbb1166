//! Refuses the statements that would leave the database file or the open transaction, or would see
//! how this replica stores its pages.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rusqlite::hooks::{AuthAction as Action, AuthContext, Authorization};

/// These pragmas depend only on the schema and the rows. `ALTER TABLE` uses some of them.
const PRAGMAS: &str = "table_info table_xinfo table_list index_list index_info index_xinfo \
    foreign_key_list foreign_key_check quick_check integrity_check user_version";

/// Whose statements run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rules {
    Query,
    Command,
    /// A command of a group in which a member has not run version 1 yet.
    CommandOfVersion0,
}

/// What SQLite's hooks have seen of the statements of one request.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) refusal: Option<&'static str>,
    pub(crate) has_changed_schema: bool,
    /// Whether the current statement drops a table or an index.
    pub(crate) is_dropping: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Guard(Arc<Mutex<Seen>>);

impl Guard {
    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn authorize(&self, rules: Rules, context: &AuthContext<'_>) -> Authorization {
        let seen = &mut *self.seen();
        match context.action {
            // The number of the node's records depends on this replica's batches.
            Action::Analyze {
                table_name: "raft_checkpoint",
            } => return Authorization::Ignore,
            Action::Analyze { .. } => seen.has_changed_schema = true,
            Action::DropTable { .. } | Action::DropIndex { .. } => seen.is_dropping = true,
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

    pub(crate) fn check_rowid(&self, rowid: i64) {
        if rowid == i64::MAX {
            self.seen().refusal = Some("after the largest rowid, SQLite picks rowids at random");
        }
    }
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
        _ if context.database_name == Some("temp") => {
            return Some("temporary objects are not replicated");
        }
        _ => return None,
    };
    matches!(table, "raft_checkpoint" | "dbstat").then_some("this table differs between replicas")
}
