//! A column of a file, with the values of the current batch.

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use arrow_array::cast::AsArray;
use arrow_array::types::{
    ByteViewType, Decimal128Type, Decimal256Type, Float16Type, Float32Type, Float64Type, Int32Type,
};
use arrow_array::{Array, ArrayRef, GenericByteViewArray, StringArray, StringViewArray};
use arrow_buffer::{ArrowNativeType, NullBuffer, OffsetBuffer, ScalarBuffer, i256};
use arrow_schema::{DataType, Field};
use parquet::schema::types::ColumnDescPtr;
use rdd_types::digits::Digits;

use super::dialect::FalseTimestamps;
use super::kind::{Kind, Opaque};
use crate::files::partition_columns::PartitionColumn;
use crate::row::access::Integers;
use crate::row::value::{Result, RowError, Value};

/// Texts as codes of a dictionary.
#[derive(Clone)]
pub(super) struct Coded {
    pub(super) codes: ScalarBuffer<i32>,
    pub(super) texts: StringArray,
    /// The texts in the type of their field. Many batches have the same dictionary.
    pub(super) converted: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// The values, if they are stored as integers that fit 64 bits. A `u64` keeps its bits.
#[derive(Clone)]
enum StoredIntegers {
    Narrow(ScalarBuffer<i32>),
    Wide(ScalarBuffer<i64>),
}

#[derive(Clone)]
pub(crate) struct Column {
    pub(super) name: String,
    pub(super) kind: Kind,
    /// The index among the file's leaf columns, if this is one.
    pub(super) leaf: Option<usize>,
    /// The fields of a struct, or the elements of a list, or the entries of a map.
    pub(super) children: Vec<Self>,
    /// The unit of time that its values count, if its field gets them as integers.
    pub(super) counted_unit: Option<&'static str>,
    pub(super) opaque: Option<Opaque>,
    pub(super) false_timestamps: Option<FalseTimestamps>,
    directory: Option<String>,

    /// The path of the field that reads this leaf.
    pub(super) path: String,
    /// Whether that field is converted faster from a dictionary.
    pub(super) has_few_values: bool,
    /// For a struct, the child that each member of its field reads.
    pub(super) members: Vec<Option<usize>>,
    /// A column of nulls, if a member has no child.
    pub(super) absent: Option<Box<Self>>,

