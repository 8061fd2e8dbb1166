//! The directory with a daemon's snapshot, disk and sockets.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use durable_files::{DirLock, FileLock};
use linux_guests::docker::{self, System};
use linux_guests::output::say;
use linux_guests::{cache, new_file};
use rustix::process::geteuid;
use sha2::{Digest, Sha256};

use crate::format_version;

/// The daemon's state directory. Only this user may access it, because any client of the daemon can
/// modify the shared directories.
#[derive(Debug)]
pub(super) struct Store {
    /// The value of `--store`, or the cache.
    pub(super) parent: PathBuf,
    dir: PathBuf,
}

impl Store {
    /// Uses the `docker` subdirectory of the given directory, or of the cache by default.
    pub(super) fn new(named: Option<&Path>) -> Result<Self> {
        let parent = match named {
            Some(dir) => std::path::absolute(dir).context("--store")?,
            None => cache::directory()?,
        };
        let dir = parent.join("docker");
        let store = Self { parent, dir };
        if store.socket().as_os_str().len() > SOCKET_PATH_MAX {
            bail!(
                "{} is too long for a socket: name a shorter directory with --store",
                store.socket().display()
            );
        }
        Ok(store)
    }

    /// Creates the directory, or checks that it is private and has a known format.
    pub(super) fn create(&self) -> Result<()> {
        let name = self.dir.display();
        let made = fs::create_dir_all(&self.parent)
            .and_then(|()| {
                DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(&self.dir)
            })
            .and_then(|()| fs::symlink_metadata(&self.dir));
        let found = made.with_context(|| {
            format!("cannot create {name}; choose another directory with --store")
        })?;
        if !found.is_dir() || found.uid() != geteuid().as_raw() || found.mode() & 0o077 != 0 {
            bail!(
                "{name} must be a directory of this user with mode 700; choose another with --store"
            );
        }
        format_version::check_format_version(&self.dir)
    }

    /// The socket of Docker's API.
    pub(super) fn socket(&self) -> PathBuf {
        self.dir.join("docker.sock")
    }

    /// The path of the socket on which the background process accepts lease requests.
    pub(super) fn lease_socket(&self) -> PathBuf {
        self.dir.join("lease.sock")
    }

    pub(super) fn disk_path(&self) -> PathBuf {
        self.dir.join(DISK)
    }

    /// The path of the background process's log.
    pub(super) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Takes the lock for running the VM, unless another process holds it.
    pub(super) fn try_lock(&self) -> Result<Option<DirLock>> {
        match DirLock::try_acquire(&self.dir, LOCK) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            locked => locked
                .map(Some)
                .with_context(|| format!("cannot lock {}", self.dir.display())),
        }
    }

    /// Locks the store's lock file against other hosts. This process has inherited the lock on the
    /// directory, so only a process on another host can be holding the file lock.
    pub(super) fn lock_against_other_hosts(&self) -> Result<FileLock> {
        FileLock::try_acquire(&self.dir.join(LOCK)).with_context(|| {
            let name = self.dir.display();
            format!("cannot lock {name}; if another host uses it, choose another with --store")
        })
    }

    /// Returns the snapshot for this executable and VM size, and builds it if needed. The caller
    /// holds the lock.
    pub(super) fn ensure_snapshot(&self, system: System) -> Result<PathBuf> {
        format_version::write(&self.dir)?;
        let program = std::env::current_exe().and_then(fs::metadata)?;
        let identity = format!("{system:?} {} {}", program.len(), program.mtime());
        let sum = Sha256::digest(identity);
        let name: String = sum
            .iter()
            .take(8)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let machines = self.dir.join(MACHINES);
        let path = machines.join(name + ".vm");
        if !path.exists() {
            fs::create_dir_all(&machines).with_context(|| machines.display().to_string())?;
            cache::keep_newest(&machines, 1);
            say("docker:  building the daemon's VM from Debian's packages; this is done once");
            system.make(&path)?;
        }
        Ok(path)
    }

    /// A directory with Docker's client, for hosts that have none.
    pub(super) fn ensure_client_dir(&self) -> Result<PathBuf> {
        self.create()?;
        let dir = self.dir.join(CLIENT);
        let program = dir.join("docker");
        if !program.exists() {
            say("docker:  this host has no client; getting Debian's");
            let bytes = fs::read(docker::client()?).context("cannot read Docker's client")?;
            let write = || -> io::Result<()> {
                fs::create_dir_all(&dir)?;
                let new = new_file::NewFile::create(&program)?;
                io::Write::write_all(&mut new.file(), &bytes)?;
                new.file().set_permissions(Permissions::from_mode(0o755))?;
                new.keep().map(drop)
            };
            write().with_context(|| format!("cannot write {}", program.display()))?;
        }
        Ok(dir)
    }

    /// Deletes the store's own files, and no others.
    pub(super) fn remove(&self, keep_images: bool) -> Result<()> {
        if !self.dir.exists() {
            say(format_args!(
                "docker:  nothing is stored in {}",
                self.parent.display()
            ));
            return Ok(());
        }
        self.create()?;
        let Some(_lock) = self.try_lock()? else {
            bail!("commands are using the daemon: try again when they have ended");
        };
        let mut own = vec![self.socket(), self.lease_socket(), self.log()];
        own.extend([MACHINES, CLIENT, NEW_DISK, RESERVE].map(|name| self.dir.join(name)));
        if !keep_images {
            // Delete the lock file last, because another host can create and lock a new one as soon
            // as it is gone.
            own.extend([DISK, format_version::FILE, LOCK].map(|name| self.dir.join(name)));
        }
        for path in own {
            let removed = match path.is_dir() {
                true => fs::remove_dir_all(&path),
                false => fs::remove_file(&path),
            };
            match removed {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.with_context(|| format!("cannot delete {}", path.display()))?,
            }
        }
        // Ignore the error: the directory is not empty if the images were kept.
        let _ = fs::remove_dir(&self.dir);
        Ok(())
    }
}

const LOCK: &str = "lock";
const MACHINES: &str = "machines";
const CLIENT: &str = "client";
const DISK: &str = "images.ext4";
const NEW_DISK: &str = "images.ext4.new";
const RESERVE: &str = "images.ext4.reserve";
/// The size of `sun_path` without the terminator.
const SOCKET_PATH_MAX: usize = 107;
