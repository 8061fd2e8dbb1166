//! The error types, one for each kind of operation.

use std::io;

use crate::SnapshotId;

/// Why a file cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The file cannot be read.
    #[error("the snapshot cannot be read")]
    Io(#[from] io::Error),
    /// The file is not a snapshot.
    #[error("this is not a snapshot")]
    NotASnapshot,
    /// The file is truncated, or still being written.
    #[error("the snapshot is incomplete: it was truncated, or is still being written")]
    Incomplete,
    /// The file's format is of a later major version.
    #[error("the snapshot has format version {found}, and this program reads {known}")]
    Version {
        /// The version of the file.
        found: u16,
        /// The latest supported version.
        known: u16,
    },
    /// The file uses features that this program does not support.
    #[error("the snapshot needs {0}, which this program does not have")]
    Feature(String),
    /// A checksum is wrong.
    #[error("the {0} of the snapshot is damaged: its checksum does not match")]
    Damaged(&'static str),
    /// The checksum is correct, but the data is invalid.
    #[error("the index of the snapshot is not valid: {0}")]
    Invalid(&'static str),
    /// The index exceeds the limit.
    #[error("the index of the snapshot has {length} bytes; the limit is {limit}")]
    TooLarge {
        /// The length of the index in bytes.
        length: u64,
        /// The limit: see [`Limits`](crate::Limits).
        limit: usize,
    },
}

/// Why a section or a page cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The file cannot be read.
    #[error("the snapshot cannot be read")]
    Io(#[from] io::Error),
    /// The section does not exist.
    #[error("the snapshot has no section \"{name}\" number {instance}")]
    NoSection {
        /// The section's name.
        name: String,
        /// The section's instance number.
        instance: u32,
    },
    /// The section exceeds the limit.
    #[error("section \"{name}\" has {length} bytes; the limit is {limit}")]
    TooLarge {
        /// The section's name.
        name: String,
        /// The length of the section in bytes.
        length: u64,
        /// The limit: see [`Limits`](crate::Limits).
        limit: usize,
    },
    /// The section's checksum is wrong.
    #[error("section \"{name}\" number {instance} is damaged: its checksum does not match")]
    DamagedSection {
        /// The section's name.
        name: String,
        /// The section's instance number.
        instance: u32,
    },
    /// The machine has no such page.
    #[error("the snapshot has no page {0:#x}")]
    NoPage(u64),
    /// The checksum of a run of pages is wrong, or it cannot be decompressed.
    #[error("{count} pages from {first:#x} on are damaged")]
    DamagedPages {
        /// The first page of the run.
        first: u64,
        /// The number of pages in the run.
        count: u64,
    },
    /// The length is not a multiple of the page size.
    #[error("{0} bytes are not whole pages")]
    NotWholePages(usize),
}

/// Why the ancestors of a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ParentError {
    /// An ancestor was not found.
    #[error("the parent {id} cannot be found")]
    Missing {
        /// The parent's snapshot ID.
        id: SnapshotId,
        /// The error that occurred while looking for the parent.
        source: io::Error,
    },
    /// An ancestor was found, but cannot be opened.
    #[error("the parent {id} cannot be opened")]
    Open {
        /// The parent's snapshot ID.
        id: SnapshotId,
        /// Why the ancestor cannot be opened.
        source: OpenError,
    },
    /// Another snapshot was found instead.
    #[error("the parent should be {expected}, but {found} was found instead")]
    Wrong {
        /// The expected snapshot.
        expected: SnapshotId,
        /// The snapshot that was found.
        found: SnapshotId,
    },
    /// There are too many ancestors.
    #[error("the snapshot has more than {0} ancestors")]
    TooMany(usize),
    /// A snapshot refers to pages that are missing in its parent.
    #[error("{parent} should have all pages from {first:#x} to {end:#x}, but some are missing")]
    NoPages {
        /// The parent's snapshot ID.
        parent: SnapshotId,
        /// The first missing page.
        first: u64,
        /// The first page after the missing range.
        end: u64,
    },
}

/// Why a snapshot cannot be written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Writing to the output has failed. The writer cannot be used any more.
    #[error("the snapshot cannot be written")]
    Io(#[from] io::Error),
    /// The name is empty, or has more than 255 bytes.
    #[error("a section cannot be named \"{0}\"")]
    Name(String),
    /// The section already exists.
    #[error("there are two sections \"{name}\" number {instance}")]
    TwoSections {
        /// The section's name.
        name: String,
        /// The section's instance number.
        instance: u32,
    },
    /// The limit of 65,536 sections is reached.
    #[error("there are too many sections")]
    TooManySections,
    /// A page was already written.
    #[error("page {0:#x} is written twice")]
    TwoPages(u64),
    /// Page numbers must be less than 2^52.
    #[error("page {0:#x} does not exist")]
    NoSuchPage(u64),
    /// The length is not a multiple of the page size.
    #[error("{0} bytes are not whole pages")]
    NotWholePages(usize),
    /// Pages refer to a parent, but there is none.
    #[error("the snapshot has no parent to leave pages to")]
    NoParent,
}

/// A required section that the reader does not support.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusedSection {
    /// The reader does not know the section.
    #[error("the snapshot needs \"{name}\" number {instance}, which this program does not support")]
    Unknown {
        /// The section's name.
        name: String,
        /// The section's instance number.
        instance: u32,
    },
    /// The reader is too old for the section.
    #[error(
        "section \"{name}\" number {instance} needs a reader of version {needs}; this one has version {known}"
    )]
    TooNew {
        /// The section's name.
        name: String,
        /// The section's instance number.
        instance: u32,
        /// The oldest reader version that supports the section.
        needs: u32,
        /// The reader's version.
        known: u32,
    },
}
