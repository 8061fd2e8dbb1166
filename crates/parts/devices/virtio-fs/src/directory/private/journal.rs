//! The steps of a write-back, which are stored before the first one is taken.
//!
//! The journal's name is its phase. Within a phase, the slots show which steps were taken, so the
//! journal is written only once.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use host_directory::host::{self, Time};
use rustix::fs::{FileType, RenameFlags, Statx};
use rustix::io::{Errno, Result};

use super::metadata::{Metadata, Xattrs};
use super::share::{Share, join};
use crate::directory::wire::Fields;

const MAGIC: &[u8] = b"write-back 1";
const SIZE_MAX: u64 = 4 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Some removals may have been made, and no addition.
    Removing,
    /// All removals have been made, and maybe some additions.
    Adding,
    /// The commit point has passed. Only settings and temporary files may be left.
    Committed,
}

impl Phase {
    fn path(self, staging: &Path) -> PathBuf {
        staging.join(match self {
            Self::Removing => "removing",
            Self::Adding => "adding",
            Self::Committed => "committed",
        })
    }

    /// Stores all steps so far, and then enters the `next` phase.
    pub(super) fn advance(&mut self, next: Self, share: &Share<'_>, staging: &Path) -> Result<()> {
        share.sync()?;
        let from = self.path(staging);
        share.rename(&from, &next.path(staging), RenameFlags::empty())?;
        *self = next;
        share.sync()
    }

    /// Stores all steps so far, and then removes the journal.
    pub(super) fn end(self, share: &Share<'_>, staging: &Path) -> Result<()> {
        share.sync()?;
        share.remove_file(&self.path(staging))?;
        // A journal that outlasted its slots would take their absence for steps.
        share.sync()
    }
}

/// Tells the versions of a file apart. Renames and links do not change it, unlike the ctime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    mode: u32,
    size: u64,
    mtime: Time,
}

impl Stamp {
    pub(super) fn of(status: &Statx) -> Self {
        match host::kind(status) {
            FileType::Directory => Self::of_directory(),
            _ => Self {
                mode: status.stx_mode.into(),
                size: status.stx_size,
                mtime: host::time(status.stx_mtime),
            },
        }
    }

    pub(super) fn of_directory() -> Self {
        Self {
            mode: FileType::Directory.as_raw_mode(),
            ..Self::default()
        }
    }

    /// Returns `None` if there is no such file.
    pub(super) fn at(share: &Share<'_>, path: &Path) -> Result<Option<Self>> {
        Ok(share.find(path)?.map(|(_, status)| Self::of(&status)))
    }
}

#[derive(Debug)]
pub(super) enum Removal {
    /// Moves a file, or a directory that gets a new name, to a slot.
    Take { slot: PathBuf, old: Stamp },
    /// Removes an empty directory.
    Directory(Metadata),
}

#[derive(Debug)]
pub(super) enum Addition {
    Put(Put),
    /// Creates a directory with this mode.
    Directory(u32),
}

/// Moves a file or a renamed directory from its slot to its path.
#[derive(Debug)]
pub(super) struct Put {
    pub(super) slot: PathBuf,
    pub(super) new: Stamp,
    /// The host's file at that path, which moves to the slot. It differs from `new`.
    pub(super) replaced: Option<Stamp>,
    /// The old path, if this is one of the host's files.
    pub(super) origin: Option<PathBuf>,
}

impl Put {
    /// Whether `found` is the new file. The host may have changed the modes of a whole tree, so the
    /// mode counts only if nothing else tells the two files apart.
    pub(super) fn is_new(&self, found: Option<Stamp>) -> bool {
        let is_like_new = |stamp: Stamp| {
            let kind = |stamp: Stamp| FileType::from_raw_mode(stamp.mode);
            let contents = |stamp: Stamp| (kind(stamp), stamp.size, stamp.mtime);
            contents(stamp) == contents(self.new)
        };
        match self.replaced.is_some_and(is_like_new) {
            true => found == Some(self.new),
            false => found.is_some_and(is_like_new),
        }
    }
}

/// A change of metadata.
#[derive(Debug)]
pub(super) struct Setting {
    /// `None` for a new directory.
    pub(super) old: Option<Metadata>,
    pub(super) new: Metadata,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// These have the paths from before the write-back, and children precede their parents.
    pub(super) removals: Vec<(PathBuf, Removal)>,
    /// These have the final paths, and parents precede their children.
    pub(super) additions: Vec<(PathBuf, Addition)>,
    pub(super) settings: Vec<(PathBuf, Setting)>,
}

impl Journal {
    pub(super) fn is_empty(&self) -> bool {
        self.removals.is_empty() && self.additions.is_empty() && self.settings.is_empty()
    }

    /// Stores the staged files and the journal, and returns the first phase.
    pub(super) fn write(&self, share: &Share<'_>, staging: &Path) -> Result<Phase> {
        let mut bytes = [MAGIC, b"\0"].concat();
        staging.to_owned().encode(&mut bytes);
        self.removals.encode(&mut bytes);
        self.additions.encode(&mut bytes);
        self.settings.encode(&mut bytes);
        if bytes.len() as u64 > SIZE_MAX {
            return Err(Errno::FBIG);
        }
        let planned = staging.join("planned");
        share.write(&planned, &bytes)?;
        share.sync()?;
        let phase = Phase::Removing;
        share.rename(&planned, &phase.path(staging), RenameFlags::empty())?;
        share.sync()?;
        Ok(phase)
    }