    /// A bound for the size of one value.
    pub(super) row_bytes: usize,
    /// Includes the nulls of enclosing structs.
    pub(super) nulls: Option<NullBuffer>,
    integers: Option<StoredIntegers>,
    pub(super) floats: ScalarBuffer<f64>,
    pub(super) texts: Option<StringViewArray>,
    pub(super) coded: Option<Coded>,
    offsets: OffsetBuffer<i32>,
    /// The values of the rarer types.
    others: Option<ArrayRef>,
}

impl Column {
    pub(super) fn new(name: &str, kind: Kind, children: Vec<Self>) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            leaf: None,
            children,
            counted_unit: None,
            opaque: None,
            false_timestamps: None,
            directory: None,
            path: String::new(),
            has_few_values: false,
            members: Vec::new(),
            absent: None,
            row_bytes: 0,
            nulls: None,
            integers: None,
            floats: ScalarBuffer::default(),
            texts: None,
            coded: None,
            offsets: OffsetBuffer::new_empty(),
            others: None,
        }
    }

    /// `leaves` yields the leaf columns with their indices, depth first.
    pub(super) fn of(
        field: &Field,
        leaves: &mut dyn Iterator<Item = (usize, &ColumnDescPtr)>,
        recorded_units: &[Option<&'static str>],
        opaque: &[Option<Opaque>],
    ) -> Self {
        let (kind, children) = match field.data_type() {
            DataType::Struct(fields) => (Kind::Struct, &fields[..]),
            DataType::List(item) => (Kind::List, std::slice::from_ref(item)),
            DataType::Map(entries, _) => (Kind::Map, std::slice::from_ref(entries)),
            data_type => {
                let (index, leaf) = leaves
                    .next()
                    .expect("the field was derived from the leaves");
                let kind = Kind::of_leaf(data_type, leaf);
                return Self {
                    opaque: opaque[index],
                    leaf: Some(index),
                    counted_unit: recorded_units
                        .get(index)
                        .and_then(|it| it.filter(|_| kind == Kind::Signed)),
                    ..Self::new(field.name(), kind, Vec::new())
                };
            }
        };
        let children = children
            .iter()
            .map(|child| Self::of(child, leaves, recorded_units, opaque));
        Self::new(field.name(), kind, children.collect())
    }

    pub(super) fn of_directory(directory: &PartitionColumn) -> Self {
        let kind = directory
            .value
            .as_ref()
            .map_or(Kind::Null, |_| Kind::Directory);
        Self {
            directory: directory.value.clone(),
            ..Self::new(&directory.name, kind, Vec::new())
        }
    }

    /// Loads the first fields of a struct.
    pub(super) fn load_fields<'a>(&mut self, arrays: impl Iterator<Item = &'a ArrayRef>) {
        self.row_bytes = 0;
        for (child, array) in self.children.iter_mut().zip(arrays) {
            child.load(array, self.nulls.as_ref());
            self.row_bytes = self.row_bytes.saturating_add(child.row_bytes);
        }
    }

    /// Takes the values of a batch.
    pub(super) fn load(&mut self, array: &ArrayRef, outer_nulls: Option<&NullBuffer>) {
        self.nulls = NullBuffer::union(array.nulls(), outer_nulls).filter(|it| it.null_count() > 0);
        self.others = Some(array.clone());
        self.row_bytes = size_of::<i64>();
        match array.data_type() {
            DataType::Struct(_) => self.load_fields(array.as_struct().columns().iter()),
            DataType::List(_) => {
                self.load_elements(array.as_list().offsets(), array.as_list::<i32>().values());
            }
            DataType::Map(..) => {
                let entries: ArrayRef = Arc::new(array.as_map().entries().clone());
                self.load_elements(array.as_map().offsets(), &entries);
            }
            DataType::Utf8View => {
                self.row_bytes = longest(self.texts.insert(array.as_string_view().clone()));
            }
            DataType::Dictionary(..) => self.load_codes(array),
            DataType::BinaryView => self.row_bytes = longest(array.as_binary_view()),
            DataType::FixedSizeBinary(length) => self.row_bytes = length.as_usize(),
            DataType::Float16 => {
                let halves = array.as_primitive::<Float16Type>().values();
                self.floats = halves.iter().map(|value| value.to_f64()).collect();
            }
            DataType::Float32 => {
                let singles = array.as_primitive::<Float32Type>().values();
                self.floats = singles.iter().copied().map(f64::from).collect();
            }
            DataType::Float64 => self.floats = array.as_primitive::<Float64Type>().values().clone(),
            _ => self.integers = integers(array),
        }
    }

    fn load_codes(&mut self, array: &ArrayRef) {
        let array = array.as_dictionary::<Int32Type>();
        let texts = array.values().as_string::<i32>().clone();
        let is_same = |old: &Coded| {
            old.texts.values().ptr_eq(texts.values()) && old.texts.offsets().ptr_eq(texts.offsets())
        };
        let converted = self.coded.take().filter(is_same).map(|old| old.converted);
        self.coded = Some(Coded {
            codes: array.keys().values().clone(),
            texts,
            converted: converted.unwrap_or_default(),
        });
    }

    fn load_elements(&mut self, offsets: &OffsetBuffer<i32>, elements: &ArrayRef) {
        self.offsets = offsets.clone();
        self.children[0].load(elements, None);
        self.row_bytes = self.children[0]
            .row_bytes
            .saturating_mul(offsets.lengths().max().unwrap_or(0));
    }

    #[inline(always)]
    pub(super) fn is_null(&self, row: usize) -> bool {
        self.kind == Kind::Null || self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    pub(super) fn null_count(&self) -> usize {
        self.nulls.as_ref().map_or(0, NullBuffer::null_count)
    }

    #[inline]
    pub(super) fn integers(&self) -> Option<Integers<'_>> {
        Some(match self.integers.as_ref()? {
            StoredIntegers::Narrow(integers) => Integers::Narrow(integers),
            StoredIntegers::Wide(integers) => Integers::Wide(integers),
        })
    }

    /// Returns the rows of the child that make up a list or map.
    pub(super) fn elements(&self, row: usize) -> Range<usize> {
        self.offsets[row].as_usize()..self.offsets[row + 1].as_usize()
    }

    /// Returns a single value, or fails if it is null or nested.
    #[inline]
    pub(super) fn value(&self, row: usize) -> Result<Value<'_>> {
        let value = self.stored_value(row)?;
        self.false_timestamps
            .map_or(Ok(()), |timestamps| timestamps.check(value))?;
        Ok(value)
    }

    #[inline]
    pub(super) fn stored_value(&self, row: usize) -> Result<Value<'_>> {
        if self.is_null(row) {
            return Err(RowError::null());
        }
        match self.integers() {
            Some(Integers::Narrow(integers)) => Ok(self.kind.integer(integers[row].into())),
            Some(Integers::Wide(integers)) => Ok(self.kind.integer(integers[row])),
            None if let Some(texts) = &self.texts => Ok(Value::Text(texts.value(row))),
            None => self.other_value(row),
        }
    }

    fn other_value(&self, row: usize) -> Result<Value<'_>> {
        if let Some(coded) = &self.coded {
            return Ok(Value::Text(coded.texts.value(coded.codes[row].as_usize())));
        }
        Ok(match (self.kind, &self.others) {
            (Kind::Directory, _) => Value::Text(self.directory.as_deref().unwrap_or_default()),
            (Kind::List | Kind::Map | Kind::Struct, _) | (_, None) => {
                return Err(self.mismatch(row, "a single value"));
            }
            (Kind::Float64, _) => Value::Float64(self.floats[row]),
            #[expect(clippy::cast_possible_truncation, reason = "it was widened from f32")]
            (Kind::Float32, _) => Value::Float32(self.floats[row] as f32),
            (Kind::Boolean, Some(array)) => Value::Boolean(array.as_boolean().value(row)),
            (Kind::Decimal { scale }, Some(array)) => {
                match array.as_primitive_opt::<Decimal128Type>() {
                    Some(array) => Value::Decimal(Digits {
                        digits: array.value(row),
                        scale,
                    }),
                    None => narrowed(array.as_primitive::<Decimal256Type>().value(row), scale)?,
                }
            }
            (kind, Some(array)) => match array.as_binary_view_opt() {
                Some(array) => kind.bytes(array.value(row)),
                None => kind.bytes(array.as_fixed_size_binary().value(row)),
            },
        })
    }

    #[cold]
    pub(super) fn mismatch(&self, row: usize, target: &str) -> RowError {
        let source = match self.kind {
            _ if self.is_null(row) => return RowError::null(),
            Kind::List => "a list",
            Kind::Map => "a map",
            Kind::Struct => "a struct",
            _ => {
                return self
                    .value(row)
                    .map_or_else(|error| error, |value| value.mismatch(target));
            }
        };
        RowError::schema(format!(
            "{source} does not convert to {target}: use a matching type"
        ))
    }
}

