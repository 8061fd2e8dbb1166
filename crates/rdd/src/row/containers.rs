//! Options, tuples, collections and pointers as rows.
//!
//! A type can contain itself only through a collection or a pointer. So their constants must not
//! depend on those of their elements, and their columns are read one by one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

use rdd_types::TextArena;

use crate::row::access::{ColumnSink, ColumnSource, Sink, Source, absent};
use crate::row::encoding::{Decoder, push_sorted};
use crate::row::schema::{Enclosing, Leaf, Schema};
use crate::row::value::{Result, RowError};
use crate::row::{Row, allocation_bytes, compact_all, for_each_tuple};

impl Row for () {
    fn describe(_: &mut Enclosing) -> Schema {
        Schema::Leaf(Leaf::Unit)
    }

    #[inline(always)]
    fn encode(&self, _: &mut Vec<u8>) {}

    #[inline(always)]
    fn decode(_: &mut Decoder<'_>) -> Option<Self> {
        Some(())
    }

    fn read<S: Source>(source: &mut S) -> Result<Self> {
        match source.take_null() {
            true => Ok(()),
            false => source.scalar(|value| Err(value.mismatch("()"))),
        }
    }

    fn is_null(&self) -> bool {
        true
    }

    fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
        sink.null()
    }
}

impl<T: Row> Row for Option<T> {
    const ALLOCATES: bool = T::ALLOCATES;
    const SHARES_TEXT: bool = T::SHARES_TEXT;
    const IS_OPTION: bool = true;

    fn describe(enclosing: &mut Enclosing) -> Schema {
        Schema::Option(T::describe(enclosing).into())
    }

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_some().encode(out);
        self.iter().for_each(|value| value.encode(out));
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        match bool::decode(input)? {
            true => T::decode(input).map(Some),
            false => Some(None),
        }
    }

    #[inline(always)]
    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::heap_bytes)
    }

    #[inline(always)]
    fn compact(&mut self, arena: &mut TextArena) {
        compact_all(self.as_mut_slice(), arena);
    }

    #[inline(always)]
    fn read<S: Source>(source: &mut S) -> Result<Self> {
        match source.take_null() {
            true => Ok(None),
            false => T::read(source).map(Some),
        }
    }

    fn absent() -> Option<Self> {
        Some(None)
    }

    fn is_null(&self) -> bool {
        self.as_ref().is_none_or(T::is_null)
    }

    #[inline(always)]
    fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
        match self {
            None => sink.null(),
            Some(value) if value.is_null() => Err(RowError::value(
                "Some(None) or Some(()) would be read as None: use Option::flatten or is_some first",
            )),
            Some(value) => value.write(sink),
        }
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        let (present, is_present) = column.present();
        let value = T::read_column(present)?;
        Some(
            #[inline(always)]
            move |row| is_present(row).then(|| value(row)),
        )
    }
}

/// Implements `Row` for a type that stands for the one value in it.
macro_rules! wrapper {
    ($type:ty, $wrap:expr, |$own:ident| $inner:expr, { $($items:item)* }) => {
        impl<T: Row> Row for $type {
            const IS_OPTION: bool = T::IS_OPTION;

            $($items)*

            fn describe(enclosing: &mut Enclosing) -> Schema {
                T::describe(enclosing)
            }

            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                let $own = self;
                T::encode($inner, out);
            }

            #[inline]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                T::decode(input).map($wrap)
            }

            fn read<S: Source>(source: &mut S) -> Result<Self> {
                T::read(source).map($wrap)
            }

            fn absent() -> Option<Self> {
                T::absent().map($wrap)
            }

            fn is_null(&self) -> bool {
                let $own = self;
                T::is_null($inner)
            }

            fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
                let $own = self;
                T::write($inner, sink)
            }
        }
    };
}

wrapper!(Reverse<T>, Reverse, |own| &own.0, {
    const ALLOCATES: bool = T::ALLOCATES;
    const SHARES_TEXT: bool = T::SHARES_TEXT;

    fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }

    fn compact(&mut self, arena: &mut TextArena) {
        self.0.compact(arena);
    }
});

wrapper!(Box<T>, Box::new, |own| own, {
    const ALLOCATES: bool = true;
    const SHARES_TEXT: bool = true;

    fn heap_bytes(&self) -> usize {
        allocation_bytes(size_of::<T>()) + T::heap_bytes(self)
    }

    fn compact(&mut self, arena: &mut TextArena) {
        T::compact(self, arena);
    }
});

