//! Conditions on columns, with which readers skip directories, row groups and rows.

use std::cmp::Ordering;
use std::io;

use rdd_types::{Date, Decimal, Label, LocalTimestamp, Text, Time, Timestamp};

use crate::Row;
use crate::files::file_system::{invalid_data, with_path};
use crate::files::layout::{Form, Layout, invalid_input, names_match};
use crate::files::listing::InputFile;
use crate::row::schema::Leaf;
use crate::row::value::{Result, RowError, Value};

/// A condition on top-level columns, for [`ReadOptions::filter`](crate::ReadOptions::filter).
///
/// If the row type has a field for the column, the condition keeps the rows that
/// [`Rdd::filter`](crate::Rdd::filter) would keep: the column and the literal are both converted to
/// the field's type. Otherwise they are compared in the column's type, or in the literal's if the
/// column is text. As in SQL, a null meets no comparison, not even [`Self::ne`]. As in Rust, NaN
/// meets only [`Self::ne`].
///
/// ```
/// use rdd::{Condition, ReadOptions};
///
/// let winter = Condition::ge("month", 12).or(Condition::le("month", 2));
/// let options = ReadOptions::default().filter(winter.and(Condition::is_in("land", ["DE", "AT"])));
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Condition(pub(crate) Tree<Test>);

macro_rules! comparisons {
    ($($name:ident $operator:ident $words:literal)*) => {$(
        #[doc = concat!("Holds if the column is ", $words, " `value`.")]
        pub fn $name(column: &str, value: impl Into<Literal>) -> Self {
            Self::test(column, Predicate::Compare(Operator::$operator, value.into()))
        }
    )*};
}

impl Condition {
    comparisons! {
        eq Equal "equal to"
        ne NotEqual "different from"
        lt Less "less than"
        le LessOrEqual "at most"
        gt Greater "greater than"
        ge GreaterOrEqual "at least"
    }

    /// Holds if the column equals one of `values`.
    pub fn is_in(column: &str, values: impl IntoIterator<Item = impl Into<Literal>>) -> Self {
        Self(Tree::Any(
            values
                .into_iter()
                .map(|value| Self::eq(column, value).0)
                .collect(),
        ))
    }

    /// Holds if the column is null, or is missing from the file.
    pub fn is_null(column: &str) -> Self {
        Self::test(column, Predicate::IsNull(true))
    }

    /// Holds if the column has a value.
    pub fn is_not_null(column: &str) -> Self {
        Self::test(column, Predicate::IsNull(false))
    }

    /// Holds if both conditions hold.
    pub fn and(self, other: Self) -> Self {
        let mut parts = match self.0 {
            Tree::All(parts) => parts,
            first => vec![first],
        };
        parts.push(other.0);
        Self(Tree::All(parts))
    }

    /// Holds if at least one of the conditions holds.
    pub fn or(self, other: Self) -> Self {
        let mut parts = match self.0 {
            Tree::Any(parts) => parts,
            first => vec![first],
        };
        parts.push(other.0);
        Self(Tree::Any(parts))
    }

    fn test(column: &str, predicate: Predicate) -> Self {
        Self(Tree::Leaf(Test {
            column: column.to_owned(),
            field: None,
            predicate,
        }))
    }
}

/// The value with which a [`Condition`] compares a column.
///
/// Numbers, booleans, characters, text, dates, times and UUIDs convert to it.
#[derive(Clone, Debug, Row)]
pub struct Literal {
    pub(crate) leaf: Leaf,
    /// Converts to the value exactly.
    text: String,
}

macro_rules! literals {
    ($($leaf:expr => $($type:ty),*;)*) => {$($(
        impl From<$type> for Literal {
            fn from(value: $type) -> Self {
                Self { leaf: $leaf, text: value.to_string() }
            }
        }
    )*)*};
}

literals! {
    Leaf::Boolean => bool;
    Leaf::Decimal => i8, i16, i32, i64, i128, isize, u8, u16, u32, u64, usize, Decimal;
    Leaf::Float32 => f32;
    Leaf::Float64 => f64;
    Leaf::Text => char, &str, &String, String, Text, Label;
    Leaf::Date => Date, chrono::NaiveDate;
    Leaf::Time => Time, chrono::NaiveTime;
    Leaf::LocalTimestamp => LocalTimestamp, chrono::NaiveDateTime;
    Leaf::Timestamp => Timestamp, chrono::DateTime<chrono::Utc>, chrono::DateTime<chrono::FixedOffset>;
}

#[cfg(feature = "rust_decimal")]
literals! { Leaf::Decimal => rust_decimal::Decimal; }

#[cfg(feature = "uuid")]
literals! { Leaf::Uuid => uuid::Uuid; }

