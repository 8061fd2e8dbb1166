//! Sends and fetches snapshot files, and reads archived entries. One job at a time does all of a
//! group's disk accesses for that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use raft_log::internal::{DiskResult, Downloader};
use raft_log::progress::Mode;
use raft_log::snapshot_files::{FileError, FileMessage, SnapshotFile};
use raft_log::{Body, Entries, Index, Message, Time};

use super::Group;
use super::archive::Archive;
use crate::NodeId;
use crate::disk::{Prefixed, Storage};
use crate::host::Shared;
use crate::host::job::{GroupJob, JobKind};
use crate::host::message::GroupMessage;

/// The number of blocks that one job reads for followers.
const BLOCKS_PER_JOB: usize = 8;
/// The number of requests for blocks that may be queued. Followers repeat dropped ones.
const REQUESTS_MAX: usize = 1_024;

/// A follower, and the file and number of a block that it has requested.
type BlockRequest = (NodeId, SnapshotFile, u64);

#[derive(Default)]
pub(super) struct Transfers {
    /// Whether the job is running.
    pub(super) is_busy: bool,
    /// The snapshot that each follower is fetching, with its offer. The offer stays the same while
    /// the log after it is available, so that a compaction does not restart the transfer.
    uploads: BTreeMap<NodeId, (SnapshotFile, Message)>,
    requests: VecDeque<BlockRequest>,
    pub(super) archive: Archive,
    downloader: Downloader,
    /// The storage of the download, unless the job has it.
    storage: Option<Prefixed>,
    /// A damaged file to remove, because the download would not fetch a file that exists.
    damaged: Option<SnapshotFile>,
    /// The source whose window counts this download's open blocks, and their number.
    counted: Option<(NodeId, u64)>,
    waits_for_window: bool,
}

pub(in crate::host) struct TransferResults {
    storage: Prefixed,
    download: Option<DiskResult>,
    blocks: Vec<(BlockRequest, Result<FileMessage, FileError>)>,
    /// The follower, the first index that Raft has requested for it, and the entries.
    entries: Option<(NodeId, Index, Entries)>,
}

impl Transfers {
    /// The last index of the snapshot that `follower` is fetching.
    pub(super) fn upload_index(&self, follower: NodeId) -> Option<Index> {
        self.uploads
            .get(&follower)
            .map(|(file, _)| file.last().index)
    }

    /// The names of the files that are being sent.
    pub(super) fn file_names(&self) -> BTreeSet<String> {
        let uploads = self.uploads.values().map(|(file, _)| file.name());
        let requested = self.requests.iter().map(|(_, file, _)| file.name());
        uploads
            .chain(requested)
            .chain(self.archive.file_names())
            .collect()
    }

    fn count_open_blocks(&mut self, shared: &mut Shared, open: Option<(NodeId, u64)>) {
        if let Some((source, count)) = mem::replace(&mut self.counted, open) {
            shared.download_windows.of(source).open -= count;
        }
        if let Some((source, count)) = open {
            shared.download_windows.of(source).open += count;
        }
    }
}

impl Group {
    pub(super) fn is_downloading(&self) -> bool {
        let downloader = self.transfers.as_ref().map(|it| &it.downloader);
        downloader.is_some_and(|it| it.downloading(self.driver.raft()).is_some())
    }

    /// Whether to withhold the snapshot from followers. This is the case if it was adopted without
    /// verification, for example at shutdown, and the members that do not need it can still form a
    /// quorum to verify it.
    fn should_withhold_snapshot(&mut self, shared: &Shared) -> bool {
        let (raft, index) = (self.driver.raft(), self.snapshot_index());
        let needed = match self.applier.index >= index {
            true => index.min(self.applier.state.last_command),
            false => index,
        };
        if self.meta.verified.map_or(0, |digest| digest.index) >= needed {
            self.snapshots.withheld_until = None;
            return false;
        }
        let can_verify = raft.log().membership().has_quorum(|id| {
            let mut followers = raft.progress();
            self.reports.may_serve(shared, id)
                && !followers
                    .any(|(node, it)| node == id && matches!(it.mode, Mode::Snapshot { .. }))
        });
        let limit = shared.now + shared.request_timeout / 2;
        // Restart the timeout while the state machine is still loading or hashing the state.
        if self.is_hashing()
            || self.driver.latest_digest().is_none() && self.applier.replica.is_none()
        {
            self.snapshots.withheld_until = Some(limit);
        }
        can_verify && shared.now < *self.snapshots.withheld_until.get_or_insert(limit)
    }

