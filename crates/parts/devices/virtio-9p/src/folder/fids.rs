//! Fids: the handles by which a 9P client refers to files.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use host_directory::Creator;
use rustix::io::Errno;

/// The file of a fid.
#[derive(Clone, Debug)]
pub(super) struct Fid {
    /// The file, opened with `O_PATH`, so that neither a rename nor an unlink can redirect it.
    pub(super) path: Arc<File>,
    /// The user who attached, who will own new files.
    pub(super) user: Option<u32>,
    pub(super) open: Open,
}

/// How a fid was opened.
#[derive(Clone, Debug, Default)]
pub(super) enum Open {
    #[default]
    No,
    /// A file or a directory.
    File(Arc<File>),
    /// The value of an attribute, or the names of all attributes.
    Value(Vec<u8>),
    /// An attribute that is being written, and is set by the clunk.
    Attribute(NewAttribute),
}

/// The value of an attribute that is being written.
#[derive(Clone, Debug)]
pub(super) struct NewAttribute {
    pub(super) name: Vec<u8>,
    pub(super) flags: u32,
    pub(super) length: usize,
    pub(super) value: Vec<u8>,
}

impl Fid {
    pub(super) fn new(path: impl Into<Arc<File>>, user: Option<u32>) -> Self {
        Self {
            path: path.into(),
            user,
            open: Open::No,
        }
    }

    /// Returns the creator for new files. The guest has already applied its umask.
    pub(super) fn creator(&self, gid: u32) -> Creator {
        Creator::new(self.user, gid, 0)
    }

    pub(super) fn file(&self) -> Result<&File, Errno> {
        match &self.open {
            Open::File(file) => Ok(file),
            _ => Err(Errno::BADF),
        }
    }
}

/// All fids of a guest.
#[derive(Debug, Default)]
pub(super) struct Fids(BTreeMap<u32, Fid>);

impl Fids {
    pub(super) fn get(&self, number: u32) -> Result<&Fid, Errno> {
        self.0.get(&number).ok_or(Errno::BADF)
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Result<&mut Fid, Errno> {
        self.0.get_mut(&number).ok_or(Errno::BADF)
    }

    /// Fails if `number` is in use.
    pub(super) fn check_free(&self, number: u32) -> Result<(), Errno> {
        if self.0.contains_key(&number) {
            return Err(Errno::BADF);
        }
        if self.0.len() >= FIDS_MAX {
            return Err(Errno::MFILE);
        }
        Ok(())
    }

    pub(super) fn set(&mut self, number: u32, fid: Fid) {
        self.0.insert(number, fid);
    }

    pub(super) fn remove(&mut self, number: u32) -> Result<Fid, Errno> {
        self.0.remove(&number).ok_or(Errno::BADF)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Fid)> {
        self.0.iter().map(|(number, fid)| (*number, fid))
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the error number of a host error.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn errno(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

/// Maximum number of fids.
const FIDS_MAX: usize = 1 << 16;
