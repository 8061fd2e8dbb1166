//! A row type's schema as readers and writers use it, and how its fields find their columns.

use std::io::{self, ErrorKind};
use std::ops::Index;

use crate::Row;
use crate::files::file_system::{invalid_data, with_path};
use crate::files::listing::InputFile;
use crate::files::rule::Rule;
use crate::row::schema::{Field, Leaf, Schema};
use crate::row::value::{Result, RowError, Value};

/// The slot of the whole row.
pub(crate) const ROOT: usize = 0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Form {
    Leaf(Leaf),
    /// Its member is the element.
    List,
    /// Its members are the key and the value.
    Map,
    Tuple,
    Struct,
    /// Its members are the data of the variants.
    Enum,
    Foreign,
}

/// One place in a row.
#[derive(Clone)]
pub(crate) struct Slot {
    /// Its name, followed by its aliases.
    pub(crate) names: Vec<String>,
    /// The names from the row to here, with dots. The elements of a list have the list's path.
    pub(crate) path: String,
    pub(crate) form: Form,
    pub(crate) members: Vec<usize>,
    pub(crate) is_nullable: bool,
    pub(crate) has_default: bool,
    pub(crate) has_parser: bool,
    /// Whether its members are those of a slot that encloses it.
    pub(crate) is_recursive: bool,
    pub(crate) may_be_absent: bool,
    pub(crate) rule: Option<Box<Rule>>,
}

impl Slot {
    pub(crate) fn name(&self) -> &str {
        &self.names[0]
    }