    /// Offers a snapshot to a follower, based on Raft's snapshot message. Raft repeats that message
    /// after each heartbeat.
    pub(super) fn offer_snapshot(&mut self, shared: &mut Shared, to: NodeId, message: &Message) {
        let Some(release) = shared.peers.release(to).filter(|_| self.is_state_trusted()) else {
            return;
        };
        if release.version < shared.release.version {
            return shared.peers.warn(format!(
                "node {to} needs a snapshot of version {}: upgrade it",
                shared.release.version
            ));
        }
        self.remove_ended_uploads();
        if let Some((_, offer)) = self.transfers.as_ref().and_then(|it| it.uploads.get(&to)) {
            let offer = FileMessage::Offer(offer.clone());
            return self.send(shared, to, GroupMessage::File(offer));
        }
        let current = self.driver.raft().log().snapshot().id();
        let is_current = matches!(message.body, Body::Chunk { of, .. } if of == current);
        match self.snapshot_file() {
            None => self.snapshots.needs_file = true,
            Some(_) if !is_current => self.driver.raft_mut().restart_snapshot(to),
            Some(_) if self.should_withhold_snapshot(shared) => {}
            Some(file) => {
                let (size, index) = (file.size(), file.last().index);
                self.log_event(
                    shared,
                    format_args!("sends node {to} a snapshot of {size} bytes up to entry {index}"),
                );
                let uploads = &mut self.transfers.get_or_insert_default().uploads;
                uploads.insert(to, (file, message.clone()));
                self.send(
                    shared,
                    to,
                    GroupMessage::File(FileMessage::Offer(message.clone())),
                );
            }
        }
    }

    fn remove_ended_uploads(&mut self) {
        let (start, raft) = (self.log_start(), self.driver.raft());
        let Some(uploads) = self.transfers.as_mut().map(|it| &mut it.uploads) else {
            return;
        };
        let count = uploads.len();
        uploads.retain(|to, (file, offer)| {
            let is_fetching = raft.progress().any(|(node, it)| {
                node == *to
                    && matches!(it.mode, Mode::Snapshot { .. })
                    && it.matched < file.last().index
            });
            is_fetching
                && offer.term == raft.term()
                && file.last().index >= start
                && Some(*file) != self.snapshots.damaged
        });
        self.snapshots.needs_cleanup |= uploads.len() < count;
    }

    pub(super) fn receive_file(&mut self, shared: &mut Shared, from: NodeId, message: FileMessage) {
        if let FileMessage::Request { file: id, block } = message {
            return self.queue_block_request(from, id, block);
        }
        if shared.is_disk_full() || self.applier.is_draining {
            return;
        }
        let (transfers, snapshots) = (self.transfers.get_or_insert_default(), &mut self.snapshots);
        if let Some(damaged) = snapshots.damaged.take_if(|_| self.is_repairing) {
            transfers.damaged = Some(damaged);
        }
        let (raft, downloader) = (self.driver.raft_mut(), &mut transfers.downloader);
        let is_offer = matches!(message, FileMessage::Offer(_));
        if let FileMessage::Block { bytes, .. } = &message {
            let counter = &shared.metrics.transfer_received_bytes_total;
            counter.increment(bytes.len() as u64);
        }
        match downloader.receive(raft, shared.now, from, message) {
            Ok(Some(round_trip)) => {
                let tolerance = shared.heartbeat_interval() / 2;
                shared
                    .download_windows
                    .of(from)
                    .adapt(round_trip, tolerance);
            }
            Ok(None) if is_offer => {
                snapshots.files.extend(downloader.file_names(raft));
                snapshots.needs_cleanup = true;
            }
            Ok(None) => {}
            Err(error) => self.warn_of_transfer(shared, error),
        }
    }

