//! Applies the changes to all private directories of a guest, or to none.
//!
//! Each write-back is planned, and its journal is stored. Then all take their steps. Only if none
//! meets a conflict do they pass their commit points. Otherwise the steps are taken back.

use std::path::PathBuf;

use host_directory::{Export, host};
use rustc_hash::FxHashMap;
use rustix::io::{Errno, Result};

use super::baseline::Baseline;
use super::error::WriteBackError;
use super::journal::{Journal, Phase};
use super::keep::{FILES, keep};
use super::plan::{Plan, plan};
use super::receive::{Received, Receiver};
use super::share::{Share, parent};
use super::slots::Slots;
use super::staging::Staging;
use super::steps::Steps;
use super::tree::Tree;
use super::turns::{Turn, WAIT_FOR_WRITING, recover};
use crate::directory::nodes::identity;

/// The write-back of one directory.
pub(super) struct WriteBack<'a> {
    share: Share<'a>,
    baseline: &'a mut Baseline,
    root: Option<Tree>,
    staging: Option<Staging>,
    turn: Option<Turn>,
    journal: Journal,
    /// `None` while the journal is not stored.
    phase: Option<Phase>,
    has_begun: bool,
    pub(super) received: Received,
    pub(super) plan: Plan,
    pub(super) errors: Vec<WriteBackError>,
    pub(super) warnings: Vec<String>,
    pub(super) is_committed: bool,
}

