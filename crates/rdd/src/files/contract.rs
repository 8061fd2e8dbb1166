//! Checks on the driver that the input has a column for each field.
//!
//! A reader takes a missing column for null, so a misspelled `Option` would go unnoticed.

use std::io::{self, ErrorKind};

use crate::data::Data;
use crate::files::file_system::{invalid_data, with_path};
use crate::files::listing::InputFile;
use crate::files::row_type::{FieldInfo, names_match};
use crate::row::is_derived_row;

pub(crate) struct Contract {
    /// For each field that needs a column, its name and its aliases.
    required: Vec<Vec<&'static str>>,
    /// The paths of the nested fields that may be absent.
    #[cfg_attr(not(feature = "parquet"), expect(dead_code))]
    optional: Vec<String>,
}

impl Contract {
    /// Returns the contract of `T`, in which the columns `optional` may be absent.
    pub(crate) fn of<T: Data>(optional: &[String]) -> io::Result<Self> {
        // A field of a serde type may have a default, which cannot be seen here.
        let is_derived = is_derived_row::<T>();
        let fields = FieldInfo::all::<T>();
        for column in optional {
            let outer = column.split_once('.').map(|(outer, _)| outer);
            let is_nested = fields
                .iter()
                .any(|it| outer.is_some_and(|name| it.has_name(name)));
            let problem = match fields.iter().find(|field| field.has_name(column)) {
                None if is_nested => continue,
                None => "is no field of the row type: correct it",
                Some(field) if is_derived && !field.is_option() => "is no Option: make it one",
                Some(_) => continue,
            };
            let message = format!("may_be_absent names {column}, which {problem}");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        let required = fields
            .into_iter()
            .filter(|field| !optional.iter().any(|column| field.has_name(column)));
        Ok(Self {
            required: required.map(|field| field.names).collect(),
            optional: optional.to_vec(),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.required.is_empty()
    }

    /// Checks that `file` may lack the nested field at `path`.
    #[cfg(feature = "parquet")]
    pub(crate) fn check_absent(&self, file: &InputFile, path: &str) -> io::Result<()> {
        if self.optional.iter().any(|optional| optional == path) {
            return Ok(());
        }
        Err(missing_column(file, path))
    }

    /// Checks a file that has the columns `stored`.
    pub(crate) fn check_file(&self, file: &InputFile, stored: &[String]) -> io::Result<()> {
        let has_column = |field: &str| stored.iter().any(|name| names_match(name, field));
        self.check(file, &has_column, &format!("its columns are {stored:?}"))
    }

    /// Checks a file of JSON. `keys` are those of some first rows.
    pub(crate) fn check_keys(&self, file: &InputFile, keys: &[String]) -> io::Result<()> {
        let has_key = |field: &str| keys.iter().any(|key| key == field);
        let found = format!("the first rows have the keys {keys:?}");
        self.check(file, &has_key, &found)
    }

    fn check(
        &self,
        file: &InputFile,
        is_stored: &dyn Fn(&str) -> bool,
        found: &str,
    ) -> io::Result<()> {
        let has_column = |field: &&str| {
            let mut directories = file.partition_columns.iter();
            is_stored(field) || directories.any(|column| names_match(&column.name, field))
        };
        let mut required = self.required.iter();
        match required.find(|names| !names.iter().any(has_column)) {
            Some(names) => {
                let column = format!("{}; {found:.500}", names.join(" or "));
                Err(missing_column(file, &column))
            }
            None => Ok(()),
        }
    }
}

fn missing_column(file: &InputFile, column: &str) -> io::Error {
    let message = format!(
        "no column {column}: correct the field's name, or pass it to ReadOptions::may_be_absent"
    );
    with_path(&file.path, &invalid_data(message))
}
