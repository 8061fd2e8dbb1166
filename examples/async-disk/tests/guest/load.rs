//! Runs in the guest: writes `/dev/vda` from several threads, and verifies all that it reads.
//!
//! Each worker prints `started WORKER ROUND;` with the last whole round that it finds on the disk,
//! and then `finished WORKER ROUND;` after each further round. `moved WORKER ROUND;` reports that
//! the worker now reads into hot-plugged memory.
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
        pattern::round_of(extent, &self.0).unwrap_or_else(|| {
            let mut again = Self::new();
            let _ = disk.read_exact_at(again.bytes(), extent * 8 * WORDS as u64);
            let (read, again) = (self.describe(), again.describe());
            panic!("extent {extent:#x} reads as {read}, and then as {again}")
        })
    }

    /// Moves the pages to NUMA node 1. Returns `false` if that node has no memory yet.
    fn move_to_hot_plugged_memory(&mut self) -> bool {
        const MPOL_MF_STRICT_AND_MOVE: usize = 3;
        let (start, nodes) = (self.0.as_mut_ptr(), &(1_u64 << 1));
        let (policy, flags) = (libc::MPOL_BIND, MPOL_MF_STRICT_AND_MOVE);
        // SAFETY: The range consists of this buffer's pages, and the mask has 64 bits.
        unsafe { libc::syscall(libc::SYS_mbind, start, 8 * WORDS, policy, nodes, 64, flags) == 0 }
    }

    /// Returns the first word, and each word that does not continue its predecessor's pattern.
    fn describe(&self) -> String {
        let pairs = self
            .0
            .windows(2)
            .filter(|pair| pair[1] != pair[0].wrapping_add(1));
        let words = [self.0[0]].into_iter().chain(pairs.map(|pair| pair[1]));
        format!("{:x?}", words.take(8).collect::<Vec<_>>())
    }
}

fn main() {
    // The test stops at the first such line, so it must hold the whole message.
    std::panic::set_hook(Box::new(|panic| {
        println!("{}", panic.to_string().replace('\n', " "));
    }));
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
    let mut moved = 0;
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
            if moved < EXTENTS && extent % EXTENTS == moved && input.move_to_hot_plugged_memory() {
                moved += 1;
                if moved == EXTENTS {
                    println!("moved {worker} {};", round - 1);
                }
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
