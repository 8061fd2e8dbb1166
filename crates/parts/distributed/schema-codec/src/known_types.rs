//! Recognizes common types by name, to learn properties that serde does not reveal.
//!
//! For a type that is not recognized, no check is skipped and the elements are not sorted.

use core::any::type_name;

/// Whether the order in which `I` iterates differs between processes.
#[inline]
pub(crate) fn is_hash_table<I>() -> bool {
    let name = type_name::<I>();
    name.starts_with("&std::collections::hash") || name.starts_with("&hashbrown::")
}

/// Whether `I` is, or wraps, an iterator over a hash table.
#[inline]
pub(crate) fn is_hash_table_iterator<I>() -> bool {
    let name = type_name::<I>();
    !name.starts_with('&') && (name.contains("hash::map::Iter") || name.contains("hashbrown::"))
}

/// Whether a collection keeps all elements that it is given.
#[inline]
pub(crate) fn keeps_duplicates<T>() -> bool {
    let name = type_name::<T>();
    name.starts_with("alloc::vec::") || name.starts_with("alloc::collections::vec_deque::")
}

/// Whether a map or set distinguishes all keys whose encodings differ.
#[inline]
pub(crate) fn keeps_distinct_keys<T>() -> bool {
    let name = type_name::<T>();
    let parameters = name
        .strip_prefix("std::collections::hash::map::HashMap<")
        .or_else(|| name.strip_prefix("std::collections::hash::set::HashSet<"))
        .or_else(|| name.strip_prefix("alloc::collections::btree::map::BTreeMap<"))
        .or_else(|| name.strip_prefix("alloc::collections::btree::set::BTreeSet<"));
    let key = parameters.and_then(|parameters| parameters.split([',', '>']).next());
    // Accept only `String` and primitive keys. Primitive types are the only types whose names have
    // no module path.
    key.is_some_and(|key| key == "alloc::string::String" || key.chars().all(char::is_alphanumeric))
}

/// Whether `T` is known to read all of its own values back correctly, even though it calls
/// `deserialize_any`.
#[inline]
pub(crate) fn is_unambiguous<T>() -> bool {
    type_name::<T>() == "serde_json::value::Value"
}
