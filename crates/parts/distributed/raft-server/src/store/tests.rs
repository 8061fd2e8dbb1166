//! Tests of sessions, snapshots and the member registry.

use raft_log::snapshot_files::{FileWriter, Manifest};
use raft_log::wal::Files;

use super::*;
use crate::key_value::{KeyValue, Operation};
use crate::program::Outcome;
use crate::protocol::Effect;

/// A program whose clients only append to the value of `k`.
#[derive(Debug)]
struct Appends;

impl Program for Appends {
    type Operation<'a> = &'a str;

    const NAME: &'static str = "appends";

    fn fits(_: &&str) -> bool {
        true
    }

    fn run(suffix: &&str, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        let before = values.get(b"k")?.unwrap_or_default();
        values.insert(b"k", &[&before, suffix.as_bytes()].concat())?;
        Ok(Outcome::Done)
    }
}

type Store = super::Store<Appends>;
type Command = crate::protocol::Command<'static, &'static str>;

/// Encodes an entry as the leader does: a timestamp, then the commands.
fn entry(index: u64, clock: u64, commands: &[impl Serialize]) -> Entry {
    let mut bytes = postcard::to_vec(&clock).unwrap();
    for command in commands {
        postcard::to_extend(command, &mut bytes).unwrap();
    }
    Entry {
        at: Position { term: 1, index },
        payload: Payload::Command(bytes.into()),
    }
}

fn run(store: &mut Store, entry: Entry) -> Vec<Effect> {
    let mut effects = Vec::new();
    let on_result = |_, effect| effects.push(effect);
    store.run(&[entry], on_result).unwrap();
    effects
}

fn append(session: u64, sequence: u64) -> Command {
    Command::Run {
        session,
        sequence,
        operation: "x",
    }
}

#[test]
fn sessions_expire_by_log_time() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(&dir.path().join("state")).unwrap();
    let opened = run(&mut store, entry(1, 1_000, &[Command::Open, Command::Open]));
    assert_eq!(opened, [Effect::Opened(1), Effect::Opened(2)]);
    let twice = [append(1, 1), append(1, 1), append(2, 1)];
    assert_eq!(run(&mut store, entry(2, 1_000, &twice)), [Effect::Done; 3]);
    let later = 1_000 + SESSION_MS / 2;
    assert_eq!(
        run(&mut store, entry(3, later, &[append(1, 2)])),
        [Effect::Done]
    );
    // An older timestamp does not move log time backwards.
    assert_eq!(
        run(&mut store, entry(4, 5, &[append(1, 1)])),
        [Effect::Superseded]
    );
    let end = 1_000 + SESSION_MS + SWEEP_MS;
    let effects = run(&mut store, entry(5, end, &[append(2, 2), append(1, 3)]));
    assert_eq!(effects, [Effect::Expired, Effect::Done]);
    assert_eq!(store.value(b"k").unwrap().unwrap(), b"xxxx");
}

#[test]
fn registry_keeps_directory_id_and_latest_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(&dir.path().join("state")).unwrap();
    let record = |folder| Command::Folder { node: 3, folder };
    for (index, folder) in [(1, 70), (2, 70), (3, 71), (4, 72)] {
        run(&mut store, entry(index, 1, &[record(folder)]));
    }
    let snapshot = store.snapshot().unwrap()().unwrap();
    let mut other = Store::open(&dir.path().join("other")).unwrap();
    other
        .restore(Position { term: 1, index: 4 }, &snapshot)
        .unwrap();
    drop(other);
    let other = Store::open(&dir.path().join("other")).unwrap();
    for store in [&store, &other] {
        assert_eq!(store.cluster_identity().folders[&3], 70);
        assert_eq!(store.registry().incarnation(3), Some((72, 4)));
    }
    let payload = Payload::Membership(Arc::new(raft_log::Membership::of([1])));
    let at = Position { term: 1, index: 5 };
    run(&mut store, Entry { at, payload });
    assert_eq!(store.registry().incarnation(3), None);
}