/// Converts a decimal of up to 76 digits, of which 38 may be significant.
fn narrowed(digits: i256, scale: u8) -> Result<Value<'static>> {
    let number = Digits::parse(&format!("{digits}e-{scale}"));
    let too_long =
        || RowError::value("the decimal has over 38 digits: cast it when you write the file");
    number.map(Value::Decimal).ok_or_else(too_long)
}

fn longest(array: &GenericByteViewArray<impl ByteViewType>) -> usize {
    // A small dictionary is a good bound, and saves a pass over the values.
    let bound = match array.data_buffers().iter().map(|buffer| buffer.len()).max() {
        None => 0,
        Some(small @ ..=256) => small,
        _ => array.lengths().max().unwrap_or(0) as usize,
    };
    size_of::<String>() + bound
}

fn integers(array: &dyn Array) -> Option<StoredIntegers> {
    fn stored<N: ArrowNativeType>(array: &dyn Array) -> ScalarBuffer<N> {
        let data = array.to_data();
        ScalarBuffer::new(data.buffers()[0].clone(), data.offset(), data.len())
    }
    fn widened<N: ArrowNativeType + Into<W>, W: ArrowNativeType>(
        array: &dyn Array,
    ) -> ScalarBuffer<W> {
        stored::<N>(array)
            .iter()
            .map(|value| (*value).into())
            .collect()
    }
    use StoredIntegers::{Narrow, Wide};
    Some(match array.data_type() {
        DataType::Int8 => Narrow(widened::<i8, _>(array)),
        DataType::Int16 => Narrow(widened::<i16, _>(array)),
        DataType::UInt8 => Narrow(widened::<u8, _>(array)),
        DataType::UInt16 => Narrow(widened::<u16, _>(array)),
        DataType::Int32 | DataType::Date32 | DataType::Time32(_) => Narrow(stored(array)),
        DataType::UInt32 => Wide(widened::<u32, _>(array)),
        DataType::Int64
        | DataType::UInt64
        | DataType::Decimal64(..)
        | DataType::Time64(_)
        | DataType::Timestamp(..) => Wide(stored(array)),
        DataType::Decimal128(..) => {
            let wide = stored::<i128>(array);
            let narrow: Option<Vec<_>> = wide.iter().map(|it| i64::try_from(*it).ok()).collect();
            Wide(narrow?.into())
        }
        _ => return None,
    })
}
