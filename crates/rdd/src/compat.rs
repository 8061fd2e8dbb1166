//! Released names that have successors.

#[deprecated(since = "0.1.0", note = "renamed to `SharedPartitioner`")]
#[doc(hidden)]
pub type Parts<K> = crate::SharedPartitioner<K>;