    /// Returns `None` if the run has ended before its first step or after its last.
    pub(super) fn read(share: &Share<'_>, staging: &Path) -> Result<Option<(Self, Phase)>> {
        for phase in [Phase::Removing, Phase::Adding, Phase::Committed] {
            let bytes = match share.read(&phase.path(staging), SIZE_MAX) {
                Err(Errno::NOENT) => continue,
                bytes => bytes?,
            };
            let journal = Self::decode(&mut Fields(&bytes), staging);
            return Ok(Some((journal.map_err(|_| Errno::BADMSG)?, phase)));
        }
        Ok(None)
    }

    fn decode(fields: &mut Fields<'_>, staging: &Path) -> Result<Self> {
        // The paths mean other files in a share that has another root.
        if fields.string()? != MAGIC || PathBuf::decode(fields)? != staging {
            return Err(Errno::INVAL);
        }
        Ok(Self {
            removals: Field::decode(fields)?,
            additions: Field::decode(fields)?,
            settings: Field::decode(fields)?,
        })
    }
}

/// A part of the journal. Numbers are little-endian.
trait Field: Sized {
    fn encode(&self, bytes: &mut Vec<u8>);
    fn decode(fields: &mut Fields<'_>) -> Result<Self>;
}

macro_rules! number_fields {
    ($($number:ty),*) => {$(
        impl Field for $number {
            fn encode(&self, bytes: &mut Vec<u8>) {
                bytes.extend(self.to_le_bytes());
            }

            fn decode(fields: &mut Fields<'_>) -> Result<Self> {
                let bytes = fields.bytes(size_of::<Self>())?.try_into();
                bytes.map(Self::from_le_bytes).map_err(|_| Errno::INVAL)
            }
        }
    )*};
}
number_fields!(u32, u64, i64);

macro_rules! struct_fields {
    ($($name:ident { $($field:ident),* })*) => {$(
        impl Field for $name {
            fn encode(&self, bytes: &mut Vec<u8>) {
                $(self.$field.encode(bytes);)*
            }

            fn decode(fields: &mut Fields<'_>) -> Result<Self> {
                Ok(Self { $($field: Field::decode(fields)?),* })
            }
        }
    )*};
}
struct_fields! {
    Stamp { mode, size, mtime }
    Put { slot, new, replaced, origin }
    Setting { old, new }
    Metadata { mode, owner, atime, mtime, xattrs }
}

impl Field for PathBuf {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.as_os_str().as_bytes());
        bytes.push(0);
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        Ok(join(Path::new(""), fields.string()?))
    }
}

impl Field for Xattrs {
    fn encode(&self, bytes: &mut Vec<u8>) {
        (self.len() as u64).encode(bytes);
        for (name, value) in self {
            bytes.extend(name);
            bytes.push(0);
            (value.len() as u64).encode(bytes);
            bytes.extend(value);
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        let mut xattrs = Self::new();
        for _ in 0..fields.u64()? {
            let name = fields.string()?;
            let length = usize::try_from(fields.u64()?).map_err(|_| Errno::INVAL)?;
            xattrs.insert(name.into(), fields.bytes(length)?.into());
        }
        Ok(xattrs)
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.0.encode(bytes);
        self.1.encode(bytes);
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        Ok((A::decode(fields)?, B::decode(fields)?))
    }
}

impl<T: Field> Field for Vec<T> {
    fn encode(&self, bytes: &mut Vec<u8>) {
        (self.len() as u64).encode(bytes);
        self.iter().for_each(|item| item.encode(bytes));
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        (0..fields.u64()?).map(|_| T::decode(fields)).collect()
    }
}

impl<T: Field> Field for Option<T> {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.push(self.is_some().into());
        self.iter().for_each(|item| item.encode(bytes));
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        match fields.bytes(1)? {
            [0] => Ok(None),
            _ => T::decode(fields).map(Some),
        }
    }
}

impl Field for Removal {
    fn encode(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Take { slot, old } => {
                bytes.push(b't');
                slot.encode(bytes);
                old.encode(bytes);
            }
            Self::Directory(metadata) => {
                bytes.push(b'd');
                metadata.encode(bytes);
            }
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        match fields.bytes(1)? {
            b"t" => Field::decode(fields).map(|(slot, old)| Self::Take { slot, old }),
            b"d" => Field::decode(fields).map(Self::Directory),
            _ => Err(Errno::INVAL),
        }
    }
}

impl Field for Addition {
    fn encode(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Put(put) => {
                bytes.push(b'p');
                put.encode(bytes);
            }
            Self::Directory(mode) => {
                bytes.push(b'd');
                mode.encode(bytes);
            }
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self> {
        match fields.bytes(1)? {
            b"p" => Field::decode(fields).map(Self::Put),
            b"d" => Field::decode(fields).map(Self::Directory),
            _ => Err(Errno::INVAL),
        }
    }
}
