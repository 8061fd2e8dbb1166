//! Clusters whose application changes its behaviour, its commands or the type of its state.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::marker::PhantomData;

use raft_server::Values;
use raft_server::protocol::ReadConsistency::{Linearizable, Stale};
use raft_server::recover::RecoverySource;
use raft_server::state_machine::{
    Replicated, StateMachine, digest_value, restore_value, save_value,
};
use raft_server::store::StoreError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, assert_refused, wait_until};

/// A bank account that charges `FEE` for each deposit once the cluster version has reached
/// `VERSION`. It keeps the receipts of the last ten deposits.
#[derive(Default)]
struct Account<const FEE: u64, const VERSION: u32>(u64);

type Bank<const FEE: u64, const VERSION: u32 = 0> = Replicated<Account<FEE, VERSION>>;

impl<const FEE: u64, const VERSION: u32> StateMachine for Account<FEE, VERSION> {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    /// The balance, and the number of receipts.
    type Answer = (u64, usize);
    const NAME: &'static str = "bank";
    const VERSION: u32 = VERSION;

    fn required_version(cents: &u64) -> u32 {
        u32::from(*cents > 100)
    }

    fn apply(&mut self, cents: u64, receipts: &mut Values<'_>) -> Result<u64, StoreError> {
        self.0 += cents - FEE * u64::from(receipts.cluster_version() >= VERSION);
        receipts.insert(&self.0.to_be_bytes(), &[0; 1_000])?;
        receipts.remove(&self.0.saturating_sub(1_000).to_be_bytes())?;
        Ok(self.0)
    }

    fn query(&self, (): (), receipts: &Values<'_>) -> Result<(u64, usize), StoreError> {
        Ok((self.0, receipts.range(..)?.count()))
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        save_value(&self.0, output)
    }

    fn load(input: &mut dyn Read) -> io::Result<Self> {
        restore_value(input).map(Self)
    }

    fn digest(&self) -> Option<u64> {
        digest_value(&self.0)
    }

    fn report(server: u64, message: &str) {
        eprintln!("server {server}: {message}");
    }
}

#[test]
fn snapshots_store_results_instead_of_commands() {
    let mut cluster = Cluster::<Bank<0>>::new("127.0.94.1", 1, 5_000);
    let mut client = cluster.client(1);
    for deposit in 1..=14 {
        client.execute(&100).unwrap();
        match deposit {
            10 | 11 | 14 => cluster.snapshot(1),
            12 => {
                cluster.stop(1);
                cluster.start(1);
            }
            _ => {}
        }
    }
    cluster.stop(1);
    cluster.start_as::<Bank<1>>(1).unwrap();
    cluster.assign_address(2);
    cluster.start_as::<Bank<1>>(2).unwrap();
    cluster.add_learner(2);
    assert_eq!(
        cluster
            .client_for_single_server(2)
            .query(&(), Stale)
            .unwrap(),
        (1_400, 10)
    );
    let files = cluster.data(2).join("snapshots").read_dir().unwrap();
    assert_eq!(files.count(), 3, "a base and two deltas");
}

#[test]
fn backup_holds_results_and_sessions() {
    let mut cluster = Cluster::<Bank<0>>::new("127.0.94.8", 1, 1 << 20);
    let (mut client, backup) = (cluster.client(1), cluster.data(9));
    client.execute_as(1, &100).unwrap();
    client.backup(&backup).unwrap();
    client.execute_as(2, &50).unwrap();
    cluster.stop(1);
    fs::remove_dir_all(cluster.data(1)).unwrap();
    let source = RecoverySource::<Bank<1>>::read(&backup).unwrap();
    source.begin_cluster(&cluster.data(1), "", 1).unwrap();
    cluster.start_as::<Bank<1>>(1).unwrap();
    assert_eq!(client.execute_as(1, &100).unwrap(), 100);
    assert_eq!(client.query(&(), Linearizable).unwrap(), (100, 1));
}

#[test]
fn upgraded_behaviour_starts_at_the_same_log_entry_on_all_replicas() {
    let mut cluster = Cluster::<Bank<0>>::new("127.0.94.2", 3, 1 << 20);
    let mut client = cluster.client(1);
    for id in 1..=3 {
        assert_eq!(client.execute(&100).unwrap(), id * 100);
        cluster.converge();
        cluster.stop(id);
        cluster.start_as::<Bank<1, 1>>(id).unwrap();
        cluster.transfer_to(id);
    }
    wait_until(|| client.execute(&1_001).is_ok());
    cluster.converge();
    cluster.stop(1);
    let error = cluster.start_as::<Bank<0>>(1).unwrap_err().to_string();
    assert!(error.contains("upgrade this server"), "{error}");
    fs::remove_file(cluster.data(1).join("state.redb")).unwrap();
    cluster.start_as::<Bank<1, 1>>(1).unwrap();
    cluster.converge();
    for id in 1..=3 {
        assert_eq!(
            cluster
                .client_for_single_server(id)
                .query(&(), Stale)
                .unwrap()
                .0,
            1_300
        );
    }
}

#[test]
fn diverged_replica_stops_serving() {
    let mut cluster = Cluster::<Bank<0>>::new("127.0.94.5", 3, 1 << 20);
    let mut client = cluster.client(1);
    client.execute(&100).unwrap();
    cluster.converge();
    cluster.stop(3);
    cluster.start_as::<Bank<1>>(3).unwrap();
    cluster.transfer_to(3);
    client.execute(&100).unwrap();
    for _ in 0..2 {
        wait_until(|| cluster.status(3).role == "diverged");
        for consistency in [Stale, Linearizable] {
            assert_eq!(cluster.client(3).query(&(), consistency).unwrap().0, 200);
        }
        cluster.stop(3);
        cluster.start(3);
    }
}

