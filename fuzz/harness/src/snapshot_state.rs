//! Changes keyed state while snapshots are written. Their files must restore the state of the
//! snapshot's moment, also into a newer type. Damaged files must be refused or load.

use std::collections::BTreeMap;

use arbitrary::{Arbitrary, Result, Unstructured};
use chandy_lamport::{KeyGroups, Keyed, schema};
use serde::{Deserialize, Serialize};

use crate::Reached;
use crate::damage::damage_bytes;

const GOALS: &[&str] = &["increment restored", "newer type restored", "file refused"];

#[derive(Arbitrary, Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Detail {
    Empty,
    Number(i16),
    Pair(bool, char),
    List { items: Vec<Option<u8>> },
    Map(BTreeMap<u8, ()>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Record {
    count: u8,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    kept: Detail,
    dropped: Detail,
}

/// [`Record`] with reordered, widened and removed fields.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NewerRecord {
    kept: Detail,
    count: u64,
}

/// Reads changes, snapshots and damage from `data`.
pub fn snapshot_state(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let new =
        || Keyed::<u8, Record>::new(KeyGroups::new(2).expect("2 is allowed"), 0..2).verified();
    let (mut state, mut restored, mut model, mut since) = (new(), new(), BTreeMap::new(), None);
    for _ in 0..u.int_in_range(1..=3_u8)? {
        change(u, &mut state, &mut model)?;
        let (epoch, expected) = (state.snapshot(since), model.clone());
        let mut written = state.write(u.int_in_range(0..=4)?);
        change(u, &mut state, &mut model)?;
        while written.is_none() {
            written = state.write(64);
        }
        let mut file = written.expect("complete").into_bytes();
        if damage_bytes(u, &mut file)? {
            reached.add("file refused", restored.restore(&file).is_err());
            break;
        }
        restored.restore(&file).expect("an undamaged file");
        assert_eq!(restored.len(), expected.len());
        assert!(
            expected
                .iter()
                .all(|(key, value)| restored.get(key) == Some(value))
        );
        reached.add("increment restored", since.replace(epoch).is_some());
    }

    let records: Vec<_> = model.into_values().collect();
    let mut file = schema::to_bytes(&records).expect("a readable type");
    let is_damaged = damage_bytes(u, &mut file)?;
    let (same, newer) = (
        schema::restore::<Record>(&file),
        schema::restore::<NewerRecord>(&file),
    );
    if !is_damaged {
        assert_eq!(same.expect("the same type"), records);
        reached.add("newer type restored", !records.is_empty());
        let expected = records.into_iter().map(|old| NewerRecord {
            kept: old.kept,
            count: old.count.into(),
        });
        assert!(expected.eq(newer.expect("a compatible type")));
    }
    Ok(())
}

fn change(
    u: &mut Unstructured<'_>,
    state: &mut Keyed<u8, Record>,
    model: &mut BTreeMap<u8, Record>,
) -> Result<()> {
    for _ in 0..u.int_in_range(0..=4_u8)? {
        let key = u.int_in_range(0..=7)?;
        if u.ratio(1, 4)? {
            assert_eq!(state.remove(&key), model.remove(&key));
        } else {
            let record = Record {
                count: u.arbitrary()?,
                name: "n".repeat(u.int_in_range(0..=3)?),
                kept: u.arbitrary()?,
                dropped: u.arbitrary()?,
            };
            model.insert(key, record.clone());
            state.insert(key, record);
        }
    }
    Ok(())
}
