//! Tests of paged memory. The command line selects the case.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::vec;
use alloc::vec::Vec;
use core::alloc::{GlobalAlloc, Layout};

use unikernel::heap::Bump;
use unikernel::paging::{self, PAGE, Paged, Pager};
use unikernel::virtio::block::Disk;
use unikernel::{command_line, println};

#[global_allocator]
static HEAP: Checked = Checked(Bump::new());

unikernel::image!(main);

fn main() {
    match command_line().trim() {
        "empty" => println!("{} bytes", map_paged_memory(0).size()),
        "disk" => copy_sectors(),
        other => panic!("no case {other}"),
    }
}

/// Copies 70 sectors from sector 1 to sector 100, through an unaligned buffer that exceeds the
/// frames. Inverts the bytes on the way.
fn copy_sectors() {
    let mut disk = Disk::find(0).unwrap();
    let paged = map_paged_memory(10);
    // SAFETY: the whole mapping is accessible, and nothing else refers to it.
    let memory = unsafe { core::slice::from_raw_parts_mut(paged.as_ptr(), paged.size()) };
    let buffer = &mut memory[100..100 + 70 * 512];
    disk.read(1, buffer).unwrap();
    for byte in buffer.iter_mut() {
        *byte = !*byte;
    }
    disk.write(100, buffer).unwrap();
    disk.flush().unwrap();
}

fn map_paged_memory(pages: usize) -> Paged {
    paging::map(pages, 3, Swap(vec![[0; PAGE]; pages]))
}

/// Keeps evicted pages on the heap.
struct Swap(Vec<[u8; PAGE]>);

impl Pager for Swap {
    fn load(&mut self, page: usize, into: &mut [u8; PAGE]) {
        *into = self.0[page];
    }

    fn save(&mut self, page: usize, from: &[u8; PAGE]) {
        self.0[page] = *from;
    }
}

/// An allocator that rejects size 0, which `GlobalAlloc` forbids.
struct Checked(Bump);

// SAFETY: all requests are forwarded to `Bump`. The assertion cannot unwind, because panics do not
// unwind in an image.
unsafe impl GlobalAlloc for Checked {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        assert!(layout.size() > 0, "an allocation of size 0");
        // SAFETY: the size is not 0.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller received `memory` from `alloc`, with this layout.
        unsafe { self.0.dealloc(memory, layout) };
    }
}
