//! The state machine that wrote the ledgers: balances in memory, and receipts on disk.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use raft_server::Values;
use raft_server::state_machine::{StateMachine, restore_value, save_value};
use raft_server::store::StoreError;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub(super) balances: BTreeMap<String, i64>,
    /// The number of the latest receipt.
    pub(super) receipts: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Pay {
        account: String,
        cents: i64,
        note: String,
    },
    Shred(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Reply {
    Paid { receipt: u64, balance: i64 },
    Shredded(bool),
}

/// Asks for the ledger, and for a page of the receipts from this number on.
#[derive(Serialize, Deserialize)]
pub(super) struct Query {
    pub(super) first_receipt: u64,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) ledger: Ledger,
    pub(super) receipts: BTreeMap<u64, String>,
}

const PAGE_RECEIPTS: usize = 20;

impl StateMachine for Ledger {
    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type Answer = Contents;
    const NAME: &'static str = "ledger";

    fn apply(&mut self, command: Command, receipts: &mut Values<'_>) -> Result<Reply, StoreError> {
        match command {
            Command::Pay {
                account,
                cents,
                note,
            } => {
                self.receipts += 1;
                receipts.insert(&self.receipts.to_be_bytes(), note.as_bytes())?;
                let balance = self.balances.entry(account).or_default();
                *balance += cents;
                Ok(Reply::Paid {
                    receipt: self.receipts,
                    balance: *balance,
                })
            }
            Command::Shred(number) => {
                let existed = receipts.get(&number.to_be_bytes())?.is_some();
                receipts.remove(&number.to_be_bytes())?;
                Ok(Reply::Shredded(existed))
            }
        }
    }

    fn query(&self, query: Query, values: &Values<'_>) -> Result<Contents, StoreError> {
        let first = query.first_receipt.to_be_bytes();
        let mut receipts = BTreeMap::new();
        for row in values.range(first.as_slice()..)?.take(PAGE_RECEIPTS) {
            let (key, note) = row?;
            let number = u64::from_be_bytes(key.try_into().unwrap());
            receipts.insert(number, String::from_utf8(note).unwrap());
        }
        Ok(Contents {
            ledger: self.clone(),
            receipts,
        })
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        save_value(self, output)
    }

    fn load(input: &mut dyn Read) -> io::Result<Self> {
        restore_value(input)
    }
}
