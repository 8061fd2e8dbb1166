//! Shares whose changes stay in an overlay until the command has ended.

use super::RamDisk;
use super::archive::FILE;
use super::plan::Field::Text;
use super::plan::{Call, MS_NOATIME, MS_RDONLY, MS_REMOUNT, Plan, code};
use super::shares::AGENT_PATH;

/// The tmpfs that has a directory with the layers of each share.
const LAYERS: &str = "/private";
/// With `index`, the hard links of a lower file stay one file, and each copy names its origin.
/// With `metacopy`, opening a renamed file for writing would change its mtime.
const OPTIONS: &str =
    "lowerdir=lower,upperdir=upper,workdir=work,redirect_dir=on,index=on,metacopy=off,xino=on";
/// The memory for each file of the tmpfs. Its inode cannot be swapped, and takes under half of it.
const BYTES_PER_FILE: u64 = 2560;

/// The disk to which the changes of private shares spill. It becomes the guest's swap space when
/// they crowd its memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScratchDisk {
    device: String,
    memory: u64,
}

impl ScratchDisk {
    /// Describes the disk `device`, such as `/dev/vda`, of a guest with `memory` bytes.
    #[must_use]
    pub fn new(device: String, memory: u64) -> Self {
        Self { device, memory }
    }

    /// The size that the disk must have. Linux's tables for it take about 2 % of the memory.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.memory.saturating_mul(32)
    }

    /// The commands that mount the tmpfs. They leave nothing on the disk, so a snapshot can be
    /// restored with an empty one.
    pub(super) fn setup_script(&self) -> String {
        let device = &self.device;
        let size = self.bytes();
        let files = self.memory / BYTES_PER_FILE;
        format!(
            "[ -e /proc/swaps ] && [ -b {device} ] && mkdir {LAYERS} &&\n\
             mount -t tmpfs -o size={size},nr_inodes={files},mode=700 private {LAYERS} &&\n\
             /{AGENT_PATH} --swap {device} {LAYERS}\n"
        )
    }
}

impl<'a> RamDisk<'a> {
    /// Mounts overlays on the shares with these `tags`, and sends their changes to the host when
    /// the commands have ended. This needs a supervisor, private virtio-fs servers, and the modules
    /// `overlay` and `virtio_blk`.
    #[must_use]
    pub fn with_private_shares(
        self,
        tags: &'a [String],
        scratch_disk: Option<&'a ScratchDisk>,
    ) -> Self {
        Self {
            private_tags: tags,
            scratch_disk,
            ..self
        }
    }

    pub(super) fn is_private(&self, tag: &str) -> bool {
        self.private_tags.iter().any(|private| private == tag)
    }

    pub(super) fn plan_write_back(&self, plan: &mut Plan) {
        if !self.private_tags.is_empty() {
            // The command may have forbidden all further allocations.
            plan.append("/proc/sys/vm/overcommit_memory", FILE, "1");
            // A file of the share may back a loop device, whose writes are still in the page cache.
            plan.step(code::FLUSH, &[]);
        }
        for tag in self.private_tags {
            let layers = format!("{LAYERS}/{tag}");
            plan.mount(["", &format!("{layers}/lower"), ""], MS_REMOUNT, "")
                .step(code::WRITE_BACK, &[Text(&layers)]);
        }
    }
}

pub(super) fn plan_mount(plan: &mut Plan, tag: &str, at: &str) {
    plan.call(Call::Chdir, &[Text(LAYERS)])
        .or_fail("use the scratch disk of a private share, which needs CONFIG_SWAP");
    // By default, overlayfs refuses to rename a directory with a path of over 256 bytes.
    plan.append("/sys/module/overlay/parameters/redirect_max", FILE, "65535");
    plan.create_directory(tag).call(Call::Chdir, &[Text(tag)]);
    for layer in ["lower", "upper", "work"] {
        plan.create_directory(layer);
    }
    // On a writable mount, each read would make Linux ask for the file's attributes again.
    plan.mount([tag, "lower", "virtiofs"], MS_RDONLY, "")
        .and()
        .step(code::COPY_METADATA, &[Text("lower"), Text("upper")])
        .or_fail("mount the shared directory");
    // Reading must not count as a change. overlayfs only warns if it cannot keep an index.
    plan.mount([tag, at, "overlay"], MS_NOATIME, OPTIONS)
        .and()
        .call(Call::Access, &[Text("work/index")])
        .or_fail("mount a private share, which needs CONFIG_OVERLAY_FS and CONFIG_TMPFS_XATTR");
    plan.call(Call::Chdir, &[Text("/")]);
}
