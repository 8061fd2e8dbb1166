//! Matches the columns of each file to the row type. The driver does so first, from the footers.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, ErrorKind};

use super::column::Column;
use super::input::ParquetInput;
use super::kind::{Kind, Opaque};
use crate::Row;
use crate::files::condition::{Test, Tree};
use crate::files::file_system::{invalid_data, map_concurrently, with_path};
use crate::files::layout::{Form, Layout, Origin, ROOT, Slot, invalid_input, missing_column};
use crate::files::listing::InputFile;
use crate::row::schema::Leaf;

/// Bounds the number of files whose columns are in memory at once.
const FILES_PER_ROUND: usize = 256;
const ATTEMPTS: usize = 4;

/// The columns of one file that the row type reads.
pub(super) struct RowColumns {
    /// A struct of these columns, followed by the directories.
    pub(super) root: Column,
    /// Their indexes in the file.
    pub(super) read: Vec<usize>,
}

impl RowColumns {
    pub(super) fn bind(file: &InputFile, stored: &[Column], layout: &Layout) -> io::Result<Self> {
        let names = Vec::from_iter(stored.iter().map(|column| column.name.as_str()));
        let directories = &file.partition_columns;
        let origins = match layout[ROOT].form {
            Form::Struct => layout.origins(file, &names)?,
            Form::Tuple if layout[ROOT].members.len() == stored.len() => {
                (0..stored.len()).map(Origin::Stored).collect()
            }
            Form::Map => {
                let added = (0..directories.len())
                    .filter(|it| !names.contains(&directories[*it].name.as_str()));
                (0..stored.len())
                    .map(Origin::Stored)
                    .chain(added.map(Origin::Directory))
                    .collect()
            }
            _ => {
                return Err(invalid_data(format!(
                    "the columns {names:?} do not fit the type: read them into a struct with these names"
                )));
            }
        };
        let mut read = Vec::new();
        let mut children = Vec::new();
        let mut constants = Vec::new();
        for origin in &origins {
            match *origin {
                Origin::Stored(index) => {
                    read.push(index);
                    children.push(stored[index].clone());
                }
                Origin::Directory(index) => {
                    constants.push(Column::of_directory(&directories[index]));
                }
                Origin::Absent => {}
            }
        }
        if read.is_empty() && origins.contains(&Origin::Absent) && !names.is_empty() {
            return Err(invalid_data(format!(
                "the columns {names:?} match no field: read them into a struct with these names"
            )));
        }
        children.append(&mut constants);
        let mut root = Column::new("", Kind::Struct, children);
        bind(&mut root, layout, ROOT)?;
        Ok(Self { root, read })
    }
}

/// Prepares `column` and its members for the field in `slot`. Types that do not fit at all are
/// reported by the first row.
pub(super) fn bind(column: &mut Column, layout: &Layout, slot: usize) -> io::Result<()> {
    let own = &layout[slot];
    match (own.form, column.kind) {
        (Form::Struct, Kind::Struct) => return bind_struct(column, layout, slot),
        (Form::Tuple, Kind::Struct) => {
            column.members = (0..column.children.len()).map(Some).collect();
            let mut pairs = column.children.iter_mut().zip(&own.members);
            return pairs.try_for_each(|(child, member)| bind(child, layout, *member));
        }
        (Form::Map, Kind::Struct) => {
            return column
                .children
                .iter_mut()
                .try_for_each(|child| bind(child, layout, own.members[1]));
        }
        (Form::Map, Kind::Map) => {
            let mut pairs = column.children[0].children.iter_mut().zip(&own.members);
            return pairs.try_for_each(|(child, member)| bind(child, layout, *member));
        }
        (Form::List, Kind::List | Kind::Map) => {
            return bind(&mut column.children[0], layout, own.members[0]);
        }
        // The members of a tuple may differ, so the elements keep the types that they have.
        (Form::Tuple, Kind::List) if !column.children[0].children.is_empty() => {
            return own.members.first().map_or(Ok(()), |first| {
                bind(&mut column.children[0], layout, *first)
            });
        }
        _ => {}
    }
    bind_leaf(column, own);
    Ok(())
}

fn bind_leaf(column: &mut Column, slot: &Slot) {
    column.path.clone_from(&slot.path);
    column.has_few_values =
        matches!(slot.leaf(), Some(Leaf::Label | Leaf::Char)) && !slot.has_parser;
    if let Some(unit) = column
        .kind
        .unit_name()
        .filter(|_| slot.leaf().is_some_and(Leaf::is_integer))
    {
        column.counted_unit = Some(unit);
        column.false_timestamps = None;
        column.kind = if column.kind == Kind::Int96 {
            Kind::Int96Micros
        } else {
            Kind::Signed
        };
    }
}

fn bind_struct(column: &mut Column, layout: &Layout, slot: usize) -> io::Result<()> {
    // A struct with the field `metadata` asks for the encoded form.
    let is_variant = column
        .children
        .iter()
        .any(|it| it.opaque == Some(Opaque::Variant));
    if is_variant && layout.member_named(slot, "metadata").is_none() {
        return Err(invalid_data(
            Opaque::Variant.error().in_column(&layout[slot].path),
        ));
    }
    let names = Vec::from_iter(column.children.iter().map(|child| child.name.clone()));
    column.members = layout.match_columns(slot, &names)?;
    for (member, child) in layout[slot].members.iter().zip(&column.members) {
        match child {
            Some(child) => bind(&mut column.children[*child], layout, *member)?,
            None if layout[*member].may_be_absent => {
                column.absent = Some(Column::new("", Kind::Null, Vec::new()).into());
            }
            None => return Err(missing_column(&layout[*member], &names)),
        }
    }
    Ok(())
}

