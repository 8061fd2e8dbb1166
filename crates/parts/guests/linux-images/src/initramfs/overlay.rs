//! An overlay mount that lets the guest write to the host's files without changing them there.

use std::path::{Path, PathBuf};

use super::full_setup::HOST_FILES;
use super::plan::Field::{Number, Text};
use super::plan::{Call, Plan};

/// The layer that receives the guest's changes.
pub(super) const UPPER: &str = "/overlay/upper";
/// The layer between the host's root and [`UPPER`], whose files thus do not count as changes.
pub(super) const SETUP: &str = "/setup";
const WORK: &str = "/overlay/work";

/// An overlay on the host's root, or on one of its directories. Changes stay in the guest's memory,
/// and are reported with [`Streams::DISCARDED`](super::Streams::DISCARDED).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    path: String,
    mode: u32,
    owner: (u32, u32),
    pub(super) temporary_files: Vec<PathBuf>,
    pub(super) is_isolated: bool,
}

impl Overlay {
    /// The directories for temporary files, which are empty when a guest starts.
    pub const TEMPORARY_DIRECTORIES: [&str; 4] = ["/run", "/tmp", "/var/tmp", "/dev/shm"];

    /// Creates an overlay for the directory at the canonical `path`. `mode` and `owner` (user and
    /// group) are the attributes that the directory has in the guest.
    #[must_use]
    pub fn new(path: String, mode: u32, owner: (u32, u32)) -> Self {
        Self {
            path,
            mode: mode & 0o7777,
            owner,
            temporary_files: Vec::new(),
            is_isolated: false,
        }
    }

    /// Creates an overlay for the whole root. It adds the kernel's modules and configuration, and
    /// substitutes for the files of `sudo` and `useradd` that this process cannot read.
    #[must_use]
    pub fn root() -> Self {
        Self::new("/".to_owned(), 0o755, (0, 0))
    }

    /// Keeps these host paths in the [temporary directories](Self::TEMPORARY_DIRECTORIES) visible.
    /// The file server must withhold the other files there.
    #[must_use]
    pub fn with_temporary_files(mut self, paths: Vec<PathBuf>) -> Self {
        self.temporary_files = paths;
        self
    }

    /// Says that the file server shows only public system files. The commands' user then does not
    /// get the right to use `sudo`.
    #[must_use]
    pub fn with_isolation(mut self, is_isolated: bool) -> Self {
        self.is_isolated = is_isolated;
        self
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    pub(super) fn is_root(&self) -> bool {
        self.path == "/"
    }

    /// Adds the plan steps that mount the overlay. If that fails, as on a kernel without overlayfs,
    /// the directory is bind-mounted and stays read-only.
    pub(super) fn plan_mount(&self, plan: &mut Plan) {
        let target = format!("/host{}", self.path);
        let [mode, uid, gid] = [self.mode, self.owner.0, self.owner.1].map(|id| Number(id.into()));
        plan.create_directory(UPPER)
            .create_directory(WORK)
            .create_directory(&target)
            .call(Call::Chown, &[Text(UPPER), uid, gid])
            .call(Call::Chmod, &[Text(UPPER), mode]);
        // Name the lower directory `.`, because commas and colons in its path would split the
        // option. Enable `xino`, because otherwise a remount would change the inode numbers of
        // directories.
        let layers = match self.is_root() {
            true => &format!("{SETUP}:."),
            false => ".",
        };
        let options =
            format!("lowerdir={layers},upperdir={UPPER},workdir={WORK},redirect_dir=on,xino=on");
        let lower = format!("/{HOST_FILES}{}", self.path);
        plan.call(Call::Chdir, &[Text(&lower)])
            .and()
            .mount(["overlay", &target, "overlay"], 0, &options)
            .or()
            .bind(&lower, &target, 0)
            .call(Call::Chdir, &[Text("/")]);
    }
}

/// Resolves the host's symbolic links in the part of `path` that exists. A directory in a higher
/// layer would hide a link such as `/lib`.
pub(super) fn resolved(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    match (path.canonicalize(), path.parent().zip(path.file_name())) {
        (Ok(path), _) => path,
        (_, Some((parent, name))) => resolved(parent).join(name),
        _ => path.to_owned(),
    }
}

/// The absolute `path` below `base`, as a field of a plan.
pub(super) fn below(base: &str, path: &Path) -> Vec<u8> {
    [base.as_bytes(), path.as_os_str().as_encoded_bytes()].concat()
}
