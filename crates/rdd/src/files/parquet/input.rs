//! An open Parquet file, and the Arrow types in which its columns are decoded.

use std::io;
use std::sync::Arc;

use arrow_schema::{DataType, FieldRef, Fields};
use parquet::arrow::{ProjectionMask, parquet_to_arrow_field_levels, parquet_to_arrow_schema};
use parquet::basic::{ConvertedType, Encoding, Type as PhysicalType};
use parquet::errors::Result;
use parquet::file::metadata::ParquetMetaData;
use parquet::schema::types::{ColumnDescPtr, SchemaDescPtr, SchemaDescriptor, Type, TypePtr};

use super::batches::{Batches, RowGroup};
use super::chunks::io_error;
use super::column::Column;
use super::dialect;
use super::footer::read_footer;
use super::kind::{Opaque, recorded_unit};
use crate::files::listing::InputFile;

pub(crate) struct ParquetInput {
    file: InputFile,
    pub(super) metadata: ParquetMetaData,
    /// The schema for the decoder. It has the same leaves as the file's.
    schema: SchemaDescPtr,
    /// The types of the decoded arrays.
    fields: Fields,
}

impl ParquetInput {
    /// Opens the file to read the arrays that [`Column::load`] takes.
    pub(crate) fn open(file: &InputFile) -> io::Result<Self> {
        let metadata = read_footer(file).map_err(io_error)?;
        let root = metadata.file_metadata().schema_descr().root_schema_ptr();
        let schema = Arc::new(SchemaDescriptor::new(
            with_raw_leaves(&root).map_err(io_error)?,
        ));
        let arrow = parquet_to_arrow_schema(&schema, None).map_err(io_error)?;
        let mut leaves = schema.columns().iter();
        let fields = arrow
            .fields
            .iter()
            .map(|field| cheapest_type(field, &mut leaves))
            .collect();
        Ok(Self {
            file: file.clone(),
            metadata,
            schema,
            fields,
        })
    }

    /// Returns the types that the file has without its writer's hints for Arrow.
    pub(crate) fn plain_schema(&self) -> io::Result<arrow_schema::Schema> {
        let schema = self.metadata.file_metadata().schema_descr();
        parquet_to_arrow_schema(schema, None).map_err(io_error)
    }

    /// Makes the decoder return the codes of a top-level column of text, if it has dictionaries.
    pub(super) fn keep_dictionary(&mut self, index: usize, leaf: Option<usize>) {
        let has_dictionaries = |leaf: usize| {
            let mut chunks = self
                .metadata
                .row_groups()
                .iter()
                .map(|group| group.column(leaf));
            chunks.all(|chunk| {
                chunk
                    .encodings()
                    .any(|it| matches!(it, Encoding::RLE_DICTIONARY | Encoding::PLAIN_DICTIONARY))
            })
        };
        if *self.fields[index].data_type() == DataType::Utf8View
            && leaf.is_some_and(has_dictionaries)
        {
            let mut fields = self.fields.to_vec();
            let coded = DataType::Dictionary(DataType::Int32.into(), DataType::Utf8.into());
            fields[index] = fields[index].as_ref().clone().with_data_type(coded).into();
            self.fields = fields.into();
        }
    }

    /// Returns the top-level columns, without values.
    pub(crate) fn columns(&self) -> Vec<Column> {
        let (footer, mut units) = (self.metadata.file_metadata(), Vec::new());
        if let Ok(recorded) =
            parquet_to_arrow_schema(footer.schema_descr(), footer.key_value_metadata())
        {
            recorded.fields.filter_leaves(|_, leaf| {
                units.push(recorded_unit(leaf.data_type()));
                true
            });
        }
        let opaque = Opaque::of_leaves(footer.schema());
        let mut leaves = footer.schema_descr().columns().iter().enumerate();
        let mut columns: Vec<_> = self
            .fields
            .iter()
            .map(|field| Column::of(field, &mut leaves, &units, &opaque))
            .collect();
        dialect::adapt(&mut columns, footer);
        columns
    }

    /// Returns the number of rows in each row group.
    pub(crate) fn row_groups(&self) -> impl ExactSizeIterator<Item = u64> {
        self.metadata
            .row_groups()
            .iter()
            .map(|group| group.num_rows().unsigned_abs())
    }

    /// Reads the given columns of a row group, in file order. Columns are selected by index,
    /// because a name may contain dots.
    pub(crate) fn batches(
        &self,
        group: usize,
        columns: &[usize],
        max_rows: usize,
    ) -> io::Result<Batches<'_>> {
        // A group without leaves has no field.
        let mut roots = Vec::from_iter(
            (0..self.schema.num_columns()).map(|leaf| self.schema.get_column_root_idx(leaf)),
        );
        roots.dedup();
        let mask = ProjectionMask::roots(&self.schema, columns.iter().map(|column| roots[*column]));
        let group = RowGroup::open(&self.file, &self.metadata, group, &mask).map_err(io_error)?;
        parquet_to_arrow_field_levels(&self.schema, mask, Some(&self.fields))
            .and_then(|levels| Batches::new(group, levels, max_rows))
            .map_err(io_error)
    }
}

/// Declares INT96 and INTERVAL columns as 12 bytes, which are encoded alike. Arrow would drop
/// either the range or the nanoseconds of the former, and the months of the latter.
fn with_raw_leaves(node: &TypePtr) -> Result<TypePtr> {
    let info = node.get_basic_info();
    Ok(Arc::new(if node.is_group() {
        Type::GroupType {
            basic_info: info.clone(),
            fields: node
                .get_fields()
                .iter()
                .map(with_raw_leaves)
                .collect::<Result<_>>()?,
        }
    } else if node.get_physical_type() == PhysicalType::INT96
        || info.converted_type() == ConvertedType::INTERVAL
    {
        Type::primitive_type_builder(info.name(), PhysicalType::FIXED_LEN_BYTE_ARRAY)
            .with_repetition(info.repetition())
            .with_length(12)
            .build()?
    } else {
        return Ok(node.clone());
    }))
}

/// Chooses array types that need no copy: views share the bytes of pages and dictionaries, and
/// decimals keep their stored width. `leaves` yields the leaf columns, depth first.
fn cheapest_type(field: &FieldRef, leaves: &mut std::slice::Iter<'_, ColumnDescPtr>) -> FieldRef {
    let mut convert = |field| cheapest_type(field, leaves);
    let data_type = match field.data_type() {
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(convert).collect()),
        DataType::List(item) => DataType::List(convert(item)),
        DataType::Map(entries, is_sorted) => DataType::Map(convert(entries), *is_sorted),
        leaf => match (leaf, leaves.next().map(|leaf| leaf.physical_type())) {
            (DataType::Utf8, _) => DataType::Utf8View,
            (DataType::Binary, _) => DataType::BinaryView,
            (
                &DataType::Decimal128(precision, scale),
                Some(PhysicalType::INT32 | PhysicalType::INT64),
            ) => DataType::Decimal64(precision, scale),
            _ => leaf.clone(),
        },
    };
    field.as_ref().clone().with_data_type(data_type).into()
}
