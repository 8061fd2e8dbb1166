//! Decides which files of an existing dataset a save keeps.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;

use checked_unpack::Compression;

use crate::Row;
use crate::files::commit_logs::is_log_entry;
use crate::files::partition_columns::{self, PartitionColumn};
use crate::files::pattern::is_hidden;
use crate::row::schema::Leaf;
use crate::row::value::{Value, Zone};

/// The start of the name of a file that holds only the columns of an empty, partitioned result.
pub(crate) const PLACEHOLDER_PREFIX: &str = "empty-";

#[derive(Clone, Copy, Debug, Default, PartialEq, Row)]
pub(crate) enum SaveMode {
    /// The destination must not exist.
    #[default]
    Create,
    Overwrite,
    Append,
    ReplacePartitions,
}

/// What becomes of the files of a dataset. All names are relative to it, with `/` between parts.
pub(crate) struct Update {
    pub(crate) kept: Vec<String>,
    #[cfg_attr(not(feature = "object-store"), expect(dead_code))]
    pub(crate) replaced: Vec<String>,
}

impl SaveMode {
    /// Divides the `old` files, given the `new` ones. Fails if the kept and the new files would
    /// not form one table.
    pub(crate) fn update(
        self,
        old: Vec<String>,
        new: &[&str],
        typed_columns: &[(String, Leaf)],
    ) -> io::Result<Update> {
        let values_of = |name: &str| partition_values(directory_of(name), typed_columns);
        let new_directories: HashSet<_> = new.iter().map(|name| values_of(name)).collect();
        let has_rows = !new.iter().all(|name| is_placeholder(name));
        let is_kept = |name: &String| match self {
            _ if is_placeholder(name) => false,
            // This summary of all footers would hide the new files from some readers.
            _ if name == "_metadata" => false,
            Self::Create | Self::Overwrite => false,
            Self::Append => true,
            Self::ReplacePartitions => {
                directory_of(name).is_empty() || !new_directories.contains(&values_of(name))
            }
        };
        if let Some(log) = old.iter().find_map(|name| commit_log_of(name)) {
            return Err(io::Error::other(format!(
                "it has the commit log {log}, whose readers would ignore new files: save elsewhere"
            )));
        }
        let (kept, replaced): (Vec<_>, _) = old.into_iter().partition(is_kept);
        if let Some(new) = new.first().filter(|_| has_rows)
            && let Some(other) = kept
                .iter()
                .find(|old| is_data(old) && layout(old) != layout(new))
        {
            return Err(io::Error::other(format!(
                "its file {other} has another format or other partition columns than {new}: save \
                 it as before, or overwrite it"
            )));
        }
        Ok(Update { kept, replaced })
    }
}

impl Update {
    /// Returns whether a new file is published. Other rows make a placeholder needless.
    pub(crate) fn needs(&self, name: &str) -> bool {
        !is_placeholder(name) || !self.kept.iter().any(|name| is_data(name))
    }
}

/// The error for a destination that a save must not change, since it may hold anything.
pub(crate) fn no_dataset_error() -> io::Error {
    let message = "the destination has no _SUCCESS, so it may be no complete dataset: create that \
                   file if it is one";
    io::Error::new(io::ErrorKind::AlreadyExists, message)
}

fn is_placeholder(name: &str) -> bool {
    name.starts_with(PLACEHOLDER_PREFIX) && name.contains("-part-") && !name.contains('/')
}

fn is_data(name: &str) -> bool {
    !name.split('/').any(is_hidden)
}

/// Returns the commit log that contains a file.
fn commit_log_of(name: &str) -> Option<&str> {
    let mut entries = name.split('/').zip(name.split('/').skip(1));
    let (log, _) = entries.find(|(directory, entry)| is_log_entry(directory, entry))?;
    Some(log)
}

fn directory_of(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// Returns the columns and values of a directory, in a form that is the same for all writers.
fn partition_values(
    directory: &str,
    typed_columns: &[(String, Leaf)],
) -> Vec<(String, Option<String>)> {
    let columns = partition_columns::parse(directory.split('/').map(OsStr::new));
    let normalize = |column: PartitionColumn| {
        let value = match typed_columns.iter().find(|(name, _)| *name == column.name) {
            Some((_, leaf)) => column.value.and_then(|text| normal_spelling(text, *leaf)),
            None => column.value,
        };
        (column.name, value)
    };
    columns.into_iter().map(normalize).collect()
}

/// Returns the same text for all spellings that a field reads as the same value. `None` is null.
fn normal_spelling(text: String, leaf: Leaf) -> Option<String> {
    if matches!(text.as_str(), "" | "NULL") {
        return None;
    }
    let mut scratch = Vec::new();
    let converted = Value::Text(&text)
        .to_leaf(leaf, &mut scratch)
        .or_else(|error| {
            // Spark writes an instant without its offset.
            let local = Value::Text(&text)
                .to_local()
                .ok()
                .filter(|_| leaf.is_instant());
            local
                .map(|time| Value::Timestamp(time, Zone::UTC))
                .ok_or(error)
        });
    let normal = converted.and_then(|value| Ok(value.to_text(&mut Vec::new())?.to_owned()));
    Some(match normal {
        Ok(number) if leaf == Leaf::Decimal && number.contains('.') => number
            .trim_end_matches('0')
            .trim_end_matches('.')
            .to_owned(),
        Ok(normal) => normal,
        Err(_) => text,
    })
}

/// Returns the partition columns of a file, and the extension of its format.
fn layout(name: &str) -> (Vec<&str>, &str) {
    let (directory, file) = name.rsplit_once('/').unwrap_or(("", name));
    let columns = directory.split('/').filter_map(|part| part.split_once('='));
    let uncompressed = match file.rsplit_once('.') {
        Some((stem, _)) if Compression::of_name(file.as_ref()).is_some() => stem,
        _ => file,
    };
    let extension = uncompressed.rsplit_once('.').map_or("", |(_, end)| end);
    (columns.map(|(column, _)| column).collect(), extension)
}
