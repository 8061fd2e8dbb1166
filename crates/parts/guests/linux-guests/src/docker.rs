//! Docker's own daemon in a guest, for hosts that cannot run it: no root, namespaces or KVM.
//!
//! [`System::make`] boots Debian's packages once and saves the VM. [`Daemon::start`] resumes it
//! with a disk for images, and [`Daemon::serve`] offers Docker's API on a socket of the host.
//!
//! ```no_run
//! use linux_guests::docker::{Daemon, Settings, System};
//! use std::os::unix::net::UnixListener;
//!
//! let system = System::new(2048, 1);
//! system.make("docker.vm".as_ref())?;
//! let settings = Settings::new("images.ext4".into());
//! let daemon = Daemon::start(system, "docker.vm".as_ref(), &settings, || ())?;
//! daemon.serve(UnixListener::bind("docker.sock")?)?;
//! // DOCKER_HOST=unix://$PWD/docker.sock docker run ...
//! daemon.stop()?;
//! # Ok::<(), linux_guests::Error>(())
//! ```

mod api;
mod guest;
mod mounts;
mod published;
mod relay;
mod space;
mod system;
mod time_zone;

use std::fs::{self, File};
use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, io};

use linux_images::internal::ErrorContext;
use machine::devices::disk_image::{Access, DiskImage, Format, Options};
use machine::devices::{MovableImage, VirtioDirectory, VirtioDisk, VirtioShare, VirtioSlot};

use crate::initramfs::quoted;
use crate::{Error, Result, limits, new_file, share};
use api::Api;
use guest::Guest;
use published::PublishedPorts;
use relay::Relay;
pub use system::{System, client};

/// A host directory that containers can mount.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct SharedFolder {
    /// The guest path. It is the first field so that parents sort before their children.
    at: String,
    path: PathBuf,
    read_only: bool,
}

impl SharedFolder {
    /// Shares `path` under the same absolute path in the guest.
    ///
    /// # Errors
    ///
    /// If it is not a directory, or would hide the guest's system files.
    pub fn new(path: &Path, read_only: bool) -> Result<Self> {
        let invalid = |reason| Error::invalid(path.display(), reason);
        let resolved = fs::canonicalize(path).at(path)?;
        if !resolved.is_dir() {
            return Err(invalid("it is not a directory"));
        }
        // Use the resolved path if the given one is relative or contains `..`, because the guest
        // lacks the directories that it traverses.
        let is_plain = path.is_absolute() && !path.iter().any(|name| name == "..");
        let at: PathBuf = if is_plain { path } else { &resolved }.iter().collect();
        if system::mount_hides_guest_files(&at) {
            return Err(invalid("the daemon's VM keeps its own files there"));
        }
        let at = resolved.to_str().and_then(|_| at.to_str());
        let at = at.ok_or_else(|| invalid("Docker needs paths in UTF-8"))?;
        Ok(Self {
            at: at.to_owned(),
            path: resolved,
            read_only,
        })
    }

    /// The host's directory, without symbolic links.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the share is read-only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }
}

/// The daemon's startup settings.
#[derive(Debug)]
pub struct Settings {
    disk: PathBuf,
    folders: Vec<SharedFolder>,
    arguments: Vec<String>,
}

impl Settings {
    /// Stores images, containers and volumes in the file `disk`, which is created if missing. A
    /// sibling file with the suffix `.reserve` sets aside 64 MiB for pruning a full store.
    #[must_use]
    pub fn new(disk: PathBuf) -> Self {
        Self {
            disk,
            folders: Vec::new(),
            arguments: Vec::new(),
        }
    }

    /// Sets directories to share at startup, for containers that restart with the daemon.
    #[must_use]
    pub fn with_folders(self, folders: Vec<SharedFolder>) -> Self {
        Self { folders, ..self }
    }

    /// Sets additional arguments for `dockerd`.
    #[must_use]
    pub fn with_arguments(self, arguments: Vec<String>) -> Self {
        Self { arguments, ..self }
    }
}

/// A running daemon. Dropping it without [`stop`](Self::stop) has the effect of a power failure on
/// its disk.
#[derive(Debug)]
pub struct Daemon {
    guest: Guest,
    api: Api,
    /// Each share with its device and inode number, to detect a replaced directory.
    folders: Vec<(SharedFolder, (u64, u64))>,
    shares: usize,
    servers: machine::devices::virtio_fs::Guest,
    disk: PathBuf,
    /// The number of bytes that the guest may still add to the disk. Set only if host space was low
    /// at startup.
    space_limit: Option<u64>,
}

