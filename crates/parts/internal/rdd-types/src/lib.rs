#![doc = include_str!("../README.md")]

pub mod calendar;
mod chunk;
mod decimal;
pub mod digits;
mod label;
mod text;
#[cfg(feature = "arrow")]
mod text_column;
mod time;

pub use decimal::Decimal;
pub use label::Label;
pub use text::{Text, TextArena};
#[cfg(feature = "arrow")]
pub use text_column::TextColumn;
pub use time::{Date, LocalTimestamp, Time, Timestamp};

/// The error of a conversion whose target cannot hold the value exactly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value is no valid {0}")]
pub struct InvalidValue(&'static str);

/// Passes a type through serde as the text that it displays and parses.
macro_rules! serde_as_text {
    ($($type:ty),*) => {$(
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

serde_as_text!(Text, Label, Date, Time, Timestamp, LocalTimestamp, Decimal);
