//! Errors from opening a disk image.

use std::io;
use std::path::{Path, PathBuf};

use super::format::ForeignFormat;

/// An error from opening a disk image. Each message names the file and, where possible, suggests a
/// remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The file does not exist.
    #[error("file {} does not exist", path.display())]
    NotFound {
        /// The path of the missing file.
        path: PathBuf,
    },
    /// The path is a directory.
    #[error("{} is a directory, not a disk image", path.display())]
    Folder {
        /// The directory that was given as a disk image.
        path: PathBuf,
    },
    /// The file is empty.
    #[error("{} is empty: give it the size of the disk (truncate -s 10G)", path.display())]
    Empty {
        /// The path of the empty file.
        path: PathBuf,
    },
    /// The file has an unsupported disk image format, or is compressed.
    #[error("{} is {format}: {}", path.display(), format.remedy())]
    Foreign {
        /// The path of the unsupported image.
        path: PathBuf,
        /// The detected, unsupported format.
        format: ForeignFormat,
    },
    /// Another user of the file, in this process or another, holds a write lock.
    #[error("{} is already open for writing: close that disk or end its program, or copy the file", path.display())]
    Written {
        /// The path of the locked file.
        path: PathBuf,
    },
    /// Another user of the file holds a read lock, so it cannot be opened for writing.
    #[error(
        "{} is already open for reading, and must not be changed at the same time: close that disk or end its program, or keep this machine's writes in memory",
        path.display()
    )]
    Read {
        /// The path of the locked file.
        path: PathBuf,
    },
    /// A file that the image needs, such as its backing file, cannot be opened.
    #[error("{} needs {}, which cannot be opened", path.display(), needed.display())]
    Needed {
        /// The image that refers to the other file.
        path: PathBuf,
        /// The file that the image refers to.
        needed: PathBuf,
        /// Why the referenced file cannot be opened.
        source: io::Error,
    },
    /// The image refers to a file outside its own directory. This is rejected by default, because
    /// an untrusted image could refer to any file on the host.
    #[error(
        "{} needs {}, which is not in its directory: move it there, or if you trust the image, merge both with `qemu-img convert` (in Rust, set `Backing::Anywhere`)",
        path.display(),
        needed.display()
    )]
    Elsewhere {
        /// The image that refers to the other file.
        path: PathBuf,
        /// The file that the image refers to.
        needed: PathBuf,
    },
    /// The file cannot be opened or read, or the image is corrupt.
    #[error("cannot use {} as a disk", path.display())]
    File {
        /// The path of the unusable file.
        path: PathBuf,
        /// The error reported by the host or by the image parser.
        source: io::Error,
    },
}

impl OpenError {
    pub(crate) fn file(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::NotFound => Self::NotFound { path },
            io::ErrorKind::IsADirectory => Self::Folder { path },
            _ => Self::File { path, source },
        }
    }
}
