//! Files of keyed state: a base with the orders 0 to 99, and an increment that leaves 10 to 109.

use std::ops::Range;

use chandy_lamport::{KeyGroups, Keyed, KeyedTree, Trees};
use released_data::orders::{LaterOrder, Order, order};

use crate::archive::{Unpacked, unpack};

struct StateFile {
    name: &'static str,
    /// The orders that the state has after this file.
    ids: Range<u64>,
}

const FILES: [StateFile; 2] = [
    StateFile {
        name: "keyed.base",
        ids: 0..100,
    },
    StateFile {
        name: "keyed.increment",
        ids: 10..110,
    },
];

#[test]
fn files_of_a_map_in_memory() {
    let data = unpack("8a5bd37b/data.tar.xz", &["keyed"]);
    assert_opens_in_memory(&data);
    assert_opens_on_disk(&data);
}

#[test]
fn files_of_a_tree_on_disk() {
    let data = unpack("d621f630/streams.tar.xz", &["keyed"]);
    assert_opens_in_memory(&data);
    assert_opens_on_disk(&data);
}

fn groups() -> KeyGroups {
    KeyGroups::new(32).unwrap()
}

fn assert_opens_in_memory(data: &Unpacked) {
    let mut orders = Keyed::<u64, Order>::new(groups(), 0..32);
    let mut migrated = Keyed::<u64, LaterOrder>::new(groups(), 0..32);
    for StateFile { name, ids } in FILES {
        orders.restore(&data.bytes(name)).unwrap();
        migrated.restore(&data.bytes(name)).unwrap();
        assert_eq!(orders.len(), 100);
        assert_eq!(migrated.len(), 100);
        for id in ids {
            assert_eq!(orders.get(&id), Some(&order(id)));
            assert_eq!(
                migrated.get(&id).unwrap().amount,
                i64::from(order(id).cents)
            );
        }
    }
    let mut texts = Keyed::<u64, String>::new(groups(), 0..32);
    assert!(texts.restore(&data.bytes("keyed.base")).is_err());
}

fn assert_opens_on_disk(data: &Unpacked) {
    let trees = Trees::open(data.path("trees"), 1 << 20).unwrap();
    let mut orders = KeyedTree::<u64, Order>::new(&trees, groups(), 0..32).unwrap();
    for StateFile { name, ids } in FILES {
        orders.load(&data.bytes(name)).unwrap();
        assert_eq!(orders.iter().count(), 100);
        for id in ids {
            assert_eq!(orders.get(&id).unwrap(), Some(order(id)));
        }
    }
}
