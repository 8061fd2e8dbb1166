//! The cost of snapshots for messages and for keyed state.
//!
//! The limits take no snapshots: two plain queues for a channel, and a hash map for state. The
//! bench `state` measures pauses with large state, beside `fork`.

use std::collections::VecDeque;
use std::hint::black_box;

use benches::Pages;
use chandy_lamport::{
    Edge, Input, KeyGroups, Keyed, Options, Output, Process, Protocol, SnapshotId,
};
use criterion::{Criterion, Throughput};
use rustc_hash::FxHashMap;

/// The number of messages between two snapshots.
const MESSAGES: u64 = 512;
const KEYS: u64 = 1 << 16;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    channels(&mut criterion);
    keyed_state(&mut criterion);
    criterion.final_summary();
}

fn channels(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("chandy-lamport/channel");
    group.throughput(Throughput::Elements(MESSAGES));
    for protocol in [
        Protocol::ChandyLamport,
        Protocol::Aligned,
        Protocol::Unaligned,
    ] {
        let mut source = Process::new(Options::new(protocol), [], 1).unwrap();
        let mut sink = Process::new(Options::new(protocol), [Edge::Forward], 0).unwrap();
        let mut snapshot = 0;
        group.bench_function(format!("{protocol:?}"), |b| {
            b.iter(|| {
                for message in 0..MESSAGES {
                    let outputs = forward(&mut source, &mut sink, Input::Send { to: 0, message });
                    assert!(matches!(outputs, Some(Output::Deliver { .. })));
                }
                snapshot += 1;
                let outputs = forward(
                    &mut source,
                    &mut sink,
                    Input::Initiate(SnapshotId(snapshot)),
                );
                assert!(matches!(outputs, Some(Output::Complete(_))));
            });
        });
    }
    let (mut sent, mut arrived) = (VecDeque::new(), VecDeque::new());
    group.bench_function("limit", |b| {
        b.iter(|| {
            for message in 0..MESSAGES {
                sent.push_back(message);
                arrived.extend(black_box(&mut sent).pop_front());
                black_box(black_box(&mut arrived).pop_front());
            }
        });
    });
}

/// Moves the message or marker of `input` through the channel; returns the sink's last output.
fn forward(
    source: &mut Process<u64>,
    sink: &mut Process<u64>,
    input: Input<u64>,
) -> Option<Output<u64>> {
    source.step(0, input).unwrap();
    source.step(0, Input::Transmit(0)).unwrap();
    for output in source.outputs() {
        if let Output::Transmit { wire, .. } = output {
            sink.step(0, Input::Arrive { from: 0, wire }).unwrap();
        }
    }
    sink.step(0, Input::Next(0)).unwrap();
    sink.outputs().last()
}

fn keyed_state(criterion: &mut Criterion) {
    let mut map: FxHashMap<_, _> = (0..KEYS).map(|key| (key, key)).collect();
    let empty = || Keyed::<u64, u64>::new(KeyGroups::new(128).unwrap(), 0..128);
    let mut state = empty();
    (0..KEYS).for_each(|key| state.insert(key, key));
    let mut group = criterion.benchmark_group("chandy-lamport/state");
    group.throughput(Throughput::Elements(KEYS));

    group.bench_function("snapshot/ours", |b| b.iter(|| state.to_bytes()));
    group.bench_function("snapshot/limit", |b| b.iter(|| postcard::to_vec(&map)));
    let ours = state.to_bytes();
    let plain = postcard::to_vec(&map).unwrap();
    group.bench_function("restore/ours", |b| {
        b.iter(|| empty().restore(&ours).unwrap());
    });
    group.bench_function("restore/limit", |b| {
        b.iter(|| postcard::from_bytes::<FxHashMap<u64, u64>>(&plain).unwrap());
    });

    let mut keys = Pages::new(KEYS);
    group.throughput(Throughput::Elements(1));
    group.bench_function("update/ours", |b| {
        b.iter(|| state.change(&keys.draw(), || 0, |n| *n += 1));
    });
    group.bench_function("update/limit", |b| {
        b.iter(|| *map.entry(keys.draw()).or_default() += 1);
    });
}