    fn queue_block_request(&mut self, from: NodeId, id: u64, block: u64) {
        let upload = self.transfers.as_ref().and_then(|it| it.uploads.get(&from));
        // A former leader has no uploads, but its followers finish what they have begun.
        let mut files = upload
            .map(|it| it.0)
            .into_iter()
            .chain(self.snapshot_file());
        if let Some(file) = files.find(|file| file.id() == id) {
            let requests = &mut self.transfers.get_or_insert_default().requests;
            if requests.len() < REQUESTS_MAX && !requests.contains(&(from, file, block)) {
                requests.push_back((from, file, block));
            }
        }
    }

    fn warn_of_transfer(&self, shared: &mut Shared, error: FileError) {
        let warning = format!("group {}: cannot transfer a snapshot: {error}", self.id);
        shared.peers.warn(warning);
    }

    /// Starts the next job and requests blocks. Returns when open requests count as lost.
    pub(super) fn continue_transfers(&mut self, shared: &mut Shared) -> Option<Time> {
        self.transfers.as_ref().filter(|_| !shared.is_stopping)?;
        self.remove_ended_uploads();
        self.trim_archive(shared);
        self.start_transfer_job(shared);
        self.request_blocks(shared, false);
        let (is_downloading, transfers) = (self.is_downloading(), self.transfers.as_ref()?);
        if !is_downloading
            && !transfers.is_busy
            && transfers.uploads.is_empty()
            && transfers.requests.is_empty()
            && transfers.archive.start().is_none()
        {
            self.end_transfers(shared);
            // Step again, to remove the files that are unused now.
            self.snapshots.needs_cleanup = true;
            return Some(shared.now);
        }
        transfers
            .downloader
            .next_deadline(self.driver.raft())
            .filter(|at| *at > shared.now)
    }

    /// Drops all transfers, unless their job is running. Returns whether none is left.
    pub(super) fn end_transfers(&mut self, shared: &mut Shared) -> bool {
        if let Some(mut transfers) = self.transfers.take_if(|it| !it.is_busy) {
            transfers.count_open_blocks(shared, None);
        }
        self.transfers.is_none()
    }

    pub(in crate::host) fn take_download_turn(&mut self, shared: &mut Shared) {
        if let Some(transfers) = &mut self.transfers {
            transfers.waits_for_window = false;
            self.request_blocks(shared, true);
        }
    }

    fn request_blocks(&mut self, shared: &mut Shared, mut has_turn: bool) {
        let (raft, now) = (self.driver.raft(), shared.now);
        while let Some(transfers) = &mut self.transfers {
            let source = transfers.downloader.source(raft);
            let open = transfers.downloader.open_blocks(raft, now);
            transfers.count_open_blocks(shared, source.map(|source| (source, open)));
            let Some(source) = source.filter(|_| transfers.downloader.has_request(raft, now))
            else {
                return;
            };
            let window = shared.download_windows.of(source);
            if !window.has_room() || !mem::take(&mut has_turn) && !window.waiting.is_empty() {
                if !mem::replace(&mut transfers.waits_for_window, true) {
                    window.waiting.push_back(self.id);
                }
                return;
            }
            if let Some((to, request)) = transfers.downloader.request(raft, now) {
                self.send(shared, to, GroupMessage::File(request));
            }
        }
    }