/// There is no negation, so a tree that fails with some leaves assumed true fails in any case.
#[derive(Clone, Debug, Row)]
pub(crate) enum Tree<T> {
    Leaf(T),
    All(Vec<Self>),
    Any(Vec<Self>),
}

impl<T> Tree<T> {
    pub(crate) fn leaves(&mut self) -> Vec<&mut T> {
        match self {
            Self::Leaf(leaf) => vec![leaf],
            Self::All(parts) | Self::Any(parts) => {
                parts.iter_mut().flat_map(Self::leaves).collect()
            }
        }
    }

    /// Evaluates every leaf, so that an error does not depend on the other leaves.
    pub(crate) fn holds<E>(&self, f: &dyn Fn(&T) -> Result<bool, E>) -> Result<bool, E> {
        match self {
            Self::Leaf(leaf) => f(leaf),
            Self::All(parts) => parts
                .iter()
                .try_fold(true, |all, part| Ok(all & part.holds(f)?)),
            Self::Any(parts) => parts
                .iter()
                .try_fold(false, |any, part| Ok(any | part.holds(f)?)),
        }
    }
}

impl Tree<Test> {
    /// Evaluates the condition for a format in which only directories can be tested.
    pub(crate) fn selects(&self, file: &InputFile, layout: &Layout) -> io::Result<bool> {
        self.holds(&|test| {
            test.on_directories(file, layout)?.ok_or_else(|| {
                let message = format!(
                    "no directory is named {}=...: only Parquet has conditions on stored columns, \
                     so use Rdd::filter",
                    test.column
                );
                with_path(&file.path, &invalid_input(message))
            })
        })
    }
}

#[derive(Clone, Debug, Row)]
pub(crate) struct Test {
    pub(crate) column: String,
    /// The slot of the row's field for this column, if it has one.
    pub(crate) field: Option<usize>,
    pub(crate) predicate: Predicate,
}

#[derive(Clone, Debug, Row)]
pub(crate) enum Predicate {
    Compare(Operator, Literal),
    IsNull(bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Row)]
