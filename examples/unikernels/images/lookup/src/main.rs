//! Looks up the files named on the command line in the shfs volume on the first disk.
#![no_std]
#![no_main]

extern crate alloc;

use shfs::{BLOCK, Key, SECTOR, Volume};
use unikernel::heap::Bump;
use unikernel::virtio::VirtioError;
use unikernel::virtio::block::Disk;
use unikernel::{command_line, println};

#[global_allocator]
static HEAP: Bump = Bump::new();

unikernel::image!(main);

fn main() -> Result<(), VirtioError> {
    let mut disk = Disk::find(0)?;
    let mut bucket = [0; BLOCK];
    disk.read(0, &mut bucket)?;
    let header = bucket.first_chunk::<SECTOR>().expect("a block has sectors");
    let volume = Volume::open(header).expect("a volume");
    println!("begin");
    let mut found = 0;
    for name in command_line().split_whitespace() {
        let key = Key::Name(name);
        disk.read(volume.bucket(key) * SECTORS, &mut bucket)?;
        found += usize::from(matches!(volume.find(key, &bucket), Ok(Some(_))));
    }
    println!("found {found}");
    Ok(())
}

const SECTORS: u64 = (BLOCK / SECTOR) as u64;