#[derive(Clone, Default, Row)]
pub(crate) struct DatasetSchema {
    /// The indices of the listed files whose directories may meet the condition.
    pub(crate) files: Vec<usize>,
    /// The errors of the files that could not be examined. They fail the reading task.
    unreadable: BTreeMap<OsString, String>,
}

/// What the files of a dataset must agree on.
#[derive(Default)]
struct Agreement {
    /// The columns of the first file. A tuple needs the same ones in all files.
    first_names: Option<Vec<String>>,
    /// For each field that gets a count of time, its unit and the first file with that.
    units: BTreeMap<String, (&'static str, String)>,
}

impl Agreement {
    fn check(&mut self, file: &InputFile, stored: &[Column], layout: &Layout) -> io::Result<()> {
        let names = Vec::from_iter(stored.iter().map(|column| column.name.clone()));
        layout.check_columns(file, &names)?;
        let in_file = |error| with_path(&file.path, &error);
        let first_names = self.first_names.get_or_insert_with(|| names.clone());
        if layout[ROOT].form == Form::Tuple && *first_names != names {
            return Err(in_file(invalid_data(format!(
                "the columns {names:?} differ from those of the first file: read them into a struct"
            ))));
        }
        let root = RowColumns::bind(file, stored, layout)
            .map_err(in_file)?
            .root;
        let mut pending = vec![&root];
        while let Some(column) = pending.pop() {
            pending.extend(&column.children);
            let Some(own) = column.counted_unit.filter(|_| !column.path.is_empty()) else {
                continue;
            };
            let first = (own, file.path.display().to_string());
            let (unit, other) = self.units.entry(column.path.clone()).or_insert(first);
            if own != *unit {
                return Err(in_file(invalid_data(format!(
                    "column {} counts {own} here, but {unit} in {other}: read it as a date or a \
                     time, or read these files as separate datasets",
                    column.path
                ))));
            }
        }
        Ok(())
    }
}

impl DatasetSchema {
    pub(crate) fn resolve(
        files: &[InputFile],
        layout: &Layout,
        condition: &Tree<Test>,
    ) -> io::Result<Self> {
        let mut schema = Self::default();
        let mut agreement = Agreement::default();
        let directories = files.iter().flat_map(|file| &file.partition_columns);
        let mut all_names = BTreeSet::from_iter(directories.map(|it| it.name.clone()));
        // A stored column hides the directory of its name, so excluded files are examined too.
        for (round, files) in files.chunks(FILES_PER_ROUND).enumerate() {
            let footers = map_concurrently(files, &|file| io::Result::Ok(read_columns(file)))?;
            for (index, (file, columns)) in files.iter().zip(footers).enumerate() {
                let names = Vec::from_iter(columns.iter().flatten().map(|column| &column.name));
                all_names.extend(names.iter().copied().cloned());
                let may_match = |test: &Test| {
                    let is_stored = test.position(&names, layout).is_some();
                    io::Result::Ok(is_stored || test.on_directories(file, layout)? != Some(false))
                };
                if !condition.holds(&may_match)? {
                    continue;
                }
                schema.files.push(round * FILES_PER_ROUND + index);
                match columns {
                    Ok(columns) => agreement.check(file, &columns, layout)?,
                    Err(error) => drop(
                        schema
                            .unreadable
                            .insert(file.path.clone().into(), error.to_string()),
                    ),
                }
            }
        }
        let all_names = Vec::from_iter(all_names);
        let check_exists = |test: &Test| match test.position(&all_names, layout) {
            None if agreement.first_names.is_some() => Err(invalid_input(format!(
                "the condition's column {} is in no file: use one of {all_names:?}",
                test.column
            ))),
            _ => Ok(true),
        };
        condition.holds(&check_exists)?;
        Ok(schema)
    }

    /// Opens one of the files, and returns its top-level columns.
    pub(super) fn open(&self, file: &InputFile) -> io::Result<(ParquetInput, Vec<Column>)> {
        if let Some(error) = self.unreadable.get(file.path.as_os_str()) {
            return Err(invalid_data(error.clone()));
        }
        let input = ParquetInput::open(file)?;
        let columns = input.columns();
        Ok((input, columns))
    }
}

fn read_columns(file: &InputFile) -> io::Result<Vec<Column>> {
    let read = std::panic::AssertUnwindSafe(|| {
        // No later attempt of a task repeats this request, so failures of storage are retried here.
        let mut result = ParquetInput::open(file);
        for _ in 1..ATTEMPTS {
            if result
                .as_ref()
                .is_err_and(|error| error.kind() != ErrorKind::InvalidData)
            {
                result = ParquetInput::open(file);
            }
        }
        Ok(result?.columns())
    });
    std::panic::catch_unwind(read).unwrap_or_else(|_| Err(invalid_data("the footer is damaged")))
}
