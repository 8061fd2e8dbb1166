//! Other types of the standard library as rows. Each is stored like a derived copy of itself, with
//! the names that serde gives it.

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, SystemTime};

use rdd_types::TextArena;

use crate::Row;
use crate::row::access::{Sink, Source};
use crate::row::encoding::Decoder;
use crate::row::schema::{Enclosing, Schema};
use crate::row::value::{self, RowError};

macro_rules! stored_as {
    ($([$($parameter:ident),*] $type:ty: $copy:ty, $to_copy:expr, $from_copy:expr;)*) => {$(
        impl<$($parameter: Row),*> Row for $type {
            const ALLOCATES: bool = <$copy>::ALLOCATES;
            const SHARES_TEXT: bool = <$copy>::SHARES_TEXT;

            fn describe(enclosing: &mut Enclosing) -> Schema {
                <$copy>::describe(enclosing)
            }

            fn encode(&self, out: &mut Vec<u8>) {
                <$copy>::encode(&$to_copy(self.clone()), out);
            }

            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                <$copy>::decode(input).and_then($from_copy)
            }

            fn heap_bytes(&self) -> usize {
                match crate::row::has_heap::<Self>() {
                    true => <$copy>::heap_bytes(&$to_copy(self.clone())),
                    false => 0,
                }
            }

            fn compact(&mut self, arena: &mut TextArena) {
                if Self::SHARES_TEXT {
                    let mut copy: $copy = $to_copy(self.clone());
                    copy.compact(arena);
                    *self = $from_copy(copy).expect("the value is the same");
                }
            }

            fn read<S: Source>(source: &mut S) -> value::Result<Self> {
                let invalid = || RowError::value(concat!("there is no such ", stringify!($type)));
                $from_copy(<$copy>::read(source)?).ok_or_else(invalid)
            }

            fn write<S: Sink>(&self, sink: &mut S) -> value::Result<()> {
                <$copy>::write(&$to_copy(self.clone()), sink)
            }
        }
    )*};
}

#[derive(Clone, Row)]
enum Outcome<T, E> {
    Ok(T),
    Err(E),
}

#[derive(Clone, Row)]
struct Bounds<T> {
    start: T,
    end: T,
}

#[derive(Clone, Row)]
struct Span {
    secs: u64,
    nanos: u32,
}

#[derive(Clone, Row)]
struct SinceEpoch {
    secs_since_epoch: i128,
    nanos_since_epoch: u32,
}

const SECOND_NANOS: i128 = 1_000_000_000;

impl SinceEpoch {
    fn of(time: SystemTime) -> Self {
        let nanos = match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => after.as_nanos().cast_signed(),
            Err(before) => -before.duration().as_nanos().cast_signed(),
        };
        Self {
            secs_since_epoch: nanos.div_euclid(SECOND_NANOS),
            nanos_since_epoch: nanos
                .rem_euclid(SECOND_NANOS)
                .try_into()
                .expect("a fraction"),
        }
    }

    fn time(self) -> Option<SystemTime> {
        let seconds = Duration::from_secs(self.secs_since_epoch.unsigned_abs().try_into().ok()?);
        let whole = match self.secs_since_epoch {
            ..0 => SystemTime::UNIX_EPOCH.checked_sub(seconds),
            _ => SystemTime::UNIX_EPOCH.checked_add(seconds),
        };
        whole?.checked_add(Duration::from_nanos(self.nanos_since_epoch.into()))
    }
}

stored_as! {
    [T, E] Result<T, E>: Outcome<T, E>,
    |own: Self| own.map_or_else(Outcome::Err, Outcome::Ok),
    |copy| Some(match copy {
        Outcome::Ok(value) => Ok(value),
        Outcome::Err(error) => Err(error),
    });

    [T] Range<T>: Bounds<T>,
    |Range { start, end }| Bounds { start, end },
    |Bounds { start, end }| Some(start..end);

    [T] RangeInclusive<T>: Bounds<T>,
    |own: Self| {
        let (start, end) = own.into_inner();
        Bounds { start, end }
    },
    |Bounds { start, end }| Some(start..=end);

    [] Duration: Span,
    |own: Self| Span { secs: own.as_secs(), nanos: own.subsec_nanos() },
    |copy: Span| Self::from_secs(copy.secs).checked_add(Self::from_nanos(copy.nanos.into()));

    [] SystemTime: SinceEpoch, SinceEpoch::of, SinceEpoch::time;
}
