//! Data directories of `raft-server` with a user's state machine. Each has a base snapshot of
//! several blocks, and deltas.

use std::collections::BTreeMap;
use std::fs;

use raft_server_reader::{Directory, Record, restore_value};
use serde::{Deserialize, Serialize};

use crate::archive::unpack;

/// Its deltas hold commands, its log has later entries, and its saved state has no schema.
const WITH_COMMANDS: &str = "8a5bd37b/raft.tar.xz";
/// Its deltas hold results, and its saved state has a schema.
const WITH_RESULTS: &str = "d621f630/ledger.tar.xz";

/// The part of the state that was in memory.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Ledger {
    balances: BTreeMap<String, i64>,
    /// The number of the latest receipt.
    receipts: u64,
}

#[derive(Deserialize)]
enum Command {
    Pay {
        account: String,
        cents: i64,
        note: String,
    },
    Shred(u64),
}

#[derive(Default)]
struct Contents {
    ledger: Ledger,
    /// The rows that were on disk.
    receipts: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Contents {
    fn apply(&mut self, command: Command) {
        match command {
            Command::Pay {
                account,
                cents,
                note,
            } => {
                self.ledger.receipts += 1;
                *self.ledger.balances.entry(account).or_default() += cents;
                self.receipts
                    .insert(self.ledger.receipts.to_be_bytes().into(), note.into());
            }
            Command::Shred(number) => drop(self.receipts.remove(&number.to_be_bytes()[..])),
        }
    }
}

#[test]
fn directory_is_read_without_its_database() {
    let mut expected = Contents::default();
    history().into_iter().for_each(|it| expected.apply(it));
    for archive in [WITH_COMMANDS, WITH_RESULTS] {
        let data = unpack(archive, &["ledger"]);
        fs::remove_file(data.path("ledger/state.redb")).unwrap();
        let mut found = Contents::default();
        let replay = |record: Record<'_, Command>| {
            match record {
                Record::Row {
                    key,
                    value: Some(note),
                } => drop(found.receipts.insert(key.into(), note.into())),
                Record::Row { key, value: None } => drop(found.receipts.remove(key)),
                Record::SavedState(mut bytes) => found.ledger = restore_value(&mut bytes)?,
                Record::Command { command, .. } => found.apply(command),
            }
            Ok(())
        };
        let directory = Directory::open_latest(&[data.path("ledger")]).unwrap();
        assert_eq!(directory.cluster(), "bank");
        directory.replay(replay).unwrap();
        assert_eq!(found.ledger, expected.ledger, "{archive}");
        assert!(found.receipts == expected.receipts, "{archive}");
        assert_eq!(found.ledger.balances.len(), 13);
        assert_eq!(found.receipts.len(), 315);
    }
}

/// The commands that wrote the ledgers.
fn history() -> Vec<Command> {
    let mut commands = Vec::new();
    for number in 1..=350_u32 {
        commands.push(Command::Pay {
            account: format!("account {}", number % 13),
            cents: i64::from(number * number % 997) - 400,
            note: format!("receipt {number:04}, Zürich; ").repeat(400),
        });
        if number.is_multiple_of(10) {
            commands.push(Command::Shred((number / 2).into()));
        }
    }
    commands
}
