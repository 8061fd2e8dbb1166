//! The program that `doc/guide.md` builds and explains.

use std::path::Path;

use chandy_lamport::manifest::{File, Part, Task};
use chandy_lamport::{
    Action, Coordinator, Directory, Edge, Envelope, Event, Input, KeyGroups, Keyed, Marker,
    Options, Output, Process, Protocol, Schedule, SnapshotId, Storage, Time, recover,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TEXTS: [&str; 2] = ["to be or not to be", "to see or not to see"];
const TASKS: [Task; 3] = [task(0, 0), task(0, 1), COUNTER];
const COUNTER: Task = task(1, 0);

const fn task(operator: u32, subtask: u32) -> Task {
    Task { operator, subtask }
}

struct Job {
    positions: [u8; 2],
    process: Process<&'static str>,
    counts: Keyed<String, u64>,
    coordinator: Coordinator,
    storage: Directory,
}

fn start(path: &Path) -> Result<Job> {
    let (storage, schedule) = (Directory::open(path)?, Schedule::every(2));
    let groups = KeyGroups::new(1).ok_or("invalid number of key groups")?;
    let recovered = recover(&storage, &schedule)?;
    let (mut positions, mut counts) = ([0; 2], Keyed::new(groups, 0..1));
    for (task, part) in recovered.manifest.iter().flat_map(|it| &it.parts) {
        if *task == COUNTER {
            counts.restore(&storage.read(&part.state[0].name)?.ok_or("no file")?)?;
        } else {
            positions[task.subtask as usize] = part.cursor[0];
        }
    }
    let coordinator = Coordinator::new(
        schedule,
        groups,
        TASKS,
        recovered.manifest,
        recovered.last,
        0,
    );
    let process = Process::new(Options::new(Protocol::Aligned), [Edge::Forward; 2], 0)?;
    Ok(Job {
        positions,
        process,
        counts,
        coordinator,
        storage,
    })
}

fn coordinate(job: &mut Job, now: Time, event: Event) -> Result<()> {
    job.coordinator.step(now, event);
    for action in job.coordinator.actions().collect::<Vec<_>>() {
        match action {
            Action::Initiate(id) => {
                for (from, &task) in TASKS[..2].iter().enumerate() {
                    let wire = Envelope::Marker {
                        id,
                        marker: Marker::InTurn,
                    };
                    job.process.step(now, Input::Arrive { from, wire })?;
                    let cursor = vec![job.positions[from]];
                    let part = Part {
                        cursor,
                        ..Part::default()
                    };
                    coordinate(job, now, Event::Acknowledged { task, id, part })?;
                }
            }
            Action::Write { id, name, bytes } => {
                job.storage.put(&name, &bytes)?;
                coordinate(job, now, Event::Written(id))?;
            }
            Action::Delete(name) => job.storage.delete(&name)?,
            _ => {}
        }
    }
    Ok(())
}

fn count(job: &mut Job, now: Time, from: usize) -> Result<()> {
    job.process.step(now, Input::Next(from))?;
    for output in job.process.outputs().collect::<Vec<_>>() {
        match output {
            Output::Deliver { message, .. } => {
                job.counts.change(&message.to_owned(), || 0, |n| *n += 1);
            }
            Output::TakeState(id) => {
                let (name, bytes) = (File::state_name(COUNTER, id, 0), job.counts.to_bytes());
                job.storage.put(&name, &bytes)?;
                let state = vec![File::of(name, id, &bytes)];
                let part = Part {
                    groups: 0..1,
                    state,
                    ..Part::default()
                };
                coordinate(
                    job,
                    now,
                    Event::Acknowledged {
                        task: COUNTER,
                        id,
                        part,
                    },
                )?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn run(path: &Path, steps: Time) -> Result<Job> {
    let mut job = start(path)?;
    for now in 0..steps {
        coordinate(&mut job, now, Event::Tick)?;
        for (from, text) in TEXTS.iter().enumerate() {
            if let Some(message) = text.split(' ').nth(job.positions[from].into()) {
                job.positions[from] += 1;
                let wire = Envelope::Data {
                    colour: SnapshotId(0),
                    message,
                };
                job.process.step(now, Input::Arrive { from, wire })?;
            }
        }
        count(&mut job, now, usize::from(now % 2 == 1))?;
    }
    Ok(job)
}

fn main() -> Result<()> {
    let directory = tempfile::tempdir()?;
    drop(run(directory.path(), 7)?);
    assert_eq!(start(directory.path())?.positions, [2, 2]);

    let job = run(directory.path(), 20)?;
    let counts =
        ["to", "be", "or", "not", "see"].map(|word| job.counts.get(&word.to_owned()).copied());
    assert_eq!(counts, [4, 2, 2, 2, 2].map(Some));
    Ok(())
}

#[test]
fn guide_shows_this_program_and_it_works() {
    let blocks = include_str!("../doc/guide.md").split("```rust\n").skip(1);
    let blocks = blocks.filter_map(|block| block.split("```").next());
    let program = format!("\n\n{}\n#[test]", Vec::from_iter(blocks).join("\n"));
    let is_same = include_str!("count_once.rs").contains(&program);
    assert!(is_same, "change doc/guide.md and this file together");
    main().unwrap();
}
