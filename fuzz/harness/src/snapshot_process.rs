//! One process of a snapshot among peers and a coordinator that say anything.

use std::collections::BTreeSet;

use arbitrary::{Result, Unstructured};
use chandy_lamport::{
    ChannelEnd, Edge, Envelope, Input, Marker, Options, Output, Process, Protocol, SnapshotId,
};

use crate::Reached;

const GOALS: &[&str] = &[
    "message delivered",
    "message recorded",
    "snapshot complete",
    "input refused",
];

/// Any inputs in any order: no panic, and what comes out makes sense in itself.
pub fn snapshot_process(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, drive_process)
}

fn drive_process(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let protocol = *u.choose(&[
        Protocol::ChandyLamport,
        Protocol::Aligned,
        Protocol::AlignedCyclic,
        Protocol::Unaligned,
        Protocol::AlignedWithTimeout { timeout: 3 },
        Protocol::StopTheWorld,
        Protocol::LaiYang,
    ])?;
    let inputs = u.int_in_range(0..=3)?;
    let outputs = u.int_in_range(0..=3)?;
    let back = protocol != Protocol::Aligned && u.arbitrary()?;
    let edges = (0..inputs).map(|input| {
        if back && input == 0 {
            Edge::Back
        } else {
            Edge::Forward
        }
    });
    let options = Options {
        queue_max: 4,
        snapshots_max: 3,
        ..Options::new(protocol)
    };
    let recorded: Vec<_> = if inputs > 0 && u.arbitrary()? {
        vec![(ChannelEnd::In(0), 0)]
    } else {
        Vec::new()
    };
    let mut process =
        Process::restore(options, edges, outputs, recorded).expect("a shape that fits");
    let mut taken = BTreeSet::new();
    let mut now = 0;
    while !u.is_empty() {
        now += u.int_in_range(0..=2)?;
        if process.step(now, input(u, inputs.max(outputs))?).is_err() {
            assert_eq!(process.outputs().count(), 0, "a refused input does nothing");
            reached.add("input refused", true);
        }
        for output in process.outputs().collect::<Vec<_>>() {
            check(&output, &mut taken);
            reached.add(
                "message delivered",
                matches!(output, Output::Deliver { .. }),
            );
            reached.add("message recorded", matches!(output, Output::Record { .. }));
            reached.add("snapshot complete", matches!(output, Output::Complete(_)));
        }
        assert!(process.in_progress().count() <= 3, "snapshots are bounded");
        for from in 0..inputs {
            assert!(process.queued_input(from) <= 5, "queues are bounded");
        }
    }
    Ok(())
}

fn check(output: &Output<u8>, taken: &mut BTreeSet<SnapshotId>) {
    match output {
        Output::TakeState(id) => {
            assert!(id.0 > 0, "no snapshot 0");
            taken.insert(*id);
        }
        Output::Record { id, .. } => assert!(taken.contains(id), "recorded without a state"),
        Output::Complete(id) => assert!(taken.remove(id), "complete without a state"),
        Output::Declined(id) => {
            taken.remove(id);
        }
        _ => {}
    }
}

fn id(u: &mut Unstructured<'_>) -> Result<SnapshotId> {
    Ok(SnapshotId(if u.ratio(1, 32)? {
        u.arbitrary()?
    } else {
        u.int_in_range(0..=6)?
    }))
}

fn input(u: &mut Unstructured<'_>, channels: usize) -> Result<Input<u8>> {
    let channel = u.int_in_range(0..=8 * channels)? / 8;
    Ok(match u.int_in_range(0..=11)? {
        0 => Input::Initiate(id(u)?),
        1 => Input::Abort(id(u)?),
        2 => Input::Resume(id(u)?),
        3 => Input::Tick,
        4 => Input::Finish(channel),
        5 => Input::Transmit(channel),
        6 => Input::Send {
            to: channel,
            message: u.arbitrary()?,
        },
        7 | 8 => Input::Next(channel),
        _ => Input::Arrive {
            from: channel,
            wire: wire(u)?,
        },
    })
}

pub(crate) fn wire(u: &mut Unstructured<'_>) -> Result<Envelope<u8>> {
    let id = id(u)?;
    let marker = match u.int_in_range(0..=7)? {
        0 | 1 => Marker::InTurn,
        2 | 3 => Marker::Overtaking,
        4 => Marker::Count(u.int_in_range(0..=6)?),
        5 if u.ratio(1, 4)? => return Ok(Envelope::End),
        _ => {
            return Ok(Envelope::Data {
                colour: id,
                message: u.arbitrary()?,
            });
        }
    };
    Ok(Envelope::Marker { id, marker })
}
