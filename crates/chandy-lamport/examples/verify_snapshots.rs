//! Verifies a job's snapshots in an object store, and prints the one that a restart would use.
//!
//! `cargo run -p chandy-lamport --features s3 --example verify_snapshots -- s3://BUCKET/JOB`
#![expect(clippy::print_stdout, reason = "it is a program")]

use chandy_lamport::storage::ObjectStorage;
use chandy_lamport::{Schedule, recover};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args()
        .nth(1)
        .ok_or("usage: verify_snapshots URL")?;
    println!("{}", verify(&url)?);
    Ok(())
}

fn verify(url: &str) -> Result<String, Box<dyn std::error::Error>> {
    let storage = ObjectStorage::at(url, std::env::vars())?;
    let recovered = recover(&storage, &Schedule::every(1))?;
    for (id, reason) in &recovered.skipped {
        println!("snapshot {} is damaged: {reason:?}", id.0);
    }
    let manifest = recovered.manifest.ok_or("no snapshot is intact")?;
    let (id, tasks) = (manifest.id, manifest.parts.len());
    Ok(format!("snapshot {id} of {tasks} tasks is intact"))
}

#[test]
fn damage_in_object_stores_is_found() {
    use chandy_lamport::manifest::{File, Part, Task};
    use chandy_lamport::{Action, Coordinator, Event, KeyGroups, SnapshotId};

    let directory = tempfile::tempdir().unwrap();
    let write =
        |name: &str, bytes: &[u8]| std::fs::write(directory.path().join(name), bytes).unwrap();
    let (task, id) = (
        Task {
            operator: 0,
            subtask: 0,
        },
        SnapshotId(1),
    );
    let name = File::state_name(task, id, 0);
    write(&name, b"state");
    let part = Part {
        groups: 0..1,
        state: vec![File::of(name.clone(), id, b"state")],
        ..Part::default()
    };
    let groups = KeyGroups::new(1).unwrap();
    let mut coordinator =
        Coordinator::new(Schedule::every(1), groups, [task], None, SnapshotId(0), 0);
    coordinator.step(1, Event::Tick);
    coordinator.step(1, Event::Acknowledged { task, id, part });
    for action in coordinator.actions() {
        if let Action::Write { name, bytes, .. } = action {
            write(&name, &bytes);
        }
    }

    let url = format!("file://{}", directory.path().display());
    assert_eq!(verify(&url).unwrap(), "snapshot 1 of 1 tasks is intact");
    write(&name, b"stale");
    assert!(verify(&url).is_err());
}
