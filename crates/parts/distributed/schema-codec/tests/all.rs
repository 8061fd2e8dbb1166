//! All tests in one program, so that shared code is compiled once.

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        $item
    )*};
}

mod comparable;
mod depth;
mod migration;
mod positional;
mod round_trips;
mod type_pairs;
