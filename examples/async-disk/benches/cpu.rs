//! Measures the daemon's CPU time for each request of 4 KiB, beside the same disk on
//! `virtio-queue`. The image is in the page cache, and both daemons are measured in turns.
#![expect(clippy::print_stdout, reason = "a bench reports")]

#[path = "../tests/common/daemon.rs"]
mod daemon;
#[path = "../tests/common/front_end.rs"]
mod front_end;
mod peer;

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use front_end::FrontEnd;

const IMAGE_PAGES: u64 = 1024;
const ROUNDS: usize = 15;

fn main() {
    let arguments: Vec<_> = env::args().skip(1).collect();
    if let [role, socket, image] = &arguments[..]
        && role == "peer"
    {
        return peer::serve(socket.as_ref(), image.as_ref());
    }
    let directory = tempfile::tempdir().unwrap();
    let [socket, image] = ["socket", "image"].map(|name| directory.path().join(name));
    fs::write(&image, [7; 4096].repeat(IMAGE_PAGES.try_into().unwrap())).unwrap();
    println!(
        "| case | ours, ns | virtio-queue, ns | ours / virtio-queue |\n| --- | --- | --- | --- |"
    );
    for (name, kind, depth) in [
        ("read", 0, 1),
        ("read", 0, 32),
        ("write", 1, 1),
        ("write", 1, 32),
    ] {
        let round = |_| {
            let mut peer = Command::new(env::current_exe().unwrap());
            peer.arg("peer");
            let ours = Command::new(env!("CARGO_BIN_EXE_async-disk"));
            [ours, peer]
                .map(|mut daemon| measure(daemon.args([&socket, &image]), &socket, kind, depth))
        };
        let rounds: Vec<_> = (0..ROUNDS).map(round).collect();
        let median = |figure: fn(&[f64; 2]) -> f64| {
            let mut figures: Vec<_> = rounds.iter().map(figure).collect();
            figures.sort_by(f64::total_cmp);
            figures[ROUNDS / 2]
        };
        let (ours, peer) = (median(|times| times[0]), median(|times| times[1]));
        let ratio = median(|times| times[0] / times[1]);
        println!("| {name}, {depth} at a time | {ours:.0} | {peer:.0} | {ratio:.2} |");
    }
}

/// Returns the daemon's CPU time for each request in nanoseconds, without its start.
fn measure(command: &mut Command, socket: &Path, kind: u32, depth: u64) -> f64 {
    let daemon = daemon::start_listener(command, socket);
    let mut front_end = FrontEnd::connect(socket);
    let mut run = |batches| {
        for batch in 0..batches {
            let request = |slot| (kind, (batch * depth + slot) * 37 % IMAGE_PAGES * 8, 4096);
            let statuses = front_end.run(&(0..depth).map(request).collect::<Vec<_>>());
            assert!(statuses.iter().all(|status| *status == 0));
        }
    };
    let batches = if depth == 1 { 4000 } else { 1000 };
    run(100);
    let before = cpu_nanoseconds(daemon.0.id());
    run(batches);
    let time = cpu_nanoseconds(daemon.0.id()) - before;
    front_end.connection = None;
    time / (batches * depth) as f64
}

/// Returns the time for which a process's threads have run, including the workers of `io_uring`.
fn cpu_nanoseconds(process: u32) -> f64 {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let times =
        threads.map(|thread| fs::read_to_string(thread.unwrap().path().join("schedstat")).unwrap());
    times
        .map(|line| line.split(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}
