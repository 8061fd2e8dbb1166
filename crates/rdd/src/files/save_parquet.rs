//! Saves datasets as Parquet, through Arrow.

use std::path::Path;

use arrow_array::ArrayRef;
use arrow_schema::{DataType, FieldRef, Fields, Schema, SchemaRef};
use parquet::arrow::{ArrowSchemaConverter, parquet_to_arrow_schema};
use parquet::errors::ParquetError;

use crate::data::Data;
use crate::files::file_system::Location;
use crate::files::kept_files::{check_columns, check_kept_files};
use crate::files::listing::InputFile;
use crate::files::parquet::builder::{Builder, OutputSchema, no_columns_error};
use crate::files::parquet::chunks::io_error;
use crate::files::parquet::format::ParquetFormat;
use crate::files::parquet::input::ParquetInput;
use crate::files::parquet::output::ParquetOutput;
use crate::files::parquet::trace::Shape;
use crate::files::parquet::whole_columns::WholeColumns;
use crate::files::row_type::names_match;
use crate::files::save::{PARQUET_SUFFIX, PartRows, write_error};
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;
use crate::row::is_derived_row;
use crate::storage::batch::{BATCH_LENGTH, Batcher, Reader, for_each_owned};
use crate::storage::size::deep_size;
use crate::storage::task::Halt;

/// The rows that are turned into columns at a time, unless they reach [`COLUMN_BATCH_BYTES`].
const COLUMN_BATCH_ROWS: usize = 8 << 10;
const COLUMN_BATCH_BYTES: usize = 2 << 20;

impl<T: Data> Rdd<T> {
    /// Like [`Self::save_as_parquet`], but derives the schema from `T`, with one column per field.
    /// [`ParquetFormat`] lists the types of the columns.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the destination exists, `T` has no fixed columns, or a row
    /// contains `Some(None)` or a value that its column cannot hold. A derived row with a `Decimal`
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
        let (mut shape, sample) =
            Shape::of::<T>().map_err(|cause| write_error(&location, &no_columns_error(&cause)))?;
        // Only the data has a value of a field whose parser accepts no sample.
        let sample = match sample {
            None => self.first()?,
            sample => sample,
        };
        if let Some(sample) = &sample {
            shape.refine(sample);
        }
        let schema = OutputSchema::new(shape, format, is_derived_row::<T>())
            .map_err(|error| write_error(&location, &error))?;
        check_kept_files(&self.context, &location, &|file| {
            let Ok(old) = ParquetInput::for_arrow(file).and_then(|it| it.plain_schema()) else {
                return Ok(());
            };
            check_column_types(&location, file, &old, &schema.arrow())
        })?;
        self.save_parts(&location, PARQUET_SUFFIX, move |rows, part, failed| {
            let failed = |error: ParquetError| failed(io_error(error));
            let mut output = ParquetOutput::new(schema.arrow(), rows, part);
            let mut write = |builder: &mut Builder<'_>| output.write(builder.take_columns()?);
            let (mut builder, mut bytes) = (schema.builder(), 0);
            let code = WholeColumns::<T>::of_type();
            rows.for_each_slice(|rows| {
                let pushed = match &code {
                    Some(code) => code.write(&mut builder, rows),
                    None => rows.iter().try_for_each(|row| builder.push(row)),
                };
                pushed.map_err(|error| failed(ParquetError::External(error.into())))?;
                bytes += rows.iter().map(deep_size).sum::<usize>();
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

    /// Saves the dataset in a new directory, with one Snappy-compressed file per partition
    /// (`part-00000.parquet` and so on).
    ///
    /// `columns` converts a batch of elements to the columns of `schema`. The directory appears
    /// atomically, as for [`Self::save_as_text_file`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the directory exists, or the columns do not fit the schema.
    #[track_caller]
    pub fn save_as_parquet(
        &self,
        directory: impl AsRef<Path>,
        schema: SchemaRef,
        columns: impl Fn(&[T]) -> Vec<ArrayRef> + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.context.warn_unchecked(&columns);
        self.save_parquet(&directory.into(), schema, columns)
    }

    /// Like [`Self::save_as_parquet`], but writes objects under the prefix `name`.
    ///
    /// # Errors
    ///
    /// If the job fails, the columns do not fit the schema, or there are objects below `name`
    /// already.
    #[cfg(feature = "object-store")]
    #[track_caller]
    pub fn save_as_parquet_objects(
        &self,
        objects: &crate::Objects,
        name: &str,
        schema: SchemaRef,
        columns: impl Fn(&[T]) -> Vec<ArrayRef> + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.context.warn_unchecked(&columns);
        self.save_parquet(&objects.location(name), schema, columns)
    }

    fn save_parquet(
        &self,
        location: &Location,
        schema: SchemaRef,
        columns: impl Fn(&[T]) -> Vec<ArrayRef> + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.save_parts(location, PARQUET_SUFFIX, move |rows, part, failed| {
            let failed = |error: ParquetError| failed(io_error(error));
            let mut output = ParquetOutput::new(schema.clone(), rows, part);
            in_large_batches(rows, &mut |batch| {
                for rows in batch.chunks(BATCH_LENGTH) {
                    output.write(columns(rows)).map_err(failed)?;
                }
                Ok(())
            })?;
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

/// Reads a partition in full-size batches, because each conversion to Arrow has a fixed cost.
fn in_large_batches<T: Data>(rows: &PartRows<'_, T>, reader: Reader<'_, T>) -> Result<(), Halt> {
    let mut sink = |batch: Vec<T>| reader(&batch);
    let mut out = Batcher::large(&mut sink);
    rows.for_each_batch(&mut |batch| for_each_owned(batch, |value| out.push(value)))?;
    out.flush()
}
