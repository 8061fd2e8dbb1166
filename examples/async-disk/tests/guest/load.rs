//! Runs in the guest: writes `/dev/vda` from several threads, and verifies all that it reads.
//!
//! Each worker prints `started WORKER ROUND;` with the last whole round that it finds on the disk,
//! and then `finished WORKER ROUND;` after each further round.
#![expect(clippy::print_stdout, reason = "the test reads the console")]

mod pattern;

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::thread;

use pattern::{EXTENTS, WORDS, WORKERS};

/// The buffer of one extent, aligned for `O_DIRECT`.
#[repr(C, align(4096))]
struct Buffer([u64; WORDS]);

impl Buffer {
    fn new() -> Box<Self> {
        Box::new(Self([0; WORDS]))
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: The words have no padding, and any bytes are valid words.
        unsafe { std::slice::from_raw_parts_mut(self.0.as_mut_ptr().cast(), 8 * WORDS) }
    }

    fn read(&mut self, disk: &File, extent: u64) -> u64 {
        disk.read_exact_at(self.bytes(), extent * 8 * WORDS as u64)
            .expect("a read");
        pattern::round_of(extent, &self.0).expect("an intact extent")
    }
}

fn main() {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_DIRECT);
    let disk = &options.open("/dev/vda").expect("a disk");
    thread::scope(|threads| {
        for worker in 0..WORKERS {
            threads.spawn(move || work(disk, worker));
        }
    });
}

fn work(disk: &File, worker: u64) {
    let extents = worker * EXTENTS..(worker + 1) * EXTENTS;
    let mut output = Buffer::new();
    let found = extents.clone().map(|extent| output.read(disk, extent));
    let last = found.min().unwrap_or(0);
    println!("started {worker} {last};");
    // Only the device writes to these buffers, and each is verified again before it is reused. A
    // migration that misses the device's writes therefore leaves them with wrong data.
    let mut inputs: Vec<_> = extents.clone().map(|_| (Buffer::new(), None)).collect();
    let mut replaced = Vec::new();
    for round in last + 1.. {
        for (extent, (input, expected)) in extents.clone().zip(&mut inputs) {
            for (word, value) in output.0.iter_mut().zip(pattern::words(extent, round)) {
                *word = value;
            }
            disk.write_all_at(output.bytes(), extent * 8 * WORDS as u64)
                .expect("a write");
            if expected.is_some() {
                assert_eq!(
                    pattern::round_of(extent, &input.0),
                    *expected,
                    "an old buffer"
                );
            }
            // New pages come from hot-plugged memory once there is some.
            if (round + extent) % EXTENTS == 0 && replaced.len() < 256 {
                replaced.push(std::mem::replace(input, Buffer::new()));
            }
            assert_eq!(input.read(disk, extent), round, "the round just written");
            *expected = Some(round);
        }
        if round % 8 == worker {
            disk.sync_data().expect("a flush");
        }
        println!("finished {worker} {round};");
    }
}