pub(super) fn apply(all: &mut [WriteBack<'_>], progress: &mut dyn FnMut()) {
    take_turns(all, progress);
    for write_back in all.iter_mut() {
        write_back.prepare(progress);
    }
    let mut has_failed = all.iter().any(WriteBack::has_failed);
    for write_back in all.iter_mut() {
        if !has_failed {
            write_back.take_steps(progress);
            has_failed = write_back.has_failed();
        }
    }
    // Two shares can contain the same file, so the last steps are undone first.
    for write_back in all.iter_mut().rev() {
        match has_failed {
            true => write_back.abort(progress),
            false => write_back.commit(progress),
        }
    }
    for write_back in all {
        write_back.clean_up(progress);
    }
}

/// All runs take their turns in one order, so that no two wait for each other.
fn take_turns(all: &mut [WriteBack<'_>], progress: &mut dyn FnMut()) {
    let mut ordered: Vec<_> = all
        .iter_mut()
        .filter_map(|write_back| Some((write_back.turn_order()?, write_back)))
        .collect();
    ordered.sort_by_key(|(order, _)| *order);
    // A directory can be shared twice.
    ordered.dedup_by_key(|(order, _)| *order);
    for (_, write_back) in ordered {
        write_back.take_turn(progress);
    }
}

impl<'a> WriteBack<'a> {
    pub(super) fn new(export: &'a Export, baseline: &'a mut Baseline, receiver: Receiver) -> Self {
        let (root, staging, unsynced, received) = receiver.into_parts();
        let mut errors = Vec::new();
        let root = root.map_err(|error| errors.push(error)).ok();
        Self {
            share: Share::new(export, unsynced),
            baseline,
            root,
            staging,
            turn: None,
            journal: Journal::default(),
            phase: None,
            has_begun: false,
            received,
            plan: Plan::default(),
            errors,
            warnings: Vec::new(),
            is_committed: false,
        }
    }

    fn has_failed(&self) -> bool {
        !self.errors.is_empty() || !self.plan.conflicts.is_empty()
    }

    /// The device and inode of the directory in which this write-back needs a turn.
    fn turn_order(&self) -> Option<(u64, u64)> {
        let staging = self.staging.as_ref().filter(|_| self.root.is_some())?;
        let directory = self.share.open(parent(&staging.path)).ok()?;
        let (_, device, inode) = identity(&host::status(&directory).ok()?);
        Some((device, inode))
    }

    fn take_turn(&mut self, progress: &mut dyn FnMut()) {
        let Some(staging) = &self.staging else {
            return;
        };
        let directory = parent(&staging.path);
        match Turn::take(&self.share, directory, WAIT_FOR_WRITING, progress) {
            Ok(turn) => {
                self.turn = Some(turn);
                let recovered = recover(&self.share, directory, &mut self.warnings, progress);
                self.errors.extend(recovered.err());
            }
            Err(error) => {
                let error = WriteBackError::Failed(staging.turn_path(), error.into());
                self.errors.push(error);
            }
        }
    }

    /// Plans the steps, and stores them. They are needed to keep the changes, too.
    fn prepare(&mut self, progress: &mut dyn FnMut()) {
        let Some(root) = self.root.take() else {
            return;
        };
        let Some(staging) = &mut self.staging else {
            self.plan.times = root.into_times();
            return;
        };
        let share = &self.share;
        self.plan = plan(
            share,
            self.baseline,
            staging,
            &self.received,
            root,
            progress,
        );
        let slots = Slots {
            share,
            baseline: self.baseline,
            staging,
            received: &mut self.received,
            plan: &mut self.plan,
            first_slots: FxHashMap::default(),
        };
        self.journal = slots.fill(progress);
        if self.journal.is_empty() {
            return;
        }
        progress();
        match self.journal.write(share, &staging.path) {
            Ok(phase) => self.phase = Some(phase),
            Err(error) => {
                let error = WriteBackError::NotStored(staging.path.clone(), error.into());
                self.errors.push(error);
            }
        }
    }

    fn steps<'s>(&'s mut self, progress: &'s mut dyn FnMut()) -> Option<Steps<'s>> {
        Some(Steps {
            share: &self.share,
            staging: &self.staging.as_ref()?.path,
            journal: &self.journal,
            phase: self.phase.as_mut()?,
            progress,
        })
    }

    fn take_steps(&mut self, progress: &mut dyn FnMut()) {
        // The host may have renamed a directory since it was opened for the plan.
        self.share.close_directories();
        self.has_begun = true;
        if let Some(Err((path, conflict))) = self.steps(progress).map(|mut steps| steps.apply()) {
            self.plan.conflicts.insert(path, conflict);
        }
    }

    fn commit(&mut self, progress: &mut dyn FnMut()) {
        if let Some(mut steps) = self.steps(progress) {
            match steps.advance(Phase::Committed).map(|()| steps.complete()) {
                Ok(errors) => self.errors = errors,
                Err(error) => return self.leave_unfinished(error),
            }
        }
        self.is_committed = true;
        for (path, error) in self.received.metadata_errors.drain(..) {
            self.errors
                .push(WriteBackError::Metadata(path, error.into()));
        }
        let outside_links = self.plan.outside_links.drain(..);
        self.errors
            .extend(outside_links.map(WriteBackError::OutsideLinks));
    }

    fn abort(&mut self, progress: &mut dyn FnMut()) {
        if !self.has_failed() {
            self.errors.push(WriteBackError::Rejected);
        }
        let kept = self.undo_and_keep(progress);
        for (path, conflict) in std::mem::take(&mut self.plan.conflicts) {
            let directory = kept.as_ref().ok().and_then(Option::as_ref);
            let version = directory.map(|kept| kept.join(FILES).join(&path));
            let version = version.filter(|version| self.share.exists(version) == Ok(true));
            let path = match path.as_os_str().is_empty() {
                true => PathBuf::from("."),
                false => path,
            };
            self.errors.push(conflict.into_error(path, version));
        }
        match kept {
            Ok(kept) => self.errors.extend(kept.map(WriteBackError::Left)),
            Err(error) => self.leave_unfinished(error),
        }
    }

    fn undo_and_keep(&mut self, progress: &mut dyn FnMut()) -> Result<Option<PathBuf>> {
        let has_begun = self.has_begun;
        let Some(mut steps) = self.steps(progress) else {
            return Ok(None);
        };
        let changed = match has_begun {
            true => steps.undo()?,
            false => Vec::new(),
        };
        let kept = keep(steps.share, steps.staging, steps.journal, steps.progress)?;
        self.errors
            .extend(changed.into_iter().map(WriteBackError::NotUndone));
        Ok(Some(kept))
    }

    /// Leaves the staging directory to the next run.
    fn leave_unfinished(&mut self, error: Errno) {
        let path = self.staging.take().map(|staging| staging.path);
        let error = WriteBackError::Unfinished(path.unwrap_or_default(), error.into());
        self.errors.push(error);
    }

    fn clean_up(&mut self, progress: &mut dyn FnMut()) {
        if let Some(staging) = self.staging.take() {
            let path = staging.path.clone();
            progress();
            let ended = self.phase.map_or(Ok(()), |it| it.end(&self.share, &path));
            if let Err(error) = ended.and_then(|()| staging.remove(&self.share, progress)) {
                let error = WriteBackError::Unfinished(path, error.into());
                self.errors.push(error);
            }
        }
        if let Some(turn) = self.turn.take() {
            turn.release(&self.share);
        }
        if self.is_committed {
            for (path, metadata) in &self.plan.times {
                let set = |file| metadata.write_changed_times(self.share.export, &file);
                // The host may have removed the directory by now.
                let _ = self.share.open(path).and_then(set);
            }
        }
    }
}