wrapper!(Arc<T>, Arc::new, |own| own, {
    const ALLOCATES: bool = true;
    const SHARES_TEXT: bool = true;

    fn heap_bytes(&self) -> usize {
        allocation_bytes(size_of::<T>()) + T::heap_bytes(self)
    }

    fn compact(&mut self, arena: &mut TextArena) {
        if T::SHARES_TEXT {
            Arc::make_mut(self).compact(arena);
        }
    }
});

fn read_elements<T: Row>(source: &mut impl Source) -> Result<Vec<T>> {
    let mut elements = Vec::new();
    source.list(|source| T::read(source).map(|element| elements.push(element)))?;
    Ok(elements)
}

#[inline]
fn encode_in_order<E>(
    entries: impl ExactSizeIterator<Item = E>,
    encode: impl Fn(E, &mut Vec<u8>),
    out: &mut Vec<u8>,
) {
    entries.len().encode(out);
    entries.for_each(|entry| encode(entry, out));
}

/// Compacts a collection whose elements cannot be changed in place.
fn rebuild<T: Row, C: Default + IntoIterator<Item = T> + FromIterator<T>>(
    all: &mut C,
    arena: &mut TextArena,
) {
    if T::SHARES_TEXT {
        let mut elements = Vec::from_iter(std::mem::take(all));
        compact_all(&mut elements, arena);
        *all = C::from_iter(elements);
    }
}

/// `$slots` is how many elements the collection has memory for.
macro_rules! lists {
    ($([$($parameters:tt)*] $type:ty: $encode:ident, $compact:expr, $slots:expr;)*) => {$(
        impl<$($parameters)*> Row for $type {
            const ALLOCATES: bool = true;
            const SHARES_TEXT: bool = true;

            fn describe(enclosing: &mut Enclosing) -> Schema {
                Schema::List(T::describe(enclosing).into())
            }

            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                $encode(self.iter(), T::encode, out);
            }

            #[inline]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                let count = input.varint()?;
                let all = Self::from_iter(input.values::<T>(count)?);
                // A set cannot hold a list's repeated elements.
                (all.len() as u64 == count).then_some(all)
            }

            #[inline]
            fn heap_bytes(&self) -> usize {
                let own = allocation_bytes($slots(self) * size_of::<T>());
                own + self.iter().map(T::heap_bytes).sum::<usize>()
            }

            #[inline]
            fn compact(&mut self, arena: &mut TextArena) {
                $compact(self, arena);
            }

            fn read<S: Source>(source: &mut S) -> Result<Self> {
                let elements = read_elements::<T>(source)?;
                let count = elements.len();
                let all = Self::from_iter(elements);
                if S::IS_EXACT && all.len() < count {
                    return Err(RowError::value("a set would drop repeated elements: use a Vec"));
                }
                Ok(all)
            }

            fn absent() -> Option<Self> {
                Some(Self::default())
            }

            fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
                sink.list(self.iter())
            }
        }
    )*};
}

lists! {
    [T: Row] Vec<T>: encode_in_order, compact_all, Vec::capacity;
    [T: Row] Box<[T]>: encode_in_order, compact_all, <[T]>::len;
    [T: Row] VecDeque<T>: encode_in_order, rebuild, VecDeque::capacity;
    [T: Row + Ord] BTreeSet<T>: encode_in_order, rebuild, |set: &Self| tree_slots(set.len());
    [T: Row + Eq + Hash, H: BuildHasher + Clone + Default + Send + Sync + 'static]
    HashSet<T, H>: push_sorted, rebuild, |set: &Self| table_slots(set.capacity());
}

/// A node of a B-tree has 11 slots, and is about two thirds full.
fn tree_slots(length: usize) -> usize {
    (length + length / 2).next_multiple_of(11)
}

fn table_slots(capacity: usize) -> usize {
    capacity + capacity / 4
}

macro_rules! maps {
    ($([$($parameters:tt)*] $type:ty: $encode:ident, $slots:expr;)*) => {$(
        impl<$($parameters)*> Row for $type {
            const ALLOCATES: bool = true;
            const SHARES_TEXT: bool = true;

            fn describe(enclosing: &mut Enclosing) -> Schema {
                Schema::Map(K::describe(enclosing).into(), V::describe(enclosing).into())
            }

            fn encode(&self, out: &mut Vec<u8>) {
                let entry = |(key, value): (&K, &V), out: &mut Vec<u8>| {
                    key.encode(out);
                    value.encode(out);
                };
                $encode(self.iter(), entry, out);
            }

            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                Vec::<(K, V)>::decode(input).map(Self::from_iter)
            }

            fn heap_bytes(&self) -> usize {
                let entries = self.iter().map(|(key, value)| key.heap_bytes() + value.heap_bytes());
                allocation_bytes($slots(self) * size_of::<(K, V)>()) + entries.sum::<usize>()
            }

            fn compact(&mut self, arena: &mut TextArena) {
                if K::SHARES_TEXT {
                    rebuild(self, arena);
                } else if V::SHARES_TEXT {
                    self.values_mut().for_each(|value| value.compact(arena));
                }
            }

            fn read<S: Source>(source: &mut S) -> Result<Self> {
                let mut all = Self::default();
                source.map(|key, value| match all.insert(key, value) {
                    None => Ok(()),
                    Some(_) => Err(RowError::value("a map has a key twice: use a Vec of pairs")),
                })?;
                Ok(all)
            }

            fn absent() -> Option<Self> {
                Some(Self::default())
            }

            fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
                sink.map(self.iter())
            }
        }
    )*};
}

