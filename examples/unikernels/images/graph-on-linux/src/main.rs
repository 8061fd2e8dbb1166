//! The graph traversals of `graph` as a Linux program. The edges are mapped from the disk, and the
//! kernel chooses which pages stay resident.
//!
//! It joins a cgroup whose memory limit fits the ranks and the requested number of edge pages.

use std::fs::{self, File};
use std::io::{Error, Result};
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

use example_unikernels_services::graph::{Neighbours, passes, random_walk};

const PAGE: usize = 4096;
const GROUP: &str = "/sys/fs/cgroup/graph";

struct Edges {
    start: *const Neighbours,
    pages: usize,
}

impl Edges {
    fn map(file: &File, pages: usize) -> Result<Self> {
        let size = pages * PAGE;
        // SAFETY: this creates a new mapping, which is never written and is kept until the program
        // ends.
        let start = unsafe {
            libc::mmap(
                null_mut(),
                size,
                libc::PROT_READ,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        if start == libc::MAP_FAILED {
            return Err(Error::last_os_error());
        }
        // Disable read-ahead, so that each fault loads one page, as in the unikernel.
        // SAFETY: the mapping above.
        if unsafe { libc::madvise(start, size, libc::MADV_RANDOM) } != 0 {
            return Err(Error::last_os_error());
        }
        let start = start.cast_const().cast();
        Ok(Self { start, pages })
    }

    fn vertices(&self) -> usize {
        self.pages * PAGE / size_of::<Neighbours>()
    }

    fn neighbours(&self, vertex: usize) -> Neighbours {
        assert!(vertex < self.vertices());
        // SAFETY: `vertex` is within the mapping, and any bit pattern is a valid integer.
        unsafe { self.start.add(vertex).read_volatile() }
    }

    /// Pages that are in memory.
    fn resident(&self) -> usize {
        let mut pages = vec![0_u8; self.pages];
        // SAFETY: the range is our mapping, and the output has one byte per page.
        let asked = unsafe {
            libc::mincore(
                self.start.cast_mut().cast(),
                self.pages * PAGE,
                pages.as_mut_ptr(),
            )
        };
        assert_eq!(asked, 0, "{}", Error::last_os_error());
        pages.iter().filter(|&page| page & 1 != 0).count()
    }
}

/// Number of major page faults so far.
fn major_faults() -> i64 {
    // SAFETY: `rusage` contains only integers, so all zeros is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is valid for writes.
    let asked = unsafe { libc::getrusage(libc::RUSAGE_SELF, &raw mut usage) };
    assert_eq!(asked, 0, "{}", Error::last_os_error());
    usage.ru_majflt
}

fn main() -> Result<()> {
    let numbers: Vec<usize> = std::env::args()
        .skip(1)
        .map(|text| text.parse().expect("a number of pages"))
        .collect();
    let &[pages, frames] = &numbers[..] else {
        panic!("usage: graph-on-linux PAGES FRAMES");
    };
    fs::create_dir(GROUP)?;
    fs::write(format!("{GROUP}/cgroup.procs"), "0")?;
    let edges = Edges::map(&File::open("/dev/vda")?, pages)?;
    for walk in [passes, random_walk] {
        let walk = || walk(edges.vertices(), &|vertex| edges.neighbours(vertex));
        // A cgroup is also charged for kernel memory, in batches of 64 pages, so adjust the limit
        // until about `frames` pages are resident.
        let mut limit = (frames + 512) * PAGE;
        for _ in 0..10 {
            fs::write(format!("{GROUP}/memory.max"), limit.to_string())?;
            walk();
            let resident = edges.resident();
            if resident.abs_diff(frames) <= frames / 8 {
                break;
            }
            limit = (limit + frames * PAGE).saturating_sub(resident * PAGE);
        }
        let before = major_faults();
        let result = walk();
        println!(
            "Linux {} {result} {}",
            major_faults() - before,
            edges.resident()
        );
    }
    Ok(())
}