    fn start_transfer_job(&mut self, shared: &mut Shared) {
        let is_cleaning = self.snapshots.is_cleaning;
        let Some(transfers) = self
            .transfers
            .as_mut()
            .filter(|it| !it.is_busy && !is_cleaning)
        else {
            return;
        };
        let mut entries = None;
        while entries.is_none()
            && let Some(request) = self.driver.raft().entry_request()
        {
            entries = transfers
                .archive
                .chunk_after(request.first)
                .map(|chunk| (request, chunk));
            if entries.is_none() {
                let raft = self.driver.raft_mut();
                raft.supply_entries(shared.now, request.to, Entries::default());
            }
        }
        let download = transfers.downloader.take_disk_work();
        let count = transfers.requests.len().min(BLOCKS_PER_JOB);
        if download.is_none() && entries.is_none() && count == 0 {
            return;
        }
        let requests = Vec::from_iter(transfers.requests.drain(..count));
        let (storage, damaged) = (transfers.storage.take(), transfers.damaged.take());
        let store = shared.snapshot_store(self.id);
        transfers.is_busy = true;
        shared.spawn_for(JobKind::Transfer, self.id, move || {
            let mut storage = storage.unwrap_or_else(|| store.files());
            let _missing = damaged.map(|file| storage.remove(&file.name()));
            let read = |it @ (_, file, block)| (it, FileMessage::block(file, block, &storage));
            let blocks = requests.into_iter().map(read).collect();
            let entries = entries.map(|(request, chunk)| {
                let mut entries = chunk.read(&storage, request.first);
                entries.truncate(if request.bytes == 0 { 2 } else { usize::MAX });
                (request.to, request.first, entries)
            });
            GroupJob::Transferred(TransferResults {
                download: download.map(|work| work.run(&mut storage)),
                storage,
                blocks,
                entries,
            })
        });
    }

    pub(super) fn finish_transfer_job(&mut self, shared: &mut Shared, results: TransferResults) {
        let transfers = self
            .transfers
            .as_mut()
            .expect("transfers outlive their job");
        (transfers.is_busy, transfers.storage) = (false, Some(results.storage));
        if self.meta.removal.is_some() || shared.is_stopping {
            return;
        }
        let (raft, downloader) = (self.driver.raft_mut(), &mut transfers.downloader);
        let fetched = downloader.downloading(raft);
        match results
            .download
            .map(|it| downloader.finish_disk_work(raft, shared.now, it))
        {
            Some(Err(error)) => self.warn_of_transfer(shared, error),
            _ => {
                if let Some(index) = fetched.filter(|_| !self.is_downloading()) {
                    shared.metrics.snapshots_received_total.increment(1);
                    self.log_event(
                        shared,
                        format_args!("has fetched a snapshot up to entry {index}"),
                    );
                }
            }
        }
        for ((to, file, _), block) in results.blocks {
            self.send_block(shared, to, file, block);
        }
        // Raft would take entries that it no longer asks for as a damaged archive.
        let wanted = self
            .driver
            .raft()
            .entry_request()
            .map(|it| (it.to, it.first));
        if let Some((to, _, entries)) = results.entries.filter(|it| Some((it.0, it.1)) == wanted) {
            shared.peers.mark_block(to);
            let counter = &shared.metrics.archive_sent_entries_total;
            counter.increment(entries.len().saturating_sub(1) as u64);
            self.driver
                .raft_mut()
                .supply_entries(shared.now, to, entries);
        }
    }

    fn send_block(
        &mut self,
        shared: &mut Shared,
        to: NodeId,
        file: SnapshotFile,
        block: Result<FileMessage, FileError>,
    ) {
        match block {
            Ok(message) => {
                if let FileMessage::Block { bytes, .. } = &message {
                    let counter = &shared.metrics.transfer_sent_bytes_total;
                    counter.increment(bytes.len() as u64);
                }
                shared.peers.mark_block(to);
                self.send(shared, to, GroupMessage::File(message));
            }
            Err(error) => {
                self.warn_of_transfer(shared, error);
                if let (FileError::Damaged(_), Some(transfers)) = (error, &mut self.transfers) {
                    transfers
                        .uploads
                        .retain(|_, (uploaded, _)| *uploaded != file);
                    if self.snapshot_file() == Some(file) {
                        (self.snapshots.damaged, self.snapshots.needs_file) = (Some(file), true);
                    }
                }
            }
        }
    }
}
