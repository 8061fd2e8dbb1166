//! Properties of common types that serde does not reveal, by the names of the types.
//!
//! A type that is not recognized gets all checks, and keeps its own order.

use core::any::type_name;

/// Whether the order in which `I` iterates differs between processes.
#[inline]
pub(crate) fn is_hash_table<I>() -> bool {
    let name = type_name::<I>();
    name.starts_with("&std::collections::hash") || name.starts_with("&hashbrown::")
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

/// Whether a type reads all its own values back, although it calls `deserialize_any`.
#[inline]
pub(crate) fn is_unambiguous<T>() -> bool {
    type_name::<T>() == "serde_json::value::Value"
}
