#![doc = include_str!("../README.md")]

use std::any::{TypeId, type_name};
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use serde::de::{DeserializeSeed, Visitor};

/// A type that this crate recognizes. The trait is sealed, because the casts are sound only for
/// types without lifetime parameters.
pub trait Known: sealed::Sealed + Copy + 'static {}

mod sealed {
    #[expect(unnameable_types, reason = "it seals `Known`")]
    pub trait Sealed {
        /// The start of all paths in the crate that defines the type.
        const CRATE: &str;
    }
}

macro_rules! known {
    ($path:literal: $($type:ty),*) => {$(
        impl sealed::Sealed for $type {
            const CRATE: &str = $path;
        }

        impl Known for $type {}
    )*};
}

known!("chrono::": NaiveDate, NaiveTime, NaiveDateTime, DateTime<Utc>, DateTime<FixedOffset>);
known!("rust_decimal::": rust_decimal::Decimal);
known!("uuid::": uuid::Uuid);

/// `typeid` compares types up to their lifetimes. `K` has none, so equal IDs mean equal types.
#[inline(always)]
fn is_same<K: Known, T: ?Sized>() -> bool {
    typeid::of::<T>() == TypeId::of::<K>()
}

/// Returns `value` if it is a `K`.
#[inline(always)]
pub fn downcast<K: Known, T: ?Sized>(value: &T) -> Option<K> {
    // SAFETY: `is_same` has shown that `T` is `K`, so this copies from a valid `&K`.
    is_same::<K, T>().then(|| unsafe { *std::ptr::from_ref(value).cast::<K>() })
}

/// Like [`downcast`], but also accepts a `Box<K>` or an `Arc<K>`, which serialize as their content,
/// and references to these three, as which collections serialize their elements.
#[inline(always)]
pub fn downcast_element<K: Known, T: ?Sized>(value: &T) -> Option<K> {
    macro_rules! through {
        ($($pointer:ty),*) => {$(
            if typeid::of::<T>() == TypeId::of::<$pointer>() {
                // SAFETY: `T` is this type. If it has a lifetime, that outlives `value`.
                let known: &K = unsafe { &*std::ptr::from_ref(value).cast::<$pointer>() };
                return Some(*known);
            }
        )*};
    }
    through!(&K, Box<K>, &Box<K>, Arc<K>, &Arc<K>);
    downcast(value)
}

/// If `V` is a visitor of `K`'s own crate and yields a `K`, returns the function that turns a `K`
/// into its result. Other visitors may check or change a value, so they must be called.
#[inline(always)]
pub fn shortcut<'de, K: Known, V: Visitor<'de>>() -> Option<impl Fn(K) -> V::Value> {
    cast_if(type_name::<V>().starts_with(K::CRATE))
}

/// Like [`shortcut`], for the seed of a plain field of type `K`. This also saves the call of
/// `K::deserialize`, which the compiler does not inline.
#[inline(always)]
pub fn seed_shortcut<'de, K: Known, S: DeserializeSeed<'de>>() -> Option<impl Fn(K) -> S::Value> {
    cast_if(typeid::of::<S>() == TypeId::of::<PhantomData<K>>())
}

/// Like [`seed_shortcut`], for a plain field of type `String`.
#[inline(always)]
pub fn string_seed_shortcut<'de, S: DeserializeSeed<'de>>() -> Option<impl Fn(String) -> S::Value> {
    let cast = |text: String| {
        let text = ManuallyDrop::new(text);
        // SAFETY: the closure is returned only if `S` is `PhantomData<String>`, whose value is a
        // `String`. The original is not dropped, so the copy is its only owner.
        unsafe { std::mem::transmute_copy::<String, S::Value>(&text) }
    };
    (typeid::of::<S>() == TypeId::of::<PhantomData<String>>()).then_some(cast)
}

#[inline(always)]
fn cast_if<K: Known, T>(is_wanted: bool) -> Option<impl Fn(K) -> T> {
    // SAFETY: the closure is returned only if `T` is `K`, which is `Copy`.
    let cast = |value: K| unsafe { std::mem::transmute_copy::<K, T>(&value) };
    (is_same::<K, T>() && is_wanted).then_some(cast)
}
