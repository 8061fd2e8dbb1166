//! The branches of a bank pay each other over TCP, and take snapshots without stopping. One is
//! killed during a snapshot, and all return to the one before it.

mod demo;

use std::net::TcpListener;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use chandy_lamport::Directory;
use chandy_lamport::tcp::{Config, Error, Event, Peer, Security};
use clap::{Parser, Subcommand};
use example_support::demo::event;
use serde::{Deserialize, Serialize};

/// Branch 0 starts a snapshot after this many rounds.
const SNAPSHOT_INTERVAL: usize = 100;

/// Move money. Without a command, start three branches on this host and kill one of them.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// Run one branch, and check its final balance.
    Branch(Branch),
}

#[derive(clap::Args)]
struct Branch {
    /// This branch's position among the addresses, from 0.
    #[arg(long)]
    index: usize,
    /// The directory for this branch's snapshots.
    #[arg(long)]
    data: PathBuf,
    /// The balance with which this branch begins.
    #[arg(long, default_value_t = 1_000)]
    opening: i32,
    /// How often each branch pays all others. It must be the same on all hosts.
    #[arg(long, default_value_t = 250)]
    rounds: usize,
    /// The HOST:PORT of each branch, in the same order on all hosts.
    #[arg(required = true, num_args = 2..)]
    addresses: Vec<String>,
}

/// All that a branch needs to continue after a failure.
#[derive(Serialize, Deserialize)]
struct State {
    balance: i64,
    rounds_paid: usize,
    payments_received: usize,
}

fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    let Some(Role::Branch(branch)) = Args::parse().role else {
        return demo::run();
    };
    let balance = loop {
        match branch.run() {
            Ok(balance) => break balance,
            // After a failure, the surviving branches must return to the snapshot too.
            Err(error) => match error.downcast()? {
                Error::Lost { process, .. } => branch.say(&format!("has lost branch {process}")),
                error => return Err(error.into()),
            },
        }
    };
    let expected = branch.expected_balance();
    ensure!(
        balance == expected,
        "the balance is {balance}, but it should be {expected}"
    );
    branch.say(&format!("ends with {balance}, which is correct"));
    Ok(())
}

impl Branch {
    /// Runs from the last complete snapshot to the end, and returns the balance.
    fn run(&self) -> Result<i64> {
        let address = self
            .addresses
            .get(self.index)
            .context("--index must be below the number of addresses")?;
        let listener =
            TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        let mut config = Config::new(self.index, &self.addresses);
        config.security = Security::from_env()?;
        let (mut peer, restored) = Peer::connect(&config, listener, Directory::open(&self.data)?)?;
        let mut state = restored.unwrap_or_else(|| State {
            balance: self.opening.into(),
            rounds_paid: 0,
            payments_received: 0,
        });
        match peer.restored() {
            Some(id) => self.say(&format!(
                "restores {} from snapshot {}",
                state.balance, id.0
            )),
            None => self.say(&format!("begins with {}", state.balance)),
        }

        loop {
            self.pay(&mut peer, &mut state)?;
            // The peer handles the markers. It copies the state when the first one arrives.
            match peer.receive(&state, None)? {
                Event::Message { message, .. } => {
                    state.balance += message;
                    state.payments_received += 1;
                }
                Event::StateTaken(id) => {
                    self.say(&format!("records {} for snapshot {}", state.balance, id.0));
                }
                Event::Saved { id, in_flight } => {
                    let sum: i64 = in_flight.iter().map(|(_, amount)| amount).sum();
                    self.say(&format!("saves snapshot {}, with {sum} in flight", id.0));
                }
                Event::Complete(id) => {
                    self.say(&format!("knows that all have saved snapshot {}", id.0));
                }
                Event::Ended => return Ok(state.balance),
                _ => {}
            }
        }
    }

    /// Pays the next round once a round's worth of payments has arrived, so that money is always
    /// in flight.
    fn pay(&self, peer: &mut Peer<State, i64>, state: &mut State) -> Result<(), Error> {
        let is_due = state.payments_received >= state.rounds_paid * self.others().count();
        if is_due && state.rounds_paid < self.rounds {
            for to in self.others() {
                let amount = amount(self.index, to, state.rounds_paid);
                state.balance -= amount;
                peer.send(to, &amount)?;
            }
            state.rounds_paid += 1;
            if self.index == 0 && state.rounds_paid.is_multiple_of(SNAPSHOT_INTERVAL) {
                peer.start_snapshot(state)?;
            }
        }
        if state.rounds_paid >= self.rounds {
            peer.finish()?;
        }
        Ok(())
    }

    /// Computes the final balance without messages or snapshots.
    fn expected_balance(&self) -> i64 {
        let mut balance = self.opening.into();
        for round in 0..self.rounds {
            for other in self.others() {
                balance += amount(other, self.index, round) - amount(self.index, other, round);
            }
        }
        balance
    }

    fn others(&self) -> impl Iterator<Item = usize> {
        (0..self.addresses.len()).filter(|&other| other != self.index)
    }

    fn say(&self, text: &str) {
        event(format!("branch {}", self.index), text);
    }
}

/// What one branch pays another in a round.
fn amount(from: usize, to: usize, round: usize) -> i64 {
    [3, 14, 15, 9, 26, 5, 35][(3 * from + to + round) % 7]
}
