//! The schema of a dataset, which the driver resolves from the footers of its files.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, ErrorKind};

use serde::{Deserialize, Serialize};

use super::column::Column;
use super::field_path::{Identify, Step};
use super::input::ParquetInput;
use super::kind::Kind;
use super::trace::{Form, Shape};
use crate::data::Data;
use crate::files::condition::{Test, Tree};
use crate::files::contract::Contract;
use crate::files::file_system::{invalid_data, map_concurrently};
use crate::files::listing::InputFile;
use crate::files::row_type::names_match;
use crate::row::is_derived_row;

/// Bounds the number of files whose columns are in memory at once.
const FILES_PER_ROUND: usize = 256;
const ATTEMPTS: usize = 4;

/// The units of columns, by their paths.
type Units = BTreeMap<Vec<String>, String>;

pub(crate) type FindShape = fn() -> Option<Shape>;

/// Tracing passes samples to a type's parsers, which released programs do not expect of a reader.
pub(crate) fn derived_shape<T: Data>() -> Option<Shape> {
    let traced = is_derived_row::<T>().then(Shape::of::<T>)?;
    traced.ok().map(|(shape, _)| shape)
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct DatasetSchema {
    /// The indices of the listed files whose directories may meet the condition.
    pub(crate) files: Vec<usize>,
    /// The columns of the first file. A tuple needs the same ones in all files.
    pub(crate) first_names: Option<Vec<String>>,
    /// The top-level columns of all files.
    names: BTreeSet<String>,
    /// For the path of each column that counts time, its units and the first file with each.
    units: BTreeMap<Vec<String>, BTreeMap<String, String>>,
    /// Each set of columns that count time and whose fields are unknown, and its first file.
    unresolved: BTreeMap<Units, String>,
    /// The errors of the files that this schema does not cover. They fail the reading task.
    unreadable: BTreeMap<OsString, String>,
}

impl DatasetSchema {
    pub(crate) fn resolve(
        files: &[InputFile],
        identify: Identify,
        condition: &Tree<Test>,
        contract: &Contract,
        find_shape: FindShape,
    ) -> io::Result<Self> {
        let shape = LazyCell::new(find_shape);
        let mut schema = Self::default();
        // A stored column hides the directory of its name, so excluded files are examined too.
        for (round, files) in files.chunks(FILES_PER_ROUND).enumerate() {
            let footers = map_concurrently(files, &|file| io::Result::Ok(read_columns(file)))?;
            for (index, (file, columns)) in files.iter().zip(footers).enumerate() {
                let names = columns.iter().flatten().map(|column| &column.name);
                schema.names.extend(names.clone().cloned());
                let may_match = |test: &Test| {
                    io::Result::Ok(
                        test.position(names.clone()).is_some()
                            || test.on_directories(file)? != Some(false),
                    )
                };
                if condition.holds(&may_match)? {
                    if let Ok(columns) = &columns {
                        contract.check_file(file, &Vec::from_iter(names.cloned()))?;
                        let mut missing = Vec::new();
                        let is_nested = columns.iter().any(|it| !it.children.is_empty());
                        if is_nested && let Some(shape) = &*shape {
                            find_missing_fields(shape, columns, "", &mut missing);
                        }
                        for path in missing {
                            contract.check_absent(file, &path)?;
                        }
                    }
                    schema.files.push(round * FILES_PER_ROUND + index);
                    schema.add(file, columns, identify);
                }
            }
        }
        let directories = files.iter().flat_map(|file| &file.partition_columns);
        schema
            .names
            .extend(directories.map(|directory| directory.name.clone()));
        if schema.first_names.is_some() {
            condition.holds(&|test| schema.check_exists(test))?;
        }
        Ok(schema)
    }

    fn check_exists(&self, test: &Test) -> io::Result<bool> {
        test.position(self.names.iter())
            .map(|_| true)
            .ok_or_else(|| {
                let message = format!(
                    "the condition's column {} is in no file: use one of {:?}",
                    test.column, self.names
                );
                io::Error::new(ErrorKind::InvalidInput, message)
            })
    }

    fn add(&mut self, file: &InputFile, columns: io::Result<Vec<Column>>, identify: Identify) {
        let mut columns = match columns {
            Ok(columns) => columns,
            Err(error) => {
                self.unreadable
                    .insert(file.path.clone().into(), error.to_string());
                return;
            }
        };
        let names = columns.iter().map(|column| column.name.clone());
        self.first_names.get_or_insert_with(|| names.collect());
        self.unresolved
            .entry(unresolved_units(&mut columns, identify))
            .or_insert_with(|| file.path.display().to_string());
        for_each_unit(
            members(&mut columns, Kind::Struct),
            &[],
            identify,
            &mut |key, _, unit, _| {
                let units = self.units.entry(key).or_default();
                units
                    .entry(unit.to_owned())
                    .or_insert_with(|| file.path.display().to_string());
            },
        );
    }

    /// Opens one of the files, and returns its top-level columns.
    pub(crate) fn open(
        &self,
        file: &InputFile,
        identify: Identify,
    ) -> io::Result<(ParquetInput, Vec<Column>)> {
        if let Some(error) = self.unreadable.get(file.path.as_os_str()) {
            return Err(invalid_data(error.clone()));
        }
        let input = ParquetInput::for_rows(file)?;
        let mut columns = input.columns();
        let unresolved = unresolved_units(&mut columns, identify);
        for_each_unit(
            members(&mut columns, Kind::Struct),
            &[],
            identify,
            &mut |key, _, own, leaf| {
                // Two units in one file belong to two columns with similar names.
                let conflict = self
                    .units
                    .get(&key)
                    .and_then(|units| units.iter().find(|(_, file)| Some(*file) != units.get(own)));
                if let Some((unit, other)) =
                    conflict.or_else(|| self.possible_alias(&key, &unresolved))
                {
                    let advice = if leaf.kind == Kind::Signed {
                        leaf.kind = Kind::Ambiguous;
                        "read these files as separate datasets"
                    } else {
                        "read it as a type of chrono or as a String, and not as a number"
                    };
                    let message = format!("it counts {own} here, but {unit} in {other}: {advice}");
                    leaf.unit_conflict = Some(message.into());
                }
            },
        );
        Ok((input, columns))
    }

    /// Returns the unit and the file of a column that may be an alias of `key`, but has another
    /// unit. Two names can be aliases only if neither file has both.
    fn possible_alias(&self, key: &[String], own: &Units) -> Option<(&String, &String)> {
        let own_unit = own.get(key)?;
        let mut others = self
            .unresolved
            .iter()
            .filter(|(units, _)| !units.contains_key(key));
        others.find_map(|(units, file)| {
            let (_, unit) = units
                .iter()
                .find(|(key, unit)| *unit != own_unit && !own.contains_key(*key))?;
            Some((unit, file))
        })
    }
}

fn unresolved_units(columns: &mut [Column], identify: Identify) -> Units {
    let mut units = Units::new();
    for_each_unit(
        members(columns, Kind::Struct),
        &[],
        identify,
        &mut |key, is_unresolved, unit, _| {
            units.extend(is_unresolved.then(|| (key, unit.to_owned())));
        },
    );
    units
}

fn read_columns(file: &InputFile) -> io::Result<Vec<Column>> {
    let read = std::panic::AssertUnwindSafe(|| {
        // No later attempt of a task repeats this request, so failures of storage are retried here.
        let mut result = ParquetInput::for_rows(file);
        for _ in 1..ATTEMPTS {
            if result
                .as_ref()
                .is_err_and(|error| error.kind() != ErrorKind::InvalidData)
            {
                result = ParquetInput::for_rows(file);
            }
        }
        Ok(result?.columns())
    });
    std::panic::catch_unwind(read).unwrap_or_else(|_| Err(invalid_data("the footer is damaged")))
}

/// Receives a leaf's key, whether its field is unknown, its unit and the leaf.
type UnitSink<'a> = &'a mut dyn FnMut(Vec<String>, bool, &str, &mut Column);

/// Calls `f` for each leaf that counts time. Columns of different files have the same key if the
/// same field is known to read them.
fn for_each_unit<'a>(
    columns: impl Iterator<Item = (Step, &'a mut Column)>,
    parent: &[Step],
    identify: Identify,
    f: UnitSink<'_>,
) {
    for (step, column) in columns {
        let mut path = [parent, &[step]].concat();
        if let Some(unit) = column.kind.unit_name().or(column.recorded_unit) {
            identify(&mut path);
            let fold = |step: &Step| step.name.replace([' ', '_', '-'], "").to_lowercase();
            let is_unresolved = path.iter().any(|step| step.is_unresolved);
            f(path.iter().map(fold).collect(), is_unresolved, unit, column);
            continue;
        }
        let members = match column.kind {
            Kind::Map => members(&mut column.children[0].children, Kind::Map),
            kind => members(&mut column.children, kind),
        };
        for_each_unit(members, &path, identify, f);
    }
}

/// The members of lists and maps are numbered, because writers give them different names.
fn members(columns: &mut [Column], parent: Kind) -> impl Iterator<Item = (Step, &mut Column)> {
    columns
        .iter_mut()
        .enumerate()
        .map(move |(position, column)| {
            let name = match parent {
                Kind::Struct => column.name.clone(),
                _ => position.to_string(),
            };
            (
                Step {
                    name,
                    position,
                    is_in_map: parent == Kind::Map,
                    is_unresolved: false,
                },
                column,
            )
        })
}

/// Adds the paths of the nested fields of the struct `shape` that have no column. `prefix` is empty
/// for the row itself, whose fields the contract checks.
fn find_missing_fields(shape: &Shape, columns: &[Column], prefix: &str, missing: &mut Vec<String>) {
    // The members of a tuple have numbers as names, and are matched by position.
    let is_named = |field: &&Shape| {
        !field
            .name
            .trim_start_matches('_')
            .starts_with(char::is_numeric)
    };
    for field in shape.children.iter().filter(is_named) {
        let aliases = shape
            .aliases
            .iter()
            .filter(|(_, name)| **name == field.name);
        let names = aliases.map(|(alias, _)| *alias).chain([&field.name[..]]);
        let has_name = |column: &&Column| names.clone().any(|it| names_match(it, &column.name));
        let path = format!("{prefix}{}", field.name);
        let Some(mut column) = columns.iter().find(has_name) else {
            missing.extend((!prefix.is_empty()).then_some(path));
            continue;
        };
        let mut field = field;
        while field.form == Form::List && column.kind == Kind::List {
            field = &field.children[0];
            column = &column.children[0];
        }
        if field.form == Form::Struct && column.kind == Kind::Struct {
            find_missing_fields(field, &column.children, &format!("{path}."), missing);
        }
    }
}