#[test]
fn snapshot_restores_values_sessions_and_applied_index() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(&dir.path().join("state")).unwrap();
    let address = Command::Address {
        node: 7,
        address: "host:1",
    };
    run(
        &mut store,
        entry(1, 1, &[Command::Open, append(1, 1), address]),
    );
    let snapshot = store.snapshot().unwrap();
    // The snapshot does not contain later entries.
    run(&mut store, entry(2, 2, &[append(1, 2)]));
    let snapshot = snapshot().unwrap();
    let mut other = Store::open(&dir.path().join("other")).unwrap();
    other
        .restore(Position { term: 1, index: 1 }, &snapshot)
        .unwrap();
    assert_eq!(other.addresses(), [(7, "host:1".to_owned())]);
    assert_eq!(other.value(b"k").unwrap().unwrap(), b"x");
    run(&mut other, entry(2, 2, &[append(1, 1), append(1, 2)]));
    assert_eq!(other.value(b"k").unwrap(), store.value(b"k").unwrap());
    // Entries applied since the last database commit are gone after reopening.
    drop(other);
    let other = Store::open(&dir.path().join("other")).unwrap();
    assert_eq!(other.applied(), Position { term: 1, index: 1 });
    store.restore(Position::default(), &[]).unwrap();
    assert_eq!(store.value(b"k").unwrap(), None);
}

#[test]
fn snapshot_with_old_command_deltas_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(&dir.path().join("state")).unwrap();
    run(&mut store, entry(1, 1, &[Command::Open, append(1, 1)]));
    let base = store.snapshot().unwrap()().unwrap();
    let command = postcard::to_vec(&entry(2, 1, &[append(1, 2)])).unwrap();
    let delta = postcard::to_vec(&command).unwrap();
    let mut storage = Files::new(dir.path());
    let files = [(1, base), (2, delta)].map(|(index, bytes)| {
        let mut writer = FileWriter::new(&mut storage, index, Position { term: 1, index }, 100);
        writer.append(&bytes).unwrap();
        writer.finish().unwrap()
    });
    assert!(has_command_deltas(&files, &storage));
    let manifest = Manifest {
        files: files.into(),
    };
    let snapshot = raft_log::Snapshot::new(files[1].last(), Arc::default(), manifest.encode());
    let mut other = Store::open(&dir.path().join("other")).unwrap();
    other.install(&snapshot, dir.path(), &false.into()).unwrap();
    assert_eq!(other.value(b"k").unwrap().unwrap(), b"xx");
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(4))]

    #[test]
    fn deltas_reproduce_state_and_digest(steps: Vec<(u8, Option<u8>, u8)>) {
        follow_by_deltas(&steps);
    }
}

/// Applies `steps` to a store, and checks that a copy that receives only deltas stays identical.
/// Each step sets or deletes a key, and is sometimes followed by a commit or a delta.
fn follow_by_deltas(steps: &[(u8, Option<u8>, u8)]) {
    let dir = tempfile::tempdir().unwrap();
    let open = |name| super::Store::<KeyValue>::open(&dir.path().join(name)).unwrap();
    let (mut source, mut copy) = (open("source"), open("copy"));
    source
        .run(&[entry(1, 1, &[Command::Open])], |_, _| {})
        .unwrap();
    for (index, (key, value, then)) in (2..).zip(steps) {
        let key = &[key % 8];
        let operation = match value.as_slice() {
            [] => Operation::Delete { key },
            value => Operation::Put { key, value },
        };
        let command = crate::protocol::Command::Run {
            session: 1,
            sequence: index,
            operation,
        };
        source
            .run(&[entry(index, 1, &[command])], |_, _| {})
            .unwrap();
        source.delta_start = Some(copy.applied().index);
        if then % 4 == 0 {
            source.commit().unwrap();
        }
        if then % 8 == 0 {
            let (view, mut delta) = (source.view().unwrap(), Vec::new());
            let keys = view
                .keys_changed_after(copy.applied().index)
                .unwrap()
                .unwrap();
            view.write_delta(&keys, &mut delta).unwrap();
            copy.read_delta(source.applied(), &mut delta.as_slice())
                .unwrap();
            assert_eq!(copy.digest(), source.digest());
            assert_eq!(
                copy.snapshot().unwrap()().unwrap(),
                source.snapshot().unwrap()().unwrap()
            );
        }
    }
    let digest = copy.digest();
    drop(copy);
    assert_eq!(open("copy").digest(), digest);
}
