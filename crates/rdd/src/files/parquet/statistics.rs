//! The bounds that a Parquet footer states for the values of a column chunk.

use parquet::basic::{ColumnOrder, SortOrder};
use parquet::file::statistics::{Statistics, ValueStatistics};

use super::kind::Kind;
use crate::row::value::Value;

/// Returns a lower and an upper bound, if they can be trusted. They say nothing about NaN, and
/// need not occur in the chunk, because writers truncate text.
pub(super) fn bounds(
    statistics: &Statistics,
    order: ColumnOrder,
    kind: Kind,
) -> Option<[Value<'_>; 2]> {
    fn both<T>(statistics: &ValueStatistics<T>) -> Option<[&T; 2]> {
        Some([statistics.min_opt()?, statistics.max_opt()?])
    }
    // Old writers compared all integers and bytes as signed.
    let is_unsigned_order_known = match order {
        ColumnOrder::TYPE_DEFINED_ORDER(SortOrder::SIGNED | SortOrder::UNSIGNED) => {
            !statistics.is_min_max_deprecated()
        }
        ColumnOrder::UNDEFINED | ColumnOrder::IEEE_754_TOTAL_ORDER => false,
        _ => return None,
    };
    Some(match (statistics, kind) {
        (_, Kind::Unsigned) if !is_unsigned_order_known => return None,
        (Statistics::Int32(values), Kind::Unsigned) => {
            both(values)?.map(|value| kind.integer(value.cast_unsigned().into()))
        }
        (Statistics::Int32(values), _) => both(values)?.map(|value| kind.integer((*value).into())),
        (Statistics::Int64(values), _) => both(values)?.map(|value| kind.integer(*value)),
        (Statistics::Boolean(values), _) => both(values)?.map(|value| Value::Boolean(*value)),
        (Statistics::Float(values), _) => both(values)?.map(|value| Value::Float32(*value)),
        (Statistics::Double(values), _) => both(values)?.map(|value| Value::Float64(*value)),
        _ if !is_unsigned_order_known => return None,
        (Statistics::ByteArray(values), Kind::Text | Kind::Bytes) => {
            both(values)?.map(|value| Value::Bytes(value.data()))
        }
        // Decimals are left out: truncating their bytes, as writers may, changes their magnitude.
        (Statistics::FixedLenByteArray(values), Kind::Uuid) => {
            both(values)?.map(|value| kind.bytes(value.data()))
        }
        _ => return None,
    })
}
