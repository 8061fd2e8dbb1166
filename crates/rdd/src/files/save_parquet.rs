//! Saves datasets as Parquet, through Arrow.

use arrow_schema::{DataType, FieldRef, Fields, Schema};
use parquet::arrow::{ArrowSchemaConverter, parquet_to_arrow_schema};
use parquet::errors::ParquetError;

use crate::Row;
use crate::files::file_system::{Location, invalid_data};
use crate::files::kept_files::{check_columns, check_kept_files};
use crate::files::layout::{Layout, names_match};
use crate::files::listing::InputFile;
use crate::files::parquet::builder::Builder;
use crate::files::parquet::chunks::io_error;
use crate::files::parquet::format::ParquetFormat;
use crate::files::parquet::input::ParquetInput;
use crate::files::parquet::output::ParquetOutput;
use crate::files::parquet::shape::Shape;
use crate::files::save::{PARQUET_SUFFIX, write_error};
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;
use crate::row::total_size;

/// The rows that are turned into columns at a time, unless they reach [`COLUMN_BATCH_BYTES`].
const COLUMN_BATCH_ROWS: usize = 8 << 10;
const COLUMN_BATCH_BYTES: usize = 2 << 20;

impl<T: Row> Rdd<T> {
    /// Like [`Self::save_as_text_file`], but writes Parquet files, with one column for each field.
    /// [`ParquetFormat`] lists the types of the columns.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the destination exists, `T` has no fixed columns, or a row
    /// contains `Some(None)` or a value that its column cannot hold. A row with a `Decimal`
    /// needs [`ParquetFormat::decimals`].
    pub fn save_as_parquet_rows(&self, location: impl Into<Location>) -> Result<(), JobError> {
        self.save_as_parquet_rows_with(location, &ParquetFormat::default())
    }

    /// Like [`Self::save_as_parquet_rows`], but with stated types for some columns.
    ///
    /// # Errors
    ///
    /// As for [`Self::save_as_parquet_rows`], and if `format` names a column that `T` lacks.
    pub fn save_as_parquet_rows_with(
        &self,
        location: impl Into<Location>,
        format: &ParquetFormat,
    ) -> Result<(), JobError> {
        let location = location.into();
        let (types, decimals) = self.context.send((format.types.clone(), format.decimals));
        let format = ParquetFormat { types, decimals };
        let shape =
            Shape::of_rows(&Layout::of::<T>(), format).map_err(|it| write_error(&location, &it))?;
        check_kept_files(&self.context, &location, &|file| {
            let Ok(old) = ParquetInput::open(file).and_then(|it| it.plain_schema()) else {
                return Ok(());
            };
            check_column_types(&location, file, &old, &shape.arrow())
        })?;
        self.save_parts(&location, PARQUET_SUFFIX, move |rows, part, failed| {
            let invalid = |error| failed(invalid_data(error));
            let failed = |error: ParquetError| failed(io_error(error));
            let mut output = ParquetOutput::new(shape.arrow(), rows, part);
            let mut write = |builder: &mut Builder<'_>| output.write(builder.take_columns()?);
            let mut builder = Builder::new(rows.layout, &shape);
            let mut bytes = 0;
            rows.for_each_slice(|rows| {
                T::write_column(rows.iter(), &mut builder).map_err(invalid)?;
                bytes += total_size(rows);
                if builder.len() >= COLUMN_BATCH_ROWS || bytes > COLUMN_BATCH_BYTES {
                    bytes = 0;
                    write(&mut builder).map_err(failed)?;
                }
                Ok(())
            })?;
            write(&mut builder).map_err(failed)?;
            Ok(output.finish().map_err(failed)?)
        })
    }
}

/// Other readers convert all files to the types of one, and may round a value without a word.
fn check_column_types(
    location: &Location,
    file: &InputFile,
    old: &Schema,
    new: &Schema,
) -> Result<(), String> {
    let new = ArrowSchemaConverter::new().convert(new);
    let new = new.and_then(|stored| parquet_to_arrow_schema(&stored, None));
    let new = new.map_err(|error| error.to_string())?;
    check_fields("", old.fields(), new.fields())?;
    let [old, new] = [old, &new].map(|it| it.fields().iter().map(|it| &it.name()[..]).collect());
    check_columns(location, file, &old, &new)
}

fn check_fields(prefix: &str, old: &Fields, new: &Fields) -> Result<(), String> {
    for field in new {
        // Readers also match a name in another spelling, unless a column has just that name.
        let is_respelled = |kept: &&FieldRef| {
            names_match(kept.name(), field.name()) && new.find(kept.name()).is_none()
        };
        let exact = old.find(field.name()).map(|(_, kept)| kept);
        if let Some(kept) = exact.or_else(|| old.iter().find(is_respelled)) {
            let path = format!("{prefix}{}", field.name());
            check_type(&path, kept.data_type(), field.data_type())?;
        }
    }
    Ok(())
}

fn check_type(path: &str, old: &DataType, new: &DataType) -> Result<(), String> {
    match (old, new) {
        (DataType::Struct(old), DataType::Struct(new)) => {
            check_fields(&format!("{path}."), old, new)
        }
        (DataType::List(old), DataType::List(new))
        | (DataType::Map(old, _), DataType::Map(new, _)) => {
            check_type(path, old.data_type(), new.data_type())
        }
        _ => {
            let [old, new] = [old, new].map(logical_type);
            let differs = || format!("column {path} is {old}, and not {new}");
            (old == new).then_some(()).ok_or_else(differs)
        }
    }
}

/// Writers choose different widths for the same decimal.
fn logical_type(data_type: &DataType) -> String {
    match data_type {
        DataType::Decimal32(precision, scale)
        | DataType::Decimal64(precision, scale)
        | DataType::Decimal128(precision, scale)
        | DataType::Decimal256(precision, scale) => format!("Decimal({precision}, {scale})"),
        other => other.to_string(),
    }
}
