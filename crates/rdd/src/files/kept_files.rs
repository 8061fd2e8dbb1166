//! Checks that the files which a save adds to a dataset fit those that it keeps.

use std::collections::BTreeSet;
use std::io;

use crate::files::file_system::{Location, SaveOptions, map_concurrently};
use crate::files::listing::{InputFile, Listing};
use crate::files::save::write_error;
use crate::files::save_mode::SaveMode;
use crate::plan::context::Context;
use crate::plan::job::JobError;

/// Calls `check` on the driver for each of the dataset's files, if the save may keep any. One file
/// cannot stand for the others, because it may lack some of their columns.
///
/// `check` returns why the new files would not fit. It accepts a file that is empty, or that it
/// cannot read because another save is replacing it.
pub(crate) fn check_kept_files(
    context: &Context,
    location: &Location,
    check: &(dyn Fn(&InputFile) -> Result<(), String> + Sync),
) -> Result<(), JobError> {
    let checked = context.on_driver(|| {
        if matches!(location.saving.mode, SaveMode::Create | SaveMode::Overwrite) {
            return Ok(());
        }
        let dataset = Location {
            saving: SaveOptions::default(),
            ..location.clone()
        };
        // The save itself reports a destination that is no dataset.
        let files = Listing::of_location(&dataset).map(|listing| listing.files);
        let files = files.unwrap_or_default();
        let checked = map_concurrently(&files, &|file| {
            check(file).map_err(|problem| {
                let path = file.path.display();
                io::Error::other(format!(
                    "in its file {path}, {problem}: save it as before, or overwrite it"
                ))
            })
        });
        checked.map(drop).map_err(|error| error.to_string())
    });
    checked.map_err(|message| write_error(location, &message))
}

/// Other readers take the columns of one file for those of all, and drop or invent values.
pub(crate) fn check_columns(
    location: &Location,
    file: &InputFile,
    old: &BTreeSet<&str>,
    new: &BTreeSet<&str>,
) -> Result<(), String> {
    // The commit compares the partition columns.
    let is_stored = |name: &&&str| {
        let is_old_partition = file.partition_columns.iter().any(|it| it.name == **name);
        let mut new_partitions = location.saving.partition_columns.iter();
        !is_old_partition && !new_partitions.any(|it| it == **name)
    };
    let others = Vec::from_iter(old.symmetric_difference(new).filter(is_stored));
    if others.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the columns differ from the new rows' by {others:?}"
    ))
}
