//! A criterion benchmark that reports instructions under `softmetal count`, and time elsewhere.
#![allow(missing_docs, reason = "criterion's macro makes a public function")]

use std::hint::black_box;

use count_all::Instructions;
use criterion::{Criterion, criterion_group, criterion_main};

fn benchmarks(criterion: &mut Criterion<Instructions>) {
    criterion.bench_function("format a number", |bencher| {
        bencher.iter(|| black_box(1_234_567_u64).to_string());
    });
    criterion.bench_function("read a file", |bencher| {
        bencher.iter(|| std::fs::read("/proc/version"));
    });
}

criterion_group! {
    name = all;
    config = count_all::criterion();
    targets = benchmarks
}
criterion_main!(all);
