//! Prints a line like `hello`, but first builds page tables for 1 GiB of paged memory, and reads
//! the text from there.
#![no_std]
#![no_main]

use unikernel::heap::Bump;
use unikernel::paging::{self, PAGE, Pager};
use unikernel::{Console, println};

#[global_allocator]
static HEAP: Bump = Bump::new();

unikernel::image!(main);

struct Text;

impl Pager for Text {
    fn load(&mut self, _: usize, into: &mut [u8; PAGE]) {
        into[..TEXT.len()].copy_from_slice(TEXT);
    }

    fn save(&mut self, page: usize, _: &[u8; PAGE]) {
        println!("page {page} was written to");
    }
}

fn main() {
    let memory = paging::map(1 << 18, 1, Text);
    // SAFETY: the pointer is to the last page of the paged memory, and the text fits in a page.
    let text = unsafe {
        memory
            .as_ptr()
            .add(memory.size() - PAGE)
            .cast::<[u8; TEXT.len()]>()
            .read()
    };
    Console.write(&text);
}

const TEXT: &[u8] = b"hello from a page\n";
