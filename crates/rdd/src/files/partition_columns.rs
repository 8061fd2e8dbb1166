//! Hive-style partition columns, whose values are encoded in directory names such as `day=1`.

use std::ffi::OsStr;

use percent_encoding::percent_decode_str;

use crate::Row;

pub(crate) const HIVE_NULL: &str = "__HIVE_DEFAULT_PARTITION__";

#[derive(Clone, Row)]
pub(crate) struct PartitionColumn {
    pub(crate) name: String,
    pub(crate) value: Option<String>,
    /// Whether a condition relies on this value, so that no row may replace it.
    pub(crate) is_tested: bool,
}

pub(crate) fn stored_column_error(name: &str) -> String {
    format!(
        "the condition tests the directory {name}=..., but the file has that column too: \
         use Rdd::filter, or select directories with a pattern"
    )
}

/// Parses the partition columns from the directories in a file's path. If a column name occurs
/// twice, the innermost directory wins.
pub(crate) fn parse<'a>(directories: impl Iterator<Item = &'a OsStr>) -> Vec<PartitionColumn> {
    let unescape = |text: &str| {
        percent_decode_str(text)
            .decode_utf8()
            .map_or_else(|_| text.to_owned(), String::from)
    };
    let mut entered = Vec::new();
    for name in directories {
        if name == ".." {
            entered.pop();
        } else {
            entered.push(name);
        }
    }
    let mut columns: Vec<PartitionColumn> = Vec::new();
    for (name, value) in entered
        .iter()
        .filter_map(|name| name.to_str()?.split_once('='))
    {
        let (name, value) = (
            unescape(name),
            (value != HIVE_NULL).then(|| unescape(value)),
        );
        columns.retain(|column| column.name != name);
        columns.push(PartitionColumn {
            name,
            value,
            is_tested: false,
        });
    }
    columns
}
