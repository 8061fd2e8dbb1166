//! The positional reader accepts the same bytes as postcard, and returns the same values.

use std::collections::BTreeMap;

use proptest::prelude::*;

type Row = (
    u64,
    String,
    Option<i64>,
    Vec<Result<u16, char>>,
    BTreeMap<u8, ()>,
    u64,
);

proptest! {
    #[test]
    fn agrees_with_postcard(
        number: u64,
        shift in 0..64,
        text in "[a-z]{0,140}ä?",
        at: prop::sample::Index,
        byte: u8,
    ) {
        let list = vec![Ok(300), Err('é')];
        let row: Row = (number >> shift, text, Some(-7), list, [(1, ())].into(), number);
        let whole = postcard::to_vec(&row).unwrap();
        let mut damaged = whole.clone();
        *at.get_mut(&mut damaged) = byte;
        for bytes in [&whole, &damaged, &whole[..at.index(whole.len())]] {
            let mut rest = bytes;
            let ours = schema_codec::take_positional::<Row>(&mut rest).ok();
            prop_assert_eq!(ours.zip(Some(rest)), postcard::take_from_bytes(bytes).ok());
        }
    }
}
