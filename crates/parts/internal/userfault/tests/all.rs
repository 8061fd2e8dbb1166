//! Tests the handling of missing pages. The tests of `page-dsm` cover minor faults, write
//! protection and poisoning.
#![cfg(target_os = "linux")]

use std::sync::atomic::{AtomicU8, Ordering};
use std::{ptr, slice, thread};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};
use userfault::{Accesses, Fault, Pages, UFFDIO_REGISTER_MODE_MISSING, Userfaultfd};

/// A multiple of every page size.
const BLOCK: usize = 64 << 10;

#[test]
fn missing_pages_are_reported_and_filled_once() {
    test_support::require!("userfaultfd", Userfaultfd::open(0, Accesses::UserMode));
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: this is a new mapping.
    let base = unsafe { mmap_anonymous(ptr::null_mut(), 3 * BLOCK, protection, MapFlags::PRIVATE) };
    let base = base.unwrap();
    // SAFETY: the mapping has this length, and is never removed.
    let memory: &[AtomicU8] = unsafe { slice::from_raw_parts(base.cast(), 3 * BLOCK) };
    let blocks = |first: usize, count: usize| Pages {
        start: (base.addr() + first * BLOCK) as u64,
        len: (count * BLOCK) as u64,
    };
    let faults = Userfaultfd::open(0, Accesses::UserMode).unwrap();
    // SAFETY: only this test uses the mapping.
    unsafe { faults.register(blocks(0, 3), UFFDIO_REGISTER_MODE_MISSING) }.unwrap();
    assert_eq!(faults.read_faults::<4>().unwrap().count(), 0);

    let writer = thread::spawn(|| memory[BLOCK].store(9, Ordering::Relaxed));
    poll(&mut [PollFd::new(&faults, PollFlags::IN)], None).unwrap();
    let expected = Fault {
        address: blocks(1, 1).start,
        is_write: true,
    };
    assert_eq!(
        Vec::from_iter(faults.read_faults::<4>().unwrap()),
        [expected]
    );
    // SAFETY: the pages are registered, and any contents are valid.
    let zero = || unsafe { faults.zero(blocks(1, 1)) };
    assert_eq!([zero(), zero()], [Ok(true), Ok(false)]);
    writer.join().unwrap();
    // SAFETY: as above.
    let copied = unsafe { faults.copy(blocks(0, 3).start, &vec![7; 3 * BLOCK]) };
    assert_eq!(copied, Ok(BLOCK));
    faults.unregister(blocks(0, 3)).unwrap();
    let first_bytes = [0, 1, 2].map(|block| memory[block * BLOCK].load(Ordering::Relaxed));
    assert_eq!(first_bytes, [7, 9, 0]);
}
