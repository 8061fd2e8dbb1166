//! The file systems on which a share can be, and their failures.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::model::{self, Files};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A temporary directory. The other kinds need root.
    Plain,
    Ext4,
    /// An overlay on ext4, with the first files in its lower layer.
    Overlay,
    /// No rename leads into the directory [`VOLUME`] or out of it, as with a subvolume of btrfs.
    TwoVolumes,
}

pub(super) const VOLUME: &str = "volume";

pub(super) struct Disk {
    kind: Kind,
    top: TempDir,
    pub(super) share: PathBuf,
}

impl Disk {
    pub(super) fn new(kind: Kind, files: &Files) -> Self {
        let top = tempfile::tempdir().unwrap();
        let share = top.path().join(match kind {
            Kind::Plain | Kind::TwoVolumes => "plain",
            Kind::Ext4 => "ext4/lower",
            Kind::Overlay => "merged",
        });
        let disk = Self { kind, top, share };
        match kind {
            Kind::Plain => model::write(&disk.share, files),
            Kind::TwoVolumes => {
                disk.run("mkdir -p plain/volume; mount -t tmpfs volume plain/volume");
                model::write(&disk.share, files);
            }
            Kind::Ext4 | Kind::Overlay => {
                disk.run("mkdir -p tree/upper tree/work ext4 merged store");
                model::write(&disk.top.path().join("tree/lower"), files);
                disk.run(
                    "mount -t tmpfs -o size=24m store store
                    mke2fs -qt ext4 -b 4096 -d tree store/image 16M",
                );
                disk.mount();
            }
        }
        disk
    }

    fn run(&self, script: &str) {
        let output = Command::new("sh")
            .args(["-ec", &format!("PATH=$PATH:/usr/sbin; {script}")])
            .current_dir(self.top.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn mount(&self) {
        // The journal commits only when a program asks for it.
        // Two mounts could choose the same free device.
        self.run("flock /dev/loop-control mount -o loop,commit=600 store/image ext4");
        if self.kind == Kind::Overlay {
            let layers = "lowerdir=ext4/lower,upperdir=ext4/upper,workdir=ext4/work";
            self.run(&format!(
                "mount -t overlay -o {layers},redirect_dir=off overlay merged"
            ));
        }
    }

    /// Notes what the disk would hold after a power cut, with or without another program's `fsync`.
    pub(super) fn cut_power(&self, after_commit: bool) {
        if after_commit {
            let other = File::create(self.top.path().join("ext4/other")).unwrap();
            other.sync_all().unwrap();
        }
        self.run("cp store/image cut");
    }

    /// Makes the disk refuse each block that it does not have yet, which ext4 learns only later.
    pub(super) fn fill(&self) {
        let mut filler = File::create(self.top.path().join("store/filler")).unwrap();
        while filler.write(&vec![1; 1 << 20]).is_ok() {}
    }

    /// Mounts the disk again, after a power cut or with free space.
    pub(super) fn restart(&self) {
        if self.kind == Kind::Overlay {
            self.run("umount merged");
        }
        self.run("umount ext4; [ ! -e cut ] || mv cut store/image");
        let _ = fs::remove_file(self.top.path().join("store/filler"));
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.kind != Kind::Plain {
            // umount takes a bare name that is no mount point for the source of another test's.
            self.run("for it in plain/volume merged ext4 store; do umount -l $PWD/$it || :; done");
        }
    }
}
