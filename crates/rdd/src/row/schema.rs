//! What a row type consists of. Checkpoints store it, so its encoding is a stored format.

use std::any::TypeId;

use crate::Row;

/// The structure of a type.
#[derive(Clone, Debug, PartialEq, Row)]
pub enum Schema {
    /// A single value.
    Leaf(Leaf),
    /// A value or null.
    Option(Box<Schema>),
    /// A sequence or a set.
    List(Box<Schema>),
    /// Keys and values.
    Map(Box<Schema>, Box<Schema>),
    /// Members without names.
    Tuple(Vec<Schema>),
    /// Members with names.
    Struct(Vec<Field>),
    /// Variants, each with its data.
    Enum(Vec<Field>),
    /// The value of a `Serde`.
    Foreign,
    /// A field that names its own parser.
    Parsed(Box<Schema>),
    /// A type with the derive, to which its members may refer.
    Derived(Box<Schema>),
    /// An enclosing [`Self::Derived`], counted from the outermost.
    Recursive(usize),
}

impl Schema {
    pub(crate) fn of<T: Row>() -> Self {
        T::describe(&mut Enclosing(Vec::new()))
    }
}

/// A field of a struct, or a variant of an enum.
#[derive(Clone, Debug, PartialEq, Row)]
pub struct Field {
    /// Its name, followed by its aliases.
    pub(crate) names: Vec<String>,
    pub(crate) schema: Schema,
    pub(crate) has_default: bool,
}

impl Field {
    /// Creates a field without a default.
    pub fn new(names: &[&str], schema: Schema) -> Self {
        Self {
            names: names.iter().map(ToString::to_string).collect(),
            schema,
            has_default: false,
        }
    }

    /// Sets whether the field has a default.
    #[must_use]
    pub fn with_default(mut self, has_default: bool) -> Self {
        self.has_default = has_default;
        self
    }
}

/// The type of a single value. Rust types with the same leaf have the same encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Row)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Leaf {
    Unit,
    Boolean,
    Signed {
        bits: u32,
    },
    Unsigned {
        bits: u32,
    },
    Float32,
    Float64,
    Decimal,
    Char,
    Text,
    /// Text with few values.
    Label,
    Bytes,
    Uuid,
    Date,
    Time,
    Timestamp,
    LocalTimestamp,
    /// An instant with its offset from UTC.
    OffsetTimestamp,
    /// An IP or socket address. It is stored as text, which is never empty.
    Address,
}

impl Leaf {
    pub(crate) fn is_text(self) -> bool {
        matches!(self, Self::Text | Self::Label | Self::Bytes)
    }

    pub(crate) fn is_integer(self) -> bool {
        matches!(self, Self::Signed { .. } | Self::Unsigned { .. })
    }

    pub(crate) fn is_number(self) -> bool {
        self.is_integer() || matches!(self, Self::Float32 | Self::Float64 | Self::Decimal)
    }

    pub(crate) fn is_instant(self) -> bool {
        matches!(self, Self::Timestamp | Self::OffsetTimestamp)
    }

    pub(crate) fn is_temporal(self) -> bool {
        self.is_instant() || matches!(self, Self::Date | Self::Time | Self::LocalTimestamp)
    }
}

/// The derived types that are being described, outermost first.
#[derive(Debug)]
pub struct Enclosing(Vec<TypeId>);

impl Enclosing {
    /// Returns the schema of `T`, which `describe` gives unless `T` is inside itself.
    pub fn derived<T: 'static>(&mut self, describe: fn(&mut Self) -> Schema) -> Schema {
        if let Some(level) = self.0.iter().position(|id| *id == TypeId::of::<T>()) {
            return Schema::Recursive(level);
        }
        self.0.push(TypeId::of::<T>());
        let schema = describe(self);
        self.0.pop();
        Schema::Derived(schema.into())
    }
}
