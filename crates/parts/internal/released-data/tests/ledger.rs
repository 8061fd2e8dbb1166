//! Data directories of `raft-server` with a user's state machine. Each has a base snapshot of
//! several blocks, and deltas.

mod machine;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use raft_server::client::Client;
use raft_server::protocol::{ReadConsistency, Request};
use raft_server::recover::RecoverySource;
use raft_server::server::Settings;
use raft_server::state_machine::Replicated;

use crate::archive::{Unpacked, unpack};
use crate::raft_servers::{Running, TIMEOUT, ask_until, reserve_addresses};
use machine::{Command, Contents, Ledger, Query, Reply};

type Bank = Client<Replicated<Ledger>>;

const CLUSTER: &str = "bank";
/// Its deltas hold commands, its log has later entries, and its saved state has no schema.
const WITH_COMMANDS: &str = "8a5bd37b/raft.tar.xz";
/// Its deltas hold results, and its saved state has a schema.
const WITH_RESULTS: &str = "d621f630/ledger.tar.xz";

#[test]
fn directory_opens() {
    for data in ledgers() {
        assert_opens(&data.path("ledger"));
    }
}

#[test]
fn database_is_rebuilt_from_the_snapshot_files() {
    for data in ledgers() {
        fs::remove_file(data.path("ledger/state.redb")).unwrap();
        assert_opens(&data.path("ledger"));
    }
}

#[test]
fn directory_is_recovered_as_a_new_cluster() {
    for data in ledgers() {
        let source = RecoverySource::<Replicated<Ledger>>::read(&data.path("ledger")).unwrap();
        source.begin_cluster(&data.path("new"), CLUSTER, 1).unwrap();
        assert_opens(&data.path("new"));
    }
}

#[test]
fn snapshot_files_are_sent_to_a_new_server() {
    for data in ledgers() {
        let addresses = reserve_addresses(2);
        let (old_address, new_address) = addresses.split_at(1);
        let old = start(settings(1, old_address, &data.path("ledger")));
        let new = start(Settings {
            join: true,
            ..settings(2, &addresses, &data.path("new"))
        });
        let mut leader = client(old_address);
        add_second_voter(&mut leader, &new_address[0]);
        let last = leader.status().unwrap().last;
        let mut newcomer = client(new_address);
        ask_until(|| newcomer.status().unwrap().applied >= last);
        assert_whole(&mut newcomer, ReadConsistency::Stale);
        new.stop();
        old.stop();
    }
}

fn ledgers() -> impl Iterator<Item = Unpacked> {
    let archives = [WITH_COMMANDS, WITH_RESULTS].into_iter();
    archives.map(|archive| {
        eprintln!("opening {archive}");
        unpack(archive, &["ledger"])
    })
}

/// Server `id` has the address `addresses[id - 1]`.
fn settings(id: u64, addresses: &[String], directory: &Path) -> Settings {
    let peers = (1..).zip(addresses.to_vec()).collect();
    let mut settings = Settings::new(id, peers, directory).unwrap();
    settings.cluster = CLUSTER.into();
    settings.snapshot_bytes = 256 << 10;
    settings
}

fn start(settings: Settings) -> Running {
    Running::start::<Replicated<Ledger>>(settings)
}

fn client(addresses: &[String]) -> Bank {
    Client::new(CLUSTER, addresses, TIMEOUT)
}

fn add_second_voter(leader: &mut Bank, address: &str) {
    let requests = [
        Request::Address {
            node: 2,
            address: address.into(),
        },
        Request::Members {
            voters: [1].into(),
            learners: [2].into(),
        },
        Request::Members {
            voters: [1, 2].into(),
            learners: [].into(),
        },
    ];
    for request in requests {
        leader.admin(&request).unwrap();
    }
}

fn assert_opens(directory: &Path) {
    let address = reserve_addresses(1);
    let server = start(settings(1, &address, directory));
    assert_whole(&mut client(&address), ReadConsistency::Linearizable);
    server.stop();
}

/// Compares every balance and receipt with what was paid, and pays once more.
fn assert_whole(bank: &mut Bank, consistency: ReadConsistency) {
    let found = read_all(bank, consistency);
    let expected = expected_contents();
    assert_eq!(found.ledger, expected.ledger);
    assert!(found.receipts == expected.receipts, "the receipts differ");
    assert_eq!(found.ledger.balances.len(), 13);
    assert_eq!(found.receipts.len(), 315);

    let payment = Command::Pay {
        account: "account 1".into(),
        cents: 5,
        note: String::new(),
    };
    let reply = Reply::Paid {
        receipt: expected.ledger.receipts + 1,
        balance: expected.ledger.balances["account 1"] + 5,
    };
    assert_eq!(bank.execute(&payment).unwrap(), reply);
}

fn read_all(bank: &mut Bank, consistency: ReadConsistency) -> Contents {
    let mut all = Contents::default();
    loop {
        let first_receipt = all.receipts.keys().next_back().map_or(0, |last| last + 1);
        let page = bank.query(&Query { first_receipt }, consistency).unwrap();
        all.ledger = page.ledger;
        if page.receipts.is_empty() {
            return all;
        }
        all.receipts.extend(page.receipts);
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

fn expected_contents() -> Contents {
    let mut ledger = Ledger::default();
    let mut receipts = BTreeMap::new();
    for command in history() {
        match command {
            Command::Pay {
                account,
                cents,
                note,
            } => {
                ledger.receipts += 1;
                *ledger.balances.entry(account).or_default() += cents;
                receipts.insert(ledger.receipts, note);
            }
            Command::Shred(number) => drop(receipts.remove(&number)),
        }
    }
    Contents { ledger, receipts }
}
