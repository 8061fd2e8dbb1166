//! Snapshots of `chandy_lamport::tcp`: two branches of a bank, with payments in flight.

use std::net::TcpListener;
use std::thread;

use chandy_lamport::Directory;
use chandy_lamport::tcp::{Config, Event, Peer};
use serde::{Deserialize, Serialize};

use crate::archive::unpack;

const ROUNDS: usize = 600;
/// Branch 0 starts a snapshot after this many rounds.
const SNAPSHOT_INTERVAL: usize = 100;

/// The state of a branch in the example `snapshot-cluster`, which wrote the snapshots.
#[derive(Serialize, Deserialize)]
struct State {
    balance: i64,
    rounds_paid: usize,
    payments_received: usize,
}

#[derive(Debug)]
struct Balances {
    restored: i64,
    last: i64,
}

#[test]
fn no_payment_is_lost_or_made_twice() {
    let data = unpack("4f91dac4/data.tar.xz", &["bank"]);
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(TcpListener::local_addr);
    let addresses = addresses.map(|address| address.unwrap().to_string());
    let branches = listeners.into_iter().enumerate().map(|(index, listener)| {
        let config = Config::new(index, &addresses);
        let storage = Directory::open(&data.path(format!("bank/{index}"))).unwrap();
        thread::spawn(move || {
            let (peer, state) = Peer::connect(&config, listener, storage).unwrap();
            run_branch(index, peer, state.expect("a snapshot is restored"))
        })
    });
    let branches = Vec::from_iter(branches).into_iter();
    let balances = Vec::from_iter(branches.map(|branch| branch.join().unwrap()));
    assert_eq!(balances[0].restored, 1006);
    assert_eq!(balances[0].last, 1009);
    assert_eq!(balances[0].last + balances[1].last, 2000);
}

fn run_branch(index: usize, mut peer: Peer<State, i64>, mut state: State) -> Balances {
    let restored = state.balance;
    loop {
        pay(index, &mut peer, &mut state);
        match peer.receive(&state, None).unwrap() {
            Event::Message { message, .. } => {
                state.balance += message;
                state.payments_received += 1;
            }
            Event::Ended => break,
            _ => {}
        }
    }
    Balances {
        restored,
        last: state.balance,
    }
}

/// Pays the next round once the other branch's payment for the previous one has arrived.
fn pay(index: usize, peer: &mut Peer<State, i64>, state: &mut State) {
    let is_due = state.payments_received >= state.rounds_paid;
    if is_due && state.rounds_paid < ROUNDS {
        let other = 1 - index;
        let amount = [3, 14, 15, 9, 26, 5, 35][(3 * index + other + state.rounds_paid) % 7];
        state.balance -= amount;
        peer.send(other, &amount).unwrap();
        state.rounds_paid += 1;
        if index == 0 && state.rounds_paid.is_multiple_of(SNAPSHOT_INTERVAL) {
            peer.start_snapshot(state).unwrap();
        }
    }
    if state.rounds_paid >= ROUNDS {
        peer.finish().unwrap();
    }
}