#[derive(Default, Serialize, Deserialize)]
enum OldCommand {
    #[default]
    Add,
}

#[derive(Default, Serialize, Deserialize)]
enum NewCommand {
    #[default]
    Add,
    Tick,
}

trait Stored: Default + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Default + Serialize + DeserializeOwned + Send + Sync + 'static> Stored for T {}

/// A state machine that appends the number 1000 to a collection of type `S` for each command of
/// type `C`.
#[derive(Default)]
struct Appender<C, S>(S, PhantomData<C>);

type List<C, S = Vec<u64>> = Replicated<Appender<C, S>>;

impl<C: Stored, S> StateMachine for Appender<C, S>
where
    S: Stored + std::fmt::Debug + IntoIterator<Item: From<u16>> + Extend<S::Item>,
{
    type Command = C;
    type Reply = ();
    type Query = ();
    type Answer = String;
    const NAME: &'static str = "list";

    fn apply(&mut self, _: C, _: &mut Values<'_>) -> Result<(), StoreError> {
        self.0.extend([1_000.into()]);
        Ok(())
    }

    fn query(&self, (): (), _: &Values<'_>) -> Result<String, StoreError> {
        Ok(format!("{:?}", self.0))
    }

    fn save(&self, output: &mut dyn Write) -> io::Result<()> {
        save_value(&self.0, output)
    }

    fn load(input: &mut dyn Read) -> io::Result<Self> {
        Ok(Self(restore_value(input)?, PhantomData))
    }
}

#[test]
fn changed_state_is_migrated_or_refused() {
    let mut cluster = Cluster::<List<OldCommand>>::new("127.0.94.3", 1, 1 << 20);
    let mut client = cluster.client(1);
    for _ in 0..2 {
        client.execute(&OldCommand::Add).unwrap();
    }
    cluster.stop(1);
    let error = cluster
        .start_as::<List<OldCommand, BTreeSet<u64>>>(1)
        .unwrap_err();
    assert!(error.to_string().contains("BTreeSet<u64>"), "{error}");
    cluster.start_as::<List<NewCommand, Vec<i64>>>(1).unwrap();
    assert_eq!(client.query(&(), Linearizable).unwrap(), "[1000, 1000]");
}

#[test]
fn state_without_a_schema_still_loads() {
    let released = [2, 0, 0, 0, 0, 0, 0, 0, 0xe8, 7];
    assert_eq!(restore_value::<u64>(&mut &released[..]).unwrap(), 1_000);
}

#[test]
fn new_command_is_refused_until_all_members_are_upgraded() {
    let mut cluster = Cluster::<List<OldCommand>>::new("127.0.94.4", 3, 1 << 20);
    let mut client = cluster.client_as::<List<NewCommand>>(1);
    client.execute(&NewCommand::Add).unwrap();
    for id in 1..=3 {
        assert_refused(client.execute(&NewCommand::Tick), "command");
        cluster.converge();
        cluster.stop(id);
        cluster.start_as::<List<NewCommand, Vec<i64>>>(id).unwrap();
        cluster.transfer_to(id);
    }
    wait_until(|| client.execute(&NewCommand::Tick).is_ok());
    assert_eq!(client.query(&(), Linearizable).unwrap(), "[1000, 1000]");
}

#[test]
fn serde_alias_is_not_counted_as_a_new_command() {
    #[derive(Default, Serialize, Deserialize)]
    enum RenamedCommand {
        #[default]
        #[serde(alias = "Push")]
        Add,
    }
    let mut cluster = Cluster::<List<RenamedCommand>>::new("127.0.94.7", 2, 1 << 20);
    let mut client = cluster.client_as::<List<NewCommand>>(1);
    client.execute(&NewCommand::Add).unwrap();
    cluster.converge();
    cluster.stop(1);
    cluster.start_as::<List<NewCommand, Vec<i64>>>(1).unwrap();
    // Retry, because server 2 refuses with a different message if the request reaches it first.
    wait_until(|| {
        cluster.transfer_to(1);
        let mut client = cluster.client_as::<List<NewCommand>>(1);
        let error = client.execute(&NewCommand::Tick).unwrap_err();
        error.to_string().contains("server 2 lacks this command")
    });
}

/// An unknown variant of a nested enum is not detected before the command is logged, so an older
/// server receives an entry that it cannot decode.
#[test]
fn server_survives_an_undecodable_command() {
    let mut cluster = Cluster::<List<Option<NewCommand>>>::new("127.0.94.6", 3, 1 << 20);
    let mut client = cluster.client(1);
    client.execute(&None).unwrap();
    cluster.converge();
    cluster.stop(3);
    client.execute(&Some(NewCommand::Tick)).unwrap();
    cluster.start_as::<List<Option<OldCommand>>>(3).unwrap();
    wait_until(|| cluster.status(3).role == "outdated");
    assert_eq!(
        cluster.client(3).query(&(), Linearizable).unwrap(),
        "[1000, 1000]"
    );
    cluster.stop(3);
    cluster.start(3);
    wait_until(|| {
        cluster
            .client_for_single_server(3)
            .query(&(), Stale)
            .unwrap()
            == "[1000, 1000]"
    });
}
