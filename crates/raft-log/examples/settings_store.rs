//! The program that `doc/guide.md` builds and explains.

use std::collections::BTreeMap;
use std::path::Path;

use raft_log::wal::{Files, Wal};
use raft_log::{
    Action, Membership, Message, NodeId, Options, Payload, PersistentState, Position, Raft,
    StateRole, Time,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Server {
    raft: Raft,
    wal: Wal<Files>,
    settings: BTreeMap<String, String>,
    /// The last entry that `settings` includes.
    applied: Position,
}

/// Applies lines such as `colour=blue`. Commands and snapshots both consist of them.
fn apply(server: &mut Server, lines: &[u8]) -> Result<()> {
    for line in str::from_utf8(lines)?.lines() {
        if let Some((key, value)) = line.split_once('=') {
            server.settings.insert(key.into(), value.into());
        }
    }
    Ok(())
}

const SEGMENT_BYTES: u64 = 1 << 20;

fn found(root: &Path, id: NodeId) -> Result<()> {
    let directory = root.join(id.to_string());
    std::fs::create_dir(&directory)?;
    let state = PersistentState::bootstrap(Membership::of([1, 2, 3]));
    Wal::create(Files::new(&directory), SEGMENT_BYTES, &state)?;
    Ok(())
}

fn start(root: &Path, id: NodeId, now: Time) -> Result<Server> {
    let directory = root.join(id.to_string());
    let (wal, recovery) = Wal::open(Files::new(&directory), SEGMENT_BYTES)?;
    Ok(Server {
        // The second argument seeds the election timeouts, and must differ between servers.
        raft: Raft::new(Options::new(id, id), &recovery.boot, now)?,
        wal,
        settings: BTreeMap::new(),
        applied: Position::default(),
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
                    if let Payload::Command(bytes) = &entry.payload {
                        apply(server, bytes)?;
                    }
                    server.applied = entry.at;
                }
                server.raft.applied(now, server.applied.index);
            }
            Action::Restore(snapshot) => {
                server.settings.clear();
                apply(server, snapshot.data())?;
                server.applied = snapshot.last();
                server.raft.applied(now, server.applied.index);
            }
            other => unreachable!("this program has no reads: {other:?}"),
        }
    }
    Ok(outbox)
}

fn compact(server: &mut Server, now: Time) -> Result<()> {
    let mut lines = String::new();
    for (key, value) in &server.settings {
        lines += &format!("{key}={value}\n");
    }
    let data = lines.as_bytes().into();
    // The last argument keeps that many of the old entries for slow followers.
    Ok(server.raft.try_compact(now, server.applied, data, 0)?)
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
        found(root.path(), id)?;
        servers.insert(id, start(root.path(), id, now)?);
    }
    let first = run(&mut servers, &mut now)?;
    let leader = &mut servers.get_mut(&first).expect("it runs").raft;
    leader.propose(now, [b"colour=blue".as_slice().into()])?;
    run(&mut servers, &mut now)?;
    for server in servers.values_mut() {
        compact(server, now)?;
    }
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
