//! Hashes what a database stores. It evaluates none of the users' expressions, which could fail.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result};
use twox_hash::XxHash3_64;

/// Lists a query for each table. A virtual column has the value 2 in `hidden`. The rowid is left
/// out if the result would exceed SQLite's 2,000 columns. With `temp`, no table of a user can hide
/// a function.
const SELECTS: &str = r#"
    SELECT format('SELECT %s%s FROM main."%w" NOT INDEXED',
        group_concat(format('"%w"', c.name), ',' ORDER BY c.cid),
        iif(t.wr OR count(*) >= 2000, '', ', _rowid_'), t.name)
    FROM temp.pragma_table_list AS t, temp.pragma_table_xinfo(t.name, 'main') AS c
    WHERE t.schema = 'main' AND t.type = 'table' AND c.hidden != 2
        AND t.name NOT IN ('raft_checkpoint', 'sqlite_schema')
    GROUP BY t.name
    UNION ALL VALUES ('SELECT sql FROM sqlite_schema'), ('PRAGMA user_version')"#;

/// Sums the hashes of all rows, in whichever order SQLite returns them.
pub(crate) fn of(db: &Connection) -> Result<u64> {
    let mut sum = 0u64;
    for select in db.prepare(SELECTS)?.query_map([], |row| row.get(0))? {
        let select: String = select?;
        let of_table = XxHash3_64::oneshot(select.as_bytes());
        let mut statement = db.prepare(&select)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let values = (0..).map_while(|column| row.get_ref(column).ok());
            sum = sum.wrapping_add(values.fold(of_table, add_value));
        }
    }
    Ok(sum)
}

fn add_value(hash: u64, value: ValueRef<'_>) -> u64 {
    let add = |kind: u64, bytes: &[u8]| XxHash3_64::oneshot_with_seed(hash ^ kind, bytes);
    match value {
        ValueRef::Null => add(0, &[]),
        ValueRef::Integer(number) => add(1, &number.to_le_bytes()),
        ValueRef::Real(number) => add(2, &number.to_le_bytes()),
        ValueRef::Text(bytes) => add(3, bytes),
        ValueRef::Blob(bytes) => add(4, bytes),
    }
}