    pub(crate) fn has_exact_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| names_match(own, name))
    }

    pub(crate) fn leaf(&self) -> Option<Leaf> {
        match self.form {
            Form::Leaf(leaf) => Some(leaf),
            _ => None,
        }
    }

    /// Returns whether empty text is a value of it, and not a null.
    pub(crate) fn takes_any_text(&self) -> bool {
        self.leaf().is_some_and(Leaf::is_text)
    }

    /// Returns whether it is a number, a boolean, a date, a time or a UUID.
    pub(crate) fn is_typed(&self) -> bool {
        self.leaf()
            .is_some_and(|leaf| !leaf.is_text() && leaf != Leaf::Char)
    }

    /// Returns whether a row that lacks it still has a value.
    pub(crate) fn is_optional(&self) -> bool {
        self.is_nullable || self.has_default || matches!(self.form, Form::List | Form::Map)
    }

    /// Applies the stated formats to a stored value, and then `convert`.
    #[inline(always)]
    pub(crate) fn convert<T>(
        &self,
        value: Value<'_>,
        convert: impl FnOnce(Value<'_>) -> Result<T>,
    ) -> Result<T> {
        #[inline(never)]
        fn with_rule<T>(
            rule: &Rule,
            value: Value<'_>,
            convert: impl FnOnce(Value<'_>) -> Result<T>,
        ) -> Result<T> {
            convert(rule.apply(value)?)
        }
        let converted = match &self.rule {
            None => convert(value),
            Some(rule) => with_rule(rule, value, convert),
        };
        converted.map_err(|error| error.in_column(&self.path))
    }

    #[cold]
    pub(crate) fn error(&self, message: impl std::fmt::Display) -> RowError {
        RowError::value(message).in_column(&self.path)
    }

    #[cold]
    pub(crate) fn null_error(&self) -> RowError {
        RowError::null().in_column(&self.path)
    }
}

/// All slots of a row type.
#[derive(Clone)]
pub(crate) struct Layout {
    pub(crate) slots: Vec<Slot>,
}

impl Index<usize> for Layout {
    type Output = Slot;

    #[inline(always)]
    fn index(&self, slot: usize) -> &Slot {
        &self.slots[slot]
    }
}

/// A slot of a recursive type, and the slot of that type that encloses it.
struct Recursion {
    inner: usize,
    outer: usize,
}

#[derive(Default)]
struct Builder {
    slots: Vec<Slot>,
    /// The slot of each enclosing [`Schema::Derived`].
    enclosing: Vec<usize>,
    recursions: Vec<Recursion>,
}

impl Builder {
    fn add(&mut self, names: Vec<String>, path: String, schema: &Schema) -> usize {
        let slot = self.slots.len();
        self.slots.push(Slot {
            names,
            path,
            form: Form::Foreign,
            members: Vec::new(),
            is_nullable: false,
            has_default: false,
            has_parser: false,
            is_recursive: false,
            may_be_absent: false,
            rule: None,
        });
        self.fill(slot, schema);
        slot
    }

    fn add_member(&mut self, parent: usize, field: &Field) {
        let path = match (self.slots[parent].form, self.slots[parent].path.as_str()) {
            (Form::List, path) => path.to_owned(),
            (_, "") => field.names[0].clone(),
            (_, path) => format!("{path}.{}", field.names[0]),
        };
        let member = self.add(field.names.clone(), path, &field.schema);
        self.slots[member].has_default = field.has_default;
        self.slots[parent].members.push(member);
    }

    fn fill(&mut self, slot: usize, schema: &Schema) {
        let named = |name: &str, schema: &Schema| Field::new(&[name], schema.clone());
        let (form, members) = match schema {
            Schema::Leaf(leaf) => (Form::Leaf(*leaf), Vec::new()),
            Schema::Foreign => (Form::Foreign, Vec::new()),
            Schema::List(element) => (Form::List, vec![named("element", element)]),
            Schema::Map(key, value) => (Form::Map, vec![named("key", key), named("value", value)]),
            Schema::Tuple(members) => {
                let numbered = members.iter().enumerate();
                (
                    Form::Tuple,
                    numbered
                        .map(|(index, it)| named(&index.to_string(), it))
                        .collect(),
                )
            }
            Schema::Struct(fields) => (Form::Struct, fields.clone()),
            Schema::Enum(variants) => (Form::Enum, variants.clone()),
            Schema::Option(inner) | Schema::Parsed(inner) => {
                self.slots[slot].is_nullable |= matches!(schema, Schema::Option(_));
                self.slots[slot].has_parser |= matches!(schema, Schema::Parsed(_));
                return self.fill(slot, inner);
            }
            Schema::Derived(inner) => {
                self.enclosing.push(slot);
                self.fill(slot, inner);
                self.enclosing.pop();
                return;
            }
            Schema::Recursive(level) => {
                let outer = self.enclosing[*level];
                return self.recursions.push(Recursion { inner: slot, outer });
            }
        };
        self.slots[slot].form = form;
        members
            .iter()
            .for_each(|member| self.add_member(slot, member));
    }
}

impl Layout {
    pub(crate) fn of<T: Row>() -> Self {
        Self::of_schema(&Schema::of::<T>())
    }

    fn of_schema(schema: &Schema) -> Self {
        let mut builder = Builder::default();
        builder.add(vec![String::new()], String::new(), schema);
        let mut slots = builder.slots;
        for Recursion { inner, outer } in builder.recursions {
            slots[inner].form = slots[outer].form;
            slots[inner].members = slots[outer].members.clone();
            slots[inner].is_recursive = true;
        }
        Self { slots }
    }

    pub(crate) fn members(&self, parent: usize) -> impl ExactSizeIterator<Item = &Slot> + Clone {
        self[parent].members.iter().map(|member| &self[*member])
    }

    /// Returns the slots of the row's named fields. Only a struct has any.
    pub(crate) fn fields(&self) -> &[usize] {
        match self[ROOT].form {
            Form::Struct => &self[ROOT].members,
            _ => &[],
        }
    }

    pub(crate) fn field_names(&self) -> Vec<&str> {
        self.fields()
            .iter()
            .map(|field| self[*field].name())
            .collect()
    }

    /// Returns the index among the members of `parent` of the one that is meant by `name`. An exact
    /// match takes priority. Otherwise, only one member may match.
    pub(crate) fn member_named(&self, parent: usize, name: &str) -> Option<usize> {
        let exact = self.members(parent).position(|it| it.has_exact_name(name));
        exact.or_else(|| {
            let mut similar = self
                .members(parent)
                .enumerate()
                .filter(|(_, it)| it.has_name(name));
            similar
                .next()
                .filter(|_| similar.next().is_none())
                .map(|(index, _)| index)
        })
    }

    /// Returns the slot of the field that reads the top-level `column`.
    pub(crate) fn field_for(&self, column: &str) -> Option<usize> {
        self.fields().get(self.member_named(ROOT, column)?).copied()
    }

    /// Returns the slot of the elements if `slot` is a list, at any depth, or else `slot`.
    pub(crate) fn innermost(&self, mut slot: usize) -> usize {
        while self[slot].form == Form::List && !self[slot].is_recursive {
            slot = self[slot].members[0];
        }
        slot
    }

    /// Returns the slot with a path that the option `option` names.
    pub(crate) fn find(&self, option: &str, path: &str) -> io::Result<usize> {
        let step = |parent: usize, name: &str| {
            let parent = self.innermost(parent);
            Some(self[parent].members[self.member_named(parent, name)?])
        };
        let found = step(ROOT, path).or_else(|| path.split('.').try_fold(ROOT, step));
        found.ok_or_else(|| {
            let fields = self.field_names();
            invalid_input(format!(
                "{option} names {path}, which is no field: use one of {fields:?}"
            ))
        })
    }

    /// Returns the index of the variant of the enum in `slot` that `value` names.
    #[inline]
    pub(crate) fn variant(&self, slot: usize, value: Value<'_>) -> Result<usize> {
        let mut scratch = Vec::new();
        let name = value.to_text(&mut scratch)?;
        self.member_named(slot, name).ok_or_else(|| {
            let names = Vec::from_iter(self.members(slot).map(Slot::name));
            value.misfit_with(
                "variant",
                &format!("add it to {names:?}, or give one an alias"),
            )
        })
    }

    /// Like [`Self::variant`], for a format in which a variant cannot have data.
    #[inline]
    pub(crate) fn plain_variant(&self, slot: usize, value: Value<'_>) -> Result<usize> {
        let index = self.variant(slot, value)?;
        self.plain_variant_name(slot, index).map(|_| index)
    }

    /// Returns the name of a variant, or fails if it has data.
    #[inline]
    pub(crate) fn plain_variant_name(&self, slot: usize, index: usize) -> Result<&str> {
        let variant = &self[self[slot].members[index]];
        match variant.form {
            Form::Leaf(Leaf::Unit) => Ok(variant.name()),
            _ => Err(RowError::value(format!(
                "the variant {} holds data, which only JSON can store: use fields that are Options",
                variant.path
            ))),
        }
    }

    /// Returns, for each field of the struct in `parent`, the index of its column.
    pub(crate) fn match_columns<S: AsRef<str>>(
        &self,
        parent: usize,
        columns: &[S],
    ) -> io::Result<Vec<Option<usize>>> {
        let mut found: Vec<Option<usize>> = vec![None; self[parent].members.len()];
        for wants_exact in [true, false] {
            let settled = found.clone();
            for (index, column) in columns.iter().map(S::as_ref).enumerate() {
                let Some(field) = self.member_named(parent, column) else {
                    continue;
                };
                let slot = &self[self[parent].members[field]];
                if slot.has_exact_name(column) != wants_exact || settled[field].is_some() {
                    continue;
                }
                if let Some(other) = found[field].replace(index) {
                    let (other, path) = (columns[other].as_ref(), &slot.path);
                    return Err(invalid_data(format!(
                        "two columns, {other:?} and {column:?}, are named like {path}: rename one"
                    )));
                }
            }
        }
        Ok(found)
    }

    /// Returns where each field of the row gets its value in `file`. A stored column hides a
    /// directory of the same name.
    pub(crate) fn origins<S: AsRef<str>>(
        &self,
        file: &InputFile,
        stored: &[S],
    ) -> io::Result<Vec<Origin>> {
        let directories = Vec::from_iter(file.partition_columns.iter().map(|it| &it.name));
        let directories = self.match_columns(ROOT, &directories)?;
        let both = self
            .match_columns(ROOT, stored)?
            .into_iter()
            .zip(directories);
        let origins = both.map(|found| match found {
            (Some(column), _) => Origin::Stored(column),
            (None, Some(directory)) => Origin::Directory(directory),
            (None, None) => Origin::Absent,
        });
        Ok(origins.collect())
    }

    /// Checks that a file with the columns `stored` has one for each field that needs it.
    pub(crate) fn check_columns(&self, file: &InputFile, stored: &[String]) -> io::Result<()> {
        let origins = self
            .origins(file, stored)
            .map_err(|error| with_path(&file.path, &error))?;
        let mut fields = self.fields().iter().map(|field| &self[*field]).zip(origins);
        match fields.find(|(field, origin)| *origin == Origin::Absent && !field.may_be_absent) {
            Some((field, _)) => Err(with_path(&file.path, &missing_column(field, stored))),
            None => Ok(()),
        }
    }
}

/// Where a field gets its value.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Origin {
    Stored(usize),
    Directory(usize),
    Absent,
}

/// A reader would take a missing column for null, so a misspelled `Option` would go unnoticed.
pub(crate) fn missing_column(field: &Slot, others: &[impl std::fmt::Debug]) -> io::Error {
    let others = format!("{others:?}");
    invalid_data(format!(
        "no column {}; there are {others:.500}: correct the field's name, or pass it to \
         ReadOptions::may_be_absent",
        field.path
    ))
}

pub(crate) fn invalid_input(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, message.into())
}

/// Compares names without their case, spaces, `_` and `-`.
pub(crate) fn names_match(a: &str, b: &str) -> bool {
    let [a, b] = [a, b].map(|name| {
        let letters = name
            .chars()
            .filter(|c| !c.is_whitespace() && !matches!(c, '_' | '-'));
        letters.flat_map(char::to_lowercase)
    });
    a.eq(b)
}
