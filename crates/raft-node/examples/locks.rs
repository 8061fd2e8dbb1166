//! A service for expiring locks, on a `DiskMap`: `cargo run -p raft-node --example locks`.
#![expect(clippy::print_stdout, reason = "an example")]

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use raft_node::{Client, Config, Context, DataDir, DiskMap, Node, Rows, Service, Tcp};
use serde::{Deserialize, Serialize};

const LEASE_MAX: Duration = Duration::from_secs(365 * 86_400);
/// Each command deletes up to this many expired locks, so they never pile up.
const SWEEP_LOCKS: usize = 16;

/// The prefixes of two tables: the locks by name, and their names by expiry.
const BY_NAME: &[u8] = b"n";
const BY_EXPIRY: &[u8] = b"e";

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Lock {
    /// The fencing token.
    token: u64,
    /// The group's elapsed time at which the lock ends.
    expiry: Duration,
}

/// Takes a lock. With a lease of zero, it only deletes expired locks.
#[derive(Serialize, Deserialize)]
struct Acquire {
    name: String,
    lease: Duration,
}

fn name_key(name: &[u8]) -> Vec<u8> {
    [BY_NAME, name].concat()
}

fn expiry_key(expiry: Duration, name: &[u8]) -> Vec<u8> {
    [BY_EXPIRY, &expiry.as_nanos().to_be_bytes(), name].concat()
}

fn find(rows: &Rows<'_>, name: &[u8]) -> io::Result<Option<Lock>> {
    let decode = |bytes: Vec<u8>| postcard::from_bytes(&bytes).map_err(io::Error::other);
    rows.get(name_key(name))?.map(decode).transpose()
}

fn sweep(rows: &mut Rows<'_>, now: Duration) -> io::Result<()> {
    let expired = rows.range(BY_EXPIRY.to_vec()..expiry_key(now, b""))?;
    for (key, name) in expired.take(SWEEP_LOCKS).collect::<io::Result<Vec<_>>>()? {
        rows.remove(key)?;
        rows.remove(name_key(&name))?;
    }
    Ok(())
}

struct Locks;

impl Service for Locks {
    type Command = Acquire;
    /// The fencing token, unless the lock is held.
    type Reply = Option<u64>;
    type Query = String;
    type Answer = Option<Lock>;
    const TICK: Option<Duration> = Some(Duration::from_millis(500));

    fn apply(rows: &mut Rows<'_>, command: Acquire, context: &Context) -> io::Result<Option<u64>> {
        if command.lease > LEASE_MAX {
            return Err(raft_node::reject("a lease may last a year at most"));
        }
        sweep(rows, context.elapsed)?;
        let name = command.name.as_bytes();
        let old = find(rows, name)?;
        if command.lease.is_zero() || old.is_some_and(|it| it.expiry > context.elapsed) {
            return Ok(None);
        }
        if let Some(old) = old {
            rows.remove(expiry_key(old.expiry, name))?;
        }
        let lock = Lock {
            token: context.index,
            expiry: context.elapsed + command.lease,
        };
        let value = postcard::to_vec(&lock).map_err(io::Error::other)?;
        rows.insert(name_key(name), value)?;
        rows.insert(expiry_key(lock.expiry, name), name)?;
        Ok(Some(lock.token))
    }

    fn query(rows: &Rows<'_>, name: String, context: &Context) -> io::Result<Option<Lock>> {
        Ok(find(rows, name.as_bytes())?.filter(|lock| lock.expiry > context.elapsed))
    }

    fn frees_space(command: &Acquire) -> bool {
        command.lease.is_zero()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    let mut members = BTreeMap::new();
    for id in 1..=4 {
        let transport = Tcp::bind("127.0.0.1:0", None)?;
        members.insert(id, transport.local_addr().to_string());
        let config = Config::new("locks", id, &members[&id]);
        let path = root.path().join(id.to_string());
        let disk = DataDir::open(&path)?;
        let open = move |group| DiskMap::<Locks>::open(path.join(format!("{group}.map")));
        // At each later start, a node would call `Node::reopen`.
        nodes.push(match id {
            1 => Node::bootstrap(config, disk, transport, open).await?,
            _ => Node::join(config, disk, transport, open).await?,
        });
    }
    let client = Client::<DiskMap<Locks>>::new("locks", members.values(), None);
    let spare = members.split_off(&4);
    let group = nodes[0].create_group(1, &members).await?;

    let acquire = |name: &str, lease| Acquire {
        name: name.to_owned(),
        lease,
    };
    let printer = acquire("printer", Duration::from_secs(600));
    let first = client.propose(1, &printer).await?;
    println!("first attempt: {first:?}");
    group.move_member(1, 4, &spare[&4]).await?;
    let second = nodes[3].group(1).propose(&printer).await?;
    println!("second attempt, on the node that replaced the leader: {second:?}");
    assert!(first.is_some() && second.is_none());

    let scanner = acquire("scanner", Duration::from_millis(300));
    client.propose(1, &scanner).await?;
    let is_free = |lock: &Option<Lock>| lock.is_none();
    client
        .wait_for(1, &scanner.name, Duration::MAX, is_free)
        .await?;
    let third = client.propose(1, &scanner).await?;
    println!("after waiting for another lock to expire: {third:?}");
    assert!(third > first);
    Ok(())
}

#[test]
fn lock_survives_replica_move_and_expires() {
    main().unwrap();
}

#[test]
fn expired_locks_are_deleted_and_a_wrong_lease_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let mut map = DiskMap::<Locks>::open(root.path().join("map")).unwrap();
    let mut context = Context::new(1, std::time::UNIX_EPOCH, 0);
    let take_all = |rows: &mut Rows<'_>| {
        let mut take = |name: u32, lease| {
            context.elapsed += Duration::from_secs(1);
            let name = name.to_string();
            Locks::apply(rows, Acquire { name, lease }, &context)
        };
        assert!(take(0, Duration::MAX).is_err());
        (0..400).try_for_each(|name| take(name, Duration::from_millis(1)).map(drop))
    };
    map.update(take_all).unwrap();
    assert_eq!(map.rows().unwrap().len(), 2);
}
