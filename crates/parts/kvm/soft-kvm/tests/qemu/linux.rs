//! Debian's kernel with busybox, as a guest of QEMU.

use std::fs;
use std::process::Command;

use linux_guests::{Flavour, debian};
use tempfile::TempDir;

use super::vm::Vm;

const COMMAND_LINE: &str = "console=ttyS0 loglevel=1 cryptomgr.notests no_timer_check";

pub(super) struct Linux {
    qemu: String,
    pub(super) directory: TempDir,
}

impl Linux {
    /// Prepares the guest. Returns `None` if the test must be skipped.
    pub(super) fn new(qemu: &str) -> Option<Self> {
        test_support::require!("debian-packages", debian::has_apt());
        let files = debian::obtain(Flavour::Cloud, None).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        fs::create_dir_all(root.join("bin")).unwrap();
        fs::copy(&files.kernel, directory.path().join("kernel")).unwrap();
        fs::copy(&files.busybox, root.join("bin/busybox")).unwrap();
        fs::write(root.join("init"), include_str!("init.sh")).unwrap();
        let modules = files.modules(&["virtio_pci", "virtio_balloon"]).unwrap();
        for (order, module) in modules.iter().enumerate() {
            let name = format!("{order:02}{}", module.file_name().unwrap().display());
            fs::copy(module, root.join(name)).unwrap();
        }
        let pack = "chmod +x init && find . | bin/busybox cpio -o -H newc > ../initrd";
        let packed = Command::new("sh")
            .args(["-c", pack])
            .current_dir(root)
            .output()
            .unwrap();
        assert!(packed.status.success(), "{packed:?}");
        Some(Self {
            qemu: qemu.to_owned(),
            directory,
        })
    }

    pub(super) fn start(&self, options: &str) -> Result<Vm, String> {
        let guest = [
            "-m",
            "256",
            "-kernel",
            "kernel",
            "-initrd",
            "initrd",
            "-append",
            COMMAND_LINE,
        ];
        Vm::start(&self.qemu, self.directory.path(), options, &guest)
    }

    pub(super) fn boot(&self, options: &str) -> Vm {
        let mut vm = self.start(options).unwrap();
        vm.expect("READY");
        vm
    }
}