impl Daemon {
    /// Restores the snapshot created by `system`, and returns once Docker responds. `ended` is
    /// called on another thread when the VM stops, even after an error.
    ///
    /// # Errors
    ///
    /// If a file is unusable or the daemon does not start. The error includes the tail of its log.
    pub fn start(
        system: System,
        saved: &Path,
        settings: &Settings,
        ended: impl FnOnce() + Send + 'static,
    ) -> Result<Self> {
        let guest = Guest::resume(system, saved, ended)?;
        let api = Api::new(guest.ports().clone());
        let mut daemon = Self {
            guest,
            api,
            folders: Vec::new(),
            shares: 0,
            servers: machine::devices::virtio_fs::Guest::default(),
            disk: settings.disk.clone(),
            space_limit: space::reserve_or_limit(&settings.disk),
        };
        match daemon.start_dockerd(settings) {
            Ok(()) => Ok(daemon),
            // If the VM has crashed, report that as the cause.
            Err(error) => {
                let _ = daemon.guest.run("stop Docker's daemon", "stop_daemon");
                Err(daemon.guest.wait().err().unwrap_or(error))
            }
        }
    }

    fn start_dockerd(&mut self, settings: &Settings) -> Result<()> {
        self.mount_disk(&settings.disk)?;
        if let Some(bytes) = self.space_limit {
            self.guest
                .run("limit the disk", &format!("limit_disk {bytes}"))?;
        }
        for folder in &settings.folders {
            self.share(folder)?;
        }
        let arguments = settings.arguments.iter().map(|word| quoted(word));
        let arguments = arguments.collect::<Vec<_>>().join(" ");
        let (environment_script, port) = (environment_script(), first_random_port());
        let script = format!("{environment_script}start_daemon {port} {arguments}");
        self.guest.run("start Docker's daemon", &script)?;
        let answered = self.api.request("GET", "/_ping");
        let script = if answered.is_ok() { "lead_in" } else { "fail" };
        self.guest.run("start Docker's daemon", script)
    }

    /// Mounts the disk. A new disk is renamed into place only after formatting, so that a damaged
    /// disk is never mistaken for an empty one.
    fn mount_disk(&self, disk: &Path) -> Result<()> {
        let is_new = !disk.try_exists().at(disk)?;
        let mut file = disk.to_path_buf();
        if is_new {
            file.as_mut_os_string().push(".new");
            let mut options = File::options();
            let made = options.write(true).create(true).truncate(true).mode(0o600);
            let made = made.open(&file).and_then(|made| made.set_len(DISK_BYTES));
            made.at(&file)?;
        }
        let options = Options {
            format: Some(Format::Raw),
            ..Access::Write.into()
        };
        let image = DiskImage::open(&file, options).doing(|| "open the disk of images".into())?;
        let device = VirtioDisk::with_serial(MovableImage::from(image), "images");
        self.guest
            .plug_device(|board, ram| board.plug(|socket| VirtioSlot::new(device, ram, socket)))?;
        // Round up, so that host files never have timestamps in the guest's future.
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default().as_secs() + 1;
        let format = if is_new { "format_disk" } else { "" };
        let script = format!("wake {now}\n{format}\nmount_disk");
        let action = format!("mount {}", disk.display());
        self.guest.run(&action, &script)?;
        if is_new {
            fs::rename(&file, disk).at(disk)?;
            new_file::sync_name(disk).at(disk)?;
        }
        Ok(())
    }

    /// Mounts a host directory in the guest, unless an existing mount already provides it. It stays
    /// mounted until the daemon stops.
    ///
    /// # Errors
    ///
    /// When it cannot be opened, or the VM has no room for another device.
    pub fn share(&mut self, folder: &SharedFolder) -> Result<()> {
        let identity = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
        let at = Path::new(&folder.at);
        let mut mounted = self.folders.iter().rev();
        // Skip the share if an existing mount already provides it. Only the most recent mount on an
        // ancestor counts, because it hides earlier ones.
        if let Some((above, known)) = mounted.find(|(above, _)| at.starts_with(&above.at))
            && above.read_only == folder.read_only
            && identity(&above.path).is_ok_and(|now| now == *known)
            && folder.path.strip_prefix(&above.path) == at.strip_prefix(&above.at)
        {
            return Ok(());
        }
        let found = identity(&folder.path).at(&folder.path)?;
        let action = format!("share {}", folder.at);
        let tag = format!("share{}", self.shares);
        // Keep the user's files owned by the user, as with Docker on the host, so that `-u "$(id
        // -u)"` works.
        let (path, read_only, owner) = (&folder.path, folder.read_only, share::host_user());
        // Check for the virtio-fs driver, because a snapshot from an earlier release supports only
        // 9p.
        let drivers = guest::run_script(self.guest.ports(), &action, "cat /proc/filesystems")?;
        if drivers.contains("virtiofs") {
            let opened =
                share::open_virtio_fs(path, read_only, Some(owner))?.with_guest(&self.servers);
            let device = VirtioDirectory::new(&tag, opened).doing(|| action.clone())?;
            self.guest.plug_device(|board, ram| {
                board.plug(|socket| VirtioSlot::new(device, ram, socket))
            })?;
        } else {
            let opened = share::open_mapped(path, read_only, owner)?.with_caching_guest();
            let device = VirtioShare::new(&tag, opened).doing(|| action.clone())?;
            self.guest.plug_device(|board, ram| {
                board.plug(|socket| VirtioSlot::new(device, ram, socket))
            })?;
        }
        self.shares += 1;
        let script = format!("mount_folder {tag} {}", quoted(&folder.at));
        self.guest.run(&action, &script)?;
        self.folders.push((folder.clone(), found));
        Ok(())
    }

