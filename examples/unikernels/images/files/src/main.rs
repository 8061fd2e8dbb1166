//! Prints files of the shfs volume on the machine's first disk, by the names on the command line.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::vec;
use core::error::Error;

use shfs::{BLOCK, Key, SECTOR, Volume};
use unikernel::heap::Bump;
use unikernel::virtio::block::Disk;
use unikernel::{Console, ExitCode, command_line, println};

#[global_allocator]
static HEAP: Bump = Bump::new();

unikernel::image!(main);

fn main() -> ExitCode {
    match print_files() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("files: {error}");
            ExitCode::FAILURE
        }
    }
}

fn print_files() -> Result<(), alloc::boxed::Box<dyn Error>> {
    let mut disk = Disk::find(0)?;
    let mut header = [0; SECTOR];
    disk.read(0, &mut header)?;
    let volume = Volume::open(&header)?;
    for name in command_line().split_whitespace() {
        let key = Key::Name(name);
        let mut bucket = [0; BLOCK];
        disk.read(volume.bucket(key) * SECTORS, &mut bucket)?;
        let file = volume.find(key, &bucket)?;
        let file = file.ok_or_else(|| alloc::format!("no file {name}"))?;
        let mut contents = vec![0; file.blocks() as usize * BLOCK];
        disk.read(file.start * SECTORS, &mut contents)?;
        Console.write(&contents[..file.length as usize]);
    }
    Ok(())
}

const SECTORS: u64 = (BLOCK / SECTOR) as u64;
