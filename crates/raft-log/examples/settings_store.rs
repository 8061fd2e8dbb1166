//! The program that `doc/guide.md` builds and explains.

use std::collections::BTreeMap;
use std::path::Path;

use raft_log::wal::{Files, Wal, WalError};
use raft_log::{
    Action, Membership, Message, NodeId, Options, Payload, PersistentState, Raft, StateRole, Time,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Server {
    raft: Raft,
    wal: Wal<Files>,
    settings: BTreeMap<String, String>,
}

fn start(root: &Path, id: NodeId, now: Time) -> Result<Server> {
    const SEGMENT_BYTES: u64 = 1 << 20;
    let directory = root.join(id.to_string());
    std::fs::create_dir_all(&directory)?;
    let (wal, state) = match Wal::open(Files::new(&directory), SEGMENT_BYTES) {
        Ok((wal, recovery)) => (wal, recovery.boot),
        Err(WalError::Empty) => {
            let state = PersistentState::bootstrap(Membership::of([1, 2, 3]));
            let wal = Wal::create(Files::new(&directory), SEGMENT_BYTES, &state)?;
            (wal, state)
        }
        Err(error) => return Err(error.into()),
    };
    // The second argument seeds the election timeouts, and must differ between servers.
    let raft = Raft::new(Options::new(id, id), &state, now)?;
    let settings = BTreeMap::new();
    Ok(Server {
        raft,
        wal,
        settings,
    })
}

/// Returns the messages to send, each with its receiver.
fn execute(server: &mut Server, now: Time) -> Result<Vec<(NodeId, Message)>> {
    let mut outbox = Vec::new();
    for action in server.raft.actions().collect::<Vec<_>>() {
        match action {
            Action::Send { to, message } => outbox.push((to, message)),
            Action::Write(write) => {
                server.wal.append(write)?;
                if let Some(ticket) = server.wal.sync()? {
                    server.raft.stored(now, ticket);
                }
            }
            Action::Apply(entries) => {
                for entry in entries {
                    if let Payload::Command(bytes) = &entry.payload
                        && let Some((key, value)) = str::from_utf8(bytes)?.split_once('=')
                    {
                        server.settings.insert(key.into(), value.into());
                    }
                    server.raft.applied(now, entry.at.index);
                }
            }
            other => unreachable!("this program has no snapshots or reads: {other:?}"),
        }
    }
    Ok(outbox)
}

/// Runs the servers for 1,000 ms, and returns the leader.
fn run(servers: &mut BTreeMap<NodeId, Server>, now: &mut Time) -> Result<NodeId> {
    for _ in 0..1_000 {
        *now += 1;
        let mut network = Vec::new();
        for (&from, server) in servers.iter_mut() {
            server.raft.tick(*now);
            network.push((from, execute(server, *now)?));
        }
        for (from, outbox) in network {
            for (to, message) in outbox {
                if let Some(server) = servers.get_mut(&to) {
                    server.raft.receive(*now, from, message)?;
                }
            }
        }
    }
    let mut rafts = servers.values().map(|server| &server.raft);
    let leader = rafts.find(|raft| raft.role() == StateRole::Leader);
    Ok(leader.ok_or("no leader was elected")?.id())
}

fn main() -> Result<()> {
    let (root, mut now) = (tempfile::tempdir()?, 0);
    let mut servers = BTreeMap::new();
    for id in 1..=3 {
        servers.insert(id, start(root.path(), id, now)?);
    }
    let first = run(&mut servers, &mut now)?;
    let leader = &mut servers.get_mut(&first).expect("it runs").raft;
    leader.propose(now, [b"colour=blue".as_slice().into()])?;
    run(&mut servers, &mut now)?;

    servers.remove(&first);
    let second = run(&mut servers, &mut now)?;
    let leader = &mut servers.get_mut(&second).expect("it runs").raft;
    leader.propose(now, [b"size=10".as_slice().into()])?;

    servers.insert(first, start(root.path(), first, now)?);
    run(&mut servers, &mut now)?;
    for server in servers.values() {
        assert_eq!(server.settings["colour"], "blue");
        assert_eq!(server.settings["size"], "10");
    }
    Ok(())
}

#[test]
fn guide_shows_this_program_and_it_works() {
    let blocks = include_str!("../doc/guide.md").split("```rust\n").skip(1);
    let blocks = blocks.filter_map(|block| block.split("```").next());
    let program = format!("\n\n{}\n#[test]", Vec::from_iter(blocks).join("\n"));
    let is_same = include_str!("settings_store.rs").contains(&program);
    assert!(is_same, "change doc/guide.md and this file together");
    main().unwrap();
}