pub(crate) enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Operator {
    #[inline]
    pub(crate) fn accepts(self, order: Option<Ordering>) -> bool {
        order.map_or(self == Self::NotEqual, |order| match self {
            Self::Equal => order.is_eq(),
            Self::NotEqual => order.is_ne(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
        })
    }
}

impl Test {
    /// Finds the tested field, and checks that the literal suits it.
    pub(crate) fn resolve(&mut self, layout: &Layout, files: &[InputFile]) -> io::Result<()> {
        self.field = layout.field_for(&self.column);
        let refusal = |problem: &dyn std::fmt::Display| {
            invalid_input(format!("the condition on {}: {problem}", self.column))
        };
        if let Some(field) = self.field {
            if layout[field].has_parser || layout[field].has_default {
                return Err(refusal(
                    &"the field has a parser or a default: use Rdd::filter",
                ));
            }
            return self
                .comparison(layout, None)
                .map(drop)
                .map_err(|error| refusal(&error));
        }
        // A directory has no type. It has that of its values if a text literal has it too.
        let directories = files.iter().flat_map(|file| &file.partition_columns);
        let tested = directories.filter(|it| names_match(&it.name, &self.column));
        let values = Vec::from_iter(tested.filter_map(|it| it.value.as_deref()));
        if let Predicate::Compare(_, literal) = &mut self.predicate
            && literal.leaf == Leaf::Text
            && !values.is_empty()
        {
            let all = || values.iter().copied().chain([literal.text.as_str()]);
            // A code such as `007` is no number.
            if all().all(|text| text.parse::<i64>().is_ok_and(|it| it.to_string() == text)) {
                literal.leaf = Leaf::Decimal;
            } else if all().all(|text| Value::Text(text).to_local().is_ok()) {
                literal.leaf = Leaf::LocalTimestamp;
            }
        }
        Ok(())
    }

    /// Returns the comparison, or `None` for a test for null. `stored` is the column's own type,
    /// unless that is text.
    pub(crate) fn comparison<'a>(
        &self,
        layout: &'a Layout,
        stored: Option<Leaf>,
    ) -> Result<Option<Comparison<'a>>> {
        let Predicate::Compare(operator, literal) = &self.predicate else {
            return Ok(None);
        };
        let mut scratch = Vec::new();
        let mut value = Value::Text(&literal.text).to_leaf(literal.leaf, &mut scratch)?;
        let slot = self.field.map(|field| &layout[field]);
        let leaf = match slot.map(|slot| slot.form) {
            None => stored.unwrap_or(literal.leaf),
            Some(Form::Leaf(leaf)) => leaf,
            Some(Form::Enum) if matches!(operator, Operator::Equal | Operator::NotEqual) => {
                Leaf::Text
            }
            Some(_) => {
                return Err(RowError::schema(
                    "the field cannot be compared so: use Rdd::filter",
                ));
            }
        };
        if let Some(zone) = slot.and_then(|slot| slot.rule.as_ref()?.zone) {
            value = zone.apply(value)?;
        }
        if leaf.is_text() && literal.leaf != Leaf::Text {
            return Err(value.mismatch("text"));
        }
        let mut comparison = Comparison {
            operator: *operator,
            leaf,
            layout,
            field: self.field,
            constant: None,
            text: Vec::new(),
        };
        // An integer is compared with a fraction exactly.
        let own_leaf = if leaf.is_integer() {
            Leaf::Decimal
        } else {
            leaf
        };
        match comparison.to_field(value, own_leaf, &mut Vec::new())? {
            Value::Text(text) => comparison.text = text.into(),
            Value::Bytes(bytes) => comparison.text = bytes.into(),
            other => comparison.constant = other.without_borrow(),
        }
        Ok(Some(comparison))
    }

    /// Returns the position of the tested column, which is the one that its field reads.
    pub(crate) fn position<S: AsRef<str>>(&self, names: &[S], layout: &Layout) -> Option<usize> {
        let is_exact = |name: &str| {
            self.field
                .map_or(name == self.column, |it| layout[it].has_exact_name(name))
        };
        let exact = names.iter().position(|name| is_exact(name.as_ref()));
        exact.or_else(|| {
            names
                .iter()
                .position(|name| self.is_about(name.as_ref(), layout))
        })
    }

    pub(crate) fn is_about(&self, column: &str, layout: &Layout) -> bool {
        match self.field {
            Some(_) => layout.field_for(column) == self.field,
            None => names_match(&self.column, column),
        }
    }

    /// Returns the result for the partition directory of this name, if the file is in one.
    pub(crate) fn on_directories(
        &self,
        file: &InputFile,
        layout: &Layout,
    ) -> io::Result<Option<bool>> {
        let names = Vec::from_iter(file.partition_columns.iter().map(|it| &it.name));
        let Some(index) = self.position(&names, layout) else {
            return Ok(None);
        };
        let holds = || match (
            &file.partition_columns[index].value,
            self.comparison(layout, None)?,
        ) {
            (Some(text), Some(comparison)) => comparison.accepts(Value::Text(text)),
            (value, _) => {
                Ok(matches!(self.predicate, Predicate::IsNull(it) if it == value.is_none()))
            }
        };
        let failed =
            |error: RowError| with_path(&file.path, &invalid_data(error.in_column(&self.column)));
        holds().map(Some).map_err(failed)
    }
}

/// Compares the values of a column with a literal.
pub(crate) struct Comparison<'a> {
    pub(crate) operator: Operator,
    /// The type in which they are compared.
    pub(crate) leaf: Leaf,
    layout: &'a Layout,
    field: Option<usize>,
    /// The literal, or `None` if it is `text`.
    pub(crate) constant: Option<Value<'static>>,
    pub(crate) text: Vec<u8>,
}

impl Comparison<'_> {
    /// Returns whether nothing but the type of the field decides what a stored value means.
    #[cfg(feature = "parquet")]
    pub(crate) fn is_plain(&self) -> bool {
        let slot = self.field.map(|field| &self.layout[field]);
        slot.is_none_or(|slot| slot.rule.is_none() && slot.form != Form::Enum)
    }

    fn to_field<'s>(
        &self,
        value: Value<'s>,
        leaf: Leaf,
        scratch: &'s mut Vec<u8>,
    ) -> Result<Value<'s>> {
        match self
            .field
            .filter(|field| self.layout[*field].form == Form::Enum)
        {
            Some(field) => Ok(Value::Integer(self.layout.variant(field, value)? as i128)),
            None => value.to_leaf(leaf, scratch),
        }
    }

    /// Orders the field that a stored value gives relative to the literal.
    pub(crate) fn order(&self, mut value: Value<'_>) -> Result<Option<Ordering>> {
        if let Some(rule) = self
            .field
            .and_then(|field| self.layout[field].rule.as_ref())
        {
            value = rule.apply(value)?;
        }
        Ok(
            match (
                self.to_field(value, self.leaf, &mut Vec::new())?,
                self.constant,
            ) {
                (own, Some(constant)) => own.compare(constant),
                (own, None) => own.to_bytes(&mut Vec::new())?.partial_cmp(&self.text[..]),
            },
        )
    }

    pub(crate) fn accepts(&self, value: Value<'_>) -> Result<bool> {
        Ok(self.operator.accepts(self.order(value)?))
    }
}