maps! {
    [K: Row + Ord, V: Row] BTreeMap<K, V>: encode_in_order, |map: &Self| tree_slots(map.len());
    [K: Row + Eq + Hash, V: Row, H: BuildHasher + Clone + Default + Send + Sync + 'static]
    HashMap<K, V, H>: push_sorted, |map: &Self| table_slots(map.capacity());
}

impl<T: Row, const N: usize> Row for [T; N] {
    const ALLOCATES: bool = T::ALLOCATES;
    const SHARES_TEXT: bool = T::SHARES_TEXT;

    fn describe(enclosing: &mut Enclosing) -> Schema {
        Schema::Tuple(vec![T::describe(enclosing); N])
    }

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.iter().for_each(|element| element.encode(out));
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let elements = [(); N].map(|()| T::decode(input));
        let is_complete = elements.iter().all(Option::is_some);
        is_complete.then(|| elements.map(|element| element.expect("it is complete")))
    }

    #[inline]
    fn heap_bytes(&self) -> usize {
        self.iter().map(T::heap_bytes).sum()
    }

    #[inline]
    fn compact(&mut self, arena: &mut TextArena) {
        compact_all(self, arena);
    }

    fn read<S: Source>(source: &mut S) -> Result<Self> {
        // A source passes the members of a tuple in their order.
        let mut elements = Vec::with_capacity(N);
        source.record(|_, source| T::read(source).map(|element| elements.push(element)))?;
        Self::try_from(elements).map_err(|elements| source.missing(elements.len()))
    }

    fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
        sink.record(|index, sink| self[index].write(sink))
    }
}

macro_rules! tuple {
    ($($index:tt $type:ident)*) => {
        impl<$($type: Row),*> Row for ($($type,)*) {
            const ALLOCATES: bool = $($type::ALLOCATES)||*;
            const SHARES_TEXT: bool = $($type::SHARES_TEXT)||*;

            fn describe(enclosing: &mut Enclosing) -> Schema {
                Schema::Tuple(vec![$($type::describe(enclosing)),*])
            }

            #[inline(always)]
            fn encode(&self, out: &mut Vec<u8>) {
                $(self.$index.encode(out);)*
            }

            #[inline(always)]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                Some(($($type::decode(input)?,)*))
            }

            #[inline(always)]
            fn heap_bytes(&self) -> usize {
                0 $(+ self.$index.heap_bytes())*
            }

            #[inline(always)]
            fn compact(&mut self, arena: &mut TextArena) {
                $(self.$index.compact(arena);)*
            }

            #[inline(always)]
            fn prefetch(&self) {
                $(self.$index.prefetch();)*
            }

            #[inline]
            fn read<S: Source>(source: &mut S) -> Result<Self> {
                let mut members = ($(None::<$type>,)*);
                source.record(|index, source| {
                    match index {
                        $($index => members.$index = Some($type::read(source)?),)*
                        _ => {}
                    }
                    Ok(())
                })?;
                Ok(($(members.$index.map_or_else(|| absent(source, $index), Ok)?,)*))
            }

            #[inline]
            fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
                sink.record(|index, sink| match index {
                    $($index => self.$index.write(sink),)*
                    _ => Ok(()),
                })
            }

            #[inline(always)]
            fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
                let members = ($($type::read_column(column.field($index)?)?,)*);
                Some(move |row| ($(members.$index(row),)*))
            }

            #[inline]
            fn write_column<'a, S: ColumnSink>(
                rows: impl ExactSizeIterator<Item = &'a Self> + Clone,
                sink: &mut S,
            ) -> Result<()> {
                $($type::write_column(rows.clone().map(|row| &row.$index), sink.field($index))?;)*
                sink.end_records(rows.len());
                Ok(())
            }
        }
    };
}

for_each_tuple!(tuple);
