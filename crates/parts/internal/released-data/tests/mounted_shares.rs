//! Machines whose guest has a file of a shared directory open. `guest.c` in the archive is its
//! source. After the restore, it reads the file through its old handle, and prints it.

use std::fs::File;

use machine::devices::virtio_9p::Folder;
use machine::devices::virtio_fs::Directory;
use machine::devices::{VirtioDirectory, VirtioShare, VirtioSlot};
use machine::kernel::KernelImage;
use machine::snapshot::SavedMachine;
use machine::{Machine, MachineBuilder};

use crate::archive::{Unpacked, unpack_all};

const ARCHIVE: &str = "d621f630/machines.tar.xz";
const TAG: &str = "share";

#[test]
#[ignore = "system test"]
fn file_stays_open_over_virtio_fs() {
    let data = unpack_all(ARCHIVE);
    assert_reads_note(with_virtio_fs(&data), &data, "virtio-fs.vm");
}

#[test]
#[ignore = "system test"]
fn file_stays_open_over_uncached_9p() {
    let data = unpack_all(ARCHIVE);
    assert_reads_note(with_9p(&data), &data, "9p.vm");
}

fn with_virtio_fs(data: &Unpacked) -> MachineBuilder {
    let directory = Directory::open(data.path("share"), false).unwrap();
    let device = VirtioDirectory::new(TAG, directory).unwrap();
    builder(data).device(|board, ram| board.plug(|socket| VirtioSlot::new(device, ram, socket)))
}

fn with_9p(data: &Unpacked) -> MachineBuilder {
    let folder = Folder::open(data.path("share"), false).unwrap();
    let device = VirtioShare::new(TAG, folder.with_uncached_guest()).unwrap();
    builder(data).device(|board, ram| board.plug(|socket| VirtioSlot::new(device, ram, socket)))
}

fn builder(data: &Unpacked) -> MachineBuilder {
    let kernel = KernelImage::open(data.path("guest.elf")).unwrap();
    Machine::builder(kernel).memory(32 << 20)
}

fn assert_reads_note(builder: MachineBuilder, data: &Unpacked, snapshot: &str) {
    let mut machine = builder.build().unwrap();
    let (saved, _) = SavedMachine::open(File::open(data.path(snapshot)).unwrap()).unwrap();
    machine.restore(&saved).unwrap();
    // A guest that began again would print "ready" first.
    let output = machine.read_until("has open").unwrap();
    assert_eq!(output, "\na file that the guest ");
}
