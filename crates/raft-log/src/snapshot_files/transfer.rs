//! Transfers snapshot files on the caller's thread, one block at a time.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use super::download::Downloader;
use super::{FileError, FileMessage, Manifest, SnapshotFile};
use crate::wal::Storage;
use crate::{Index, NodeId, Raft, Time};

/// Serves snapshot files to followers, and downloads them from the leader.
#[derive(Debug)]
pub struct SnapshotFiles<S> {
    storage: S,
    downloader: Downloader,
}

impl<S: Storage> SnapshotFiles<S> {
    /// Uses the files in `storage` whose names end with `.snap` or `.part`.
    pub fn new(storage: S) -> Self {
        Self {
            storage,
            downloader: Downloader::default(),
        }
    }

    /// Returns the storage that holds the snapshot files.
    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// Returns the storage mutably, so that the driver can write and remove files.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// Returns the last index of the snapshot that is being fetched, if any.
    pub fn downloading(&self, raft: &Raft) -> Option<Index> {
        self.downloader.downloading(raft)
    }

    /// Processes a message. Returns the message to send next, if any, together with its
    /// destination.
    ///
    /// Each call reads or writes at most one block, and may queue new [`Raft::actions`].
    ///
    /// # Errors
    ///
    /// If the message is invalid, a requested file is corrupt, or the storage fails. The transfer
    /// continues with the next offer.
    pub fn receive(
        &mut self,
        raft: &mut Raft,
        now: Time,
        from: NodeId,
        message: FileMessage,
    ) -> Result<Option<(NodeId, FileMessage)>, FileError> {
        if let FileMessage::Request { file, block } = message {
            // The requested file may belong to an earlier snapshot. The next offer tells the
            // follower about the current snapshot.
            let found = files_of(raft)?.into_iter().find(|it| it.id() == file);
            let block = found.map(|file| FileMessage::block(file, block, &self.storage));
            return Ok(block.transpose()?.map(|block| (from, block)));
        }
        self.downloader.receive(raft, now, from, message)?;
        while let Some(work) = self.downloader.take_disk_work() {
            let result = work.run(&mut self.storage);
            self.downloader.finish_disk_work(raft, now, result)?;
        }
        Ok(match self.downloader.open_blocks(raft, now) {
            0 => self.downloader.request(raft, now),
            _ => None,
        })
    }

    /// Lists the files that neither the current snapshot nor a download needs. The list is empty
    /// until [`Raft::is_snapshot_durable`] returns `true`.
    ///
    /// The driver must not remove listed files that it is still writing or restoring. After a
    /// restart, the files of an interrupted download are listed until the next offer arrives.
    ///
    /// # Errors
    ///
    /// If the snapshot's manifest is malformed, or the storage cannot be listed.
    pub fn unused(&self, raft: &Raft) -> Result<Vec<String>, FileError> {
        if !raft.is_snapshot_durable() {
            return Ok(Vec::new());
        }
        let mut used: BTreeSet<_> = files_of(raft)?.iter().map(SnapshotFile::name).collect();
        used.extend(self.downloader.file_names(raft));
        let mut names = self.storage.list()?;
        names.retain(|name| {
            (name.ends_with(".snap") || name.ends_with(".part")) && !used.contains(name)
        });
        Ok(names)
    }
}

fn files_of(raft: &Raft) -> Result<Vec<SnapshotFile>, FileError> {
    let manifest = Manifest::decode(raft.log().snapshot().data())?;
    Ok(manifest.unwrap_or_default().files)
}
