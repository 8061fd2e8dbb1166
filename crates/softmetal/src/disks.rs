//! What the host refuses to the guest's disks: the guest sees an I/O error, and the user is told
//! why.

use machine::{Board, DeviceFailure};

use crate::config::{Bus, StorageArgs};
use crate::invocation::inform_on_new_line;

/// Failures that the user was told of.
#[derive(Debug, Default)]
pub(crate) struct Failures(Vec<String>);

impl Failures {
    /// Tells of new ones.
    pub(crate) fn poll(&mut self, board: &mut Board, storage: &StorageArgs) {
        self.report(board.take_failures(), storage);
    }

    /// Has the disks' images written to the end; all that was refused, in words, if anything was.
    pub(crate) fn finish(&mut self, board: &mut Board, storage: &StorageArgs) -> Option<String> {
        self.report(board.finish(), storage);
        (!self.0.is_empty()).then(|| self.0.join("; "))
    }

    fn report(&mut self, failures: Vec<DeviceFailure>, storage: &StorageArgs) {
        for failure in failures {
            let text = describe(&failure, storage);
            if !self.0.contains(&text) {
                inform_on_new_line(format_args!("the guest has lost data: {text}"));
                self.0.push(text);
            }
        }
    }
}

/// By the file, for disks; a SCSI host and the ATA channels may have several.
fn describe(failure: &DeviceFailure, storage: &StorageArgs) -> String {
    let bus = match &*failure.device {
        "virtio disk" => Bus::Virtio,
        "virtio SCSI host" => Bus::Scsi,
        _ => Bus::Ata,
    };
    let disks = storage.disk.iter().filter(|disk| match disk.bus {
        Bus::Cdrom => bus == Bus::Scsi,
        own => own == bus,
    });
    let files: Vec<_> = disks.map(|disk| disk.file.display().to_string()).collect();
    let file = match bus {
        Bus::Scsi | Bus::Cdrom | Bus::Ata => Some(files.join(" or ")),
        Bus::Virtio => files.get(failure.number).cloned(),
    };
    match file {
        Some(file) => format!("{file}: {}", failure.error),
        None => failure.to_string(),
    }
}
