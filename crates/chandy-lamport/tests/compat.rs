//! Checks that the names and paths from earlier releases still work.
#![allow(deprecated)]

use chandy_lamport::Unusable::Misnamed;
use chandy_lamport::{
    Manifest, MemoryStorage, Options, Place, Process, Protocol, Recovered, Schedule, ShapeError,
    SnapshotId, Storage, recover,
};

#[test]
fn released_names_recover_a_snapshot() {
    let manifest = Manifest {
        id: 1,
        key_groups: 1,
        parts: Vec::new(),
    };
    let bytes = manifest.to_bytes_with(&[7]);
    assert_eq!(Manifest::from_bytes_with(&bytes), Ok((manifest, vec![7])));
    let mut storage = MemoryStorage::default();
    let names = [1, 2].map(|id| Manifest::name(SnapshotId(id)));
    for name in &names {
        storage.put(name, &bytes).unwrap();
    }
    let recovered: Recovered = recover(&storage, &Schedule::every(1)).unwrap();
    assert_eq!(recovered.skipped, [(SnapshotId(2), Misnamed(1))]);
    assert_eq!(recovered.unneeded(&names), [&names[1]]);
}

#[test]
fn released_names_report_an_unknown_channel() {
    let process = Process::restore(Options::new(Protocol::Aligned), [], 0, [(Place::In(0), 7)]);
    assert_eq!(process.err(), Some(ShapeError::Channel(Place::In(0))));
}

/// The semver check cannot see these items, because `schema-codec` defines them.
#[test]
fn reexported_schema_items_keep_their_released_shape() {
    use chandy_lamport::StateError::{Form, Magic};
    use chandy_lamport::schema::{SchemaError, from_bytes, to_bytes};

    let bytes: Result<Vec<u8>, SchemaError> = to_bytes::<u32>(&[7]);
    assert_eq!(from_bytes::<u32>(&bytes.unwrap()), Ok(vec![7]));
    let describe = |error: SchemaError| match error {
        SchemaError::Damaged(cause) => match cause {
            Magic | Form => cause.to_string(),
        },
        SchemaError::Incompatible { field, reason } => field + &reason,
        SchemaError::Unreadable { type_name, reason } => reason + type_name,
        _ => String::new(),
    };
    assert_eq!(describe(Form.into()), "not well formed");
}

/// Clippy fails if one of these names gives no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use chandy_lamport::Restore;
    #[expect(deprecated)]
    use chandy_lamport::Written;
    #[expect(deprecated)]
    use chandy_lamport::sim::Explored;
    #[expect(deprecated)]
    use chandy_lamport::sim::Seen;
}