    /// Serves Docker's API on `listener` from background threads. Published TCP ports are opened on
    /// the host's loopback interface before the client learns that its container has started.
    ///
    /// A client has root in the guest, and so can change all shared directories.
    ///
    /// # Errors
    ///
    /// If a thread cannot be spawned.
    pub fn serve(&self, listener: UnixListener) -> Result<()> {
        let published = Arc::new(PublishedPorts::new(self.api.clone()));
        published.follow_events()?;
        let relay = Relay {
            api: self.api.clone(),
            published,
        };
        limits::spawn(move || relay.serve(&listener))?;
        Ok(())
    }

    /// Whether the host file system that holds the disk is nearly full, or was at startup.
    #[must_use]
    pub fn is_low_on_space(&self) -> bool {
        self.space_limit.is_some() || space::is_low(&self.disk)
    }

    /// Stops containers and the daemon, unmounts the disk, and ends the VM.
    ///
    /// # Errors
    ///
    /// When the VM has crashed, or the host has refused a write to the disk.
    pub fn stop(self) -> Result<()> {
        let stopped = self.guest.run("stop Docker's daemon", "stop_daemon");
        self.guest.wait().and(stopped)
    }
}

/// Returns shell commands that pass this process's time zone, proxy settings and CA certificates to
/// the daemon. Sandboxes often reach registries only through their own proxy.
fn environment_script() -> String {
    let mut script = time_zone::script("/etc".as_ref());
    for upper in ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"] {
        if let Ok(value) = env::var(upper).or_else(|_| env::var(upper.to_lowercase())) {
            script += &format!("export {upper}={}\n", quoted(&value));
        }
    }
    let read = |path: PathBuf| -> io::Result<String> {
        let mut text = String::new();
        let mut file = File::open(path)?.take(CERTIFICATES_MAX);
        file.read_to_string(&mut text).map(|_| text)
    };
    let named = env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let mut files = named.into_iter().chain([CERTIFICATES.into()]);
    if let Some(text) = files.find_map(|path| read(path).ok()) {
        script += &format!("printf %s {} > {CERTIFICATES}\n", quoted(&text));
    }
    script
}

/// The first port for Docker's dynamic allocation. The ports must be free on the host, so this
/// picks an unused range above Linux's ephemeral ports.
fn first_random_port() -> u16 {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let random = getrandom::u32().unwrap_or_default().to_le_bytes()[0];
    let starts = (0..32).map(|tried| 61_000 + (u16::from(random) + tried) % 32 * 100);
    let mut free = starts.filter(|&start| (start..start + 100).all(is_free));
    free.next().unwrap_or(61_000)
}

/// The file is sparse, and deleted images become holes again.
const DISK_BYTES: u64 = 64 << 30;
const CERTIFICATES: &str = "/etc/ssl/certs/ca-certificates.crt";
const CERTIFICATES_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_folder_keeps_the_symlink_path_that_was_given() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        fs::create_dir(root.join("real")).unwrap();
        fs::write(root.join("file"), "").unwrap();
        std::os::unix::fs::symlink("real", root.join("link")).unwrap();
        let shared = |name| SharedFolder::new(&root.join(name), false);
        let linked = shared("link/.").unwrap();
        assert_eq!(linked.path, root.join("real"));
        assert_eq!(Path::new(&linked.at), root.join("link"));
        assert_eq!(Path::new(&shared("real/..").unwrap().at), root);
        assert!(shared("file").is_err() && shared("none").is_err());
        for system in ["/", "/usr", "/etc", "/proc/sys"] {
            assert!(SharedFolder::new(system.as_ref(), true).is_err());
        }
    }
}
