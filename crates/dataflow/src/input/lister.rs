//! Finds the splits of a source, and gives them to its tasks in turn.
//!
//! A split's position is keyed state. The lister chooses a key that the intended task owns, so a
//! split has one task at all times, and a rescale moves it like any other state. A split that a
//! snapshot lacks has not been read before that snapshot, so the next run just finds it again.

use std::collections::{BTreeMap, BTreeSet};

use chandy_lamport::KeyGroups;
use chandy_lamport::state::stable_hash;
use serde::{Deserialize, Serialize};

use crate::input::recognition::{
    Listable, Recognized, SplitIdentity, is_not_found, recognize, refuse_twins,
};
use crate::time::split::LatestRecord;
use crate::{TaskError, Time};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub(crate) struct ListedSplit {
    pub(crate) identity: SplitIdentity,
    pub(crate) task: u32,
    /// Whether the split still exists.
    pub(crate) is_present: bool,
    /// The position at which a new job begins.
    pub(crate) first_cursor: Option<Vec<u8>>,
}

/// All splits that the lister knows. A task may skip any listing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub(crate) struct Listing {
    /// Counts the listings of the run, from 1.
    pub(crate) number: u64,
    /// The latest record that any task had read when the listing began. A split that the listing
    /// lacks has appeared after that moment, so in ordered input it has no earlier record.
    pub(crate) floor: Option<LatestRecord>,
    /// The highest [`SplitIdentity::serial`] that has been assigned.
    pub(crate) last_serial: u64,
    /// Whether all tasks of the earlier run had ended without a pause, which closed all windows.
    pub(crate) follows_end: bool,
    /// The splits, by their keys.
    pub(crate) splits: BTreeMap<String, ListedSplit>,
}

impl Listing {
    /// Whether a new job has begun at positions that another run would choose differently.
    pub(crate) fn has_first_cursors(&self) -> bool {
        let mut splits = self.splits.values();
        splits.any(|split| split.first_cursor.is_some())
    }

    pub(crate) fn is_present(&self, key: &str) -> bool {
        self.splits.get(key).is_some_and(|split| split.is_present)
    }
}

/// What a task has found in its snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RestoredSplits {
    /// Whether the task has no snapshot.
    pub(crate) is_new: bool,
    /// The [`Listing::last_serial`] of the last listing that the task had seen, if that is known.
    pub(crate) last_serial: Option<u64>,
    /// Whether the task had ended without a pause, if that is known.
    pub(crate) has_ended: Option<bool>,
    pub(crate) splits: BTreeMap<String, SplitIdentity>,
}

/// The tasks for which a lister works.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tasks {
    pub(crate) count: u32,
    pub(crate) key_groups: KeyGroups,
    /// A task that is cut off from the others. It reads the splits whose names it owns as keys.
    pub(crate) alone: Option<u32>,
}

impl Tasks {
    pub(crate) fn owner(self, key: &str) -> u32 {
        let group = self.key_groups.of_hash(stable_hash(&key));
        self.key_groups.owner(group, self.count)
    }

    /// Returns a key that begins with `prefix` and belongs to `task`, unless that owns no keys.
    pub(crate) fn key_for(self, task: u32, prefix: &str) -> Option<String> {
        if !self.owns_keys(task) {
            return None;
        }
        let mut keys = (0u64..).map(|attempt| format!("{prefix}.{attempt}"));
        keys.find(|key| self.owner(key) == task)
    }

    fn owns_keys(self, task: u32) -> bool {
        !self.key_groups.range(task, self.count).is_empty()
    }
}

pub(crate) struct Lister {
    source: Box<dyn Listable>,
    operator: String,
    tasks: Tasks,
    /// The tasks that get the new splits of the next listing.
    receivers: Vec<u32>,
    /// Whether the source's first cursors have yet to be assigned.
    is_new: bool,
    /// The names from the snapshot that this run has not listed yet. The input may have moved, and
    /// their files may still be on their way.
    unseen: BTreeSet<String>,
    has_warned_of_copy: bool,
    /// When the lister was first asked after its last listing.
    listed_at: Option<Time>,
    listing: Listing,
}

impl Lister {
    pub(crate) fn new(source: Box<dyn Listable>, operator: &str, tasks: Tasks) -> Self {
        Self {
            source,
            operator: operator.into(),
            tasks,
            receivers: Vec::new(),
            is_new: false,
            unseen: BTreeSet::new(),
            has_warned_of_copy: false,
            listed_at: None,
            listing: Listing::default(),
        }
    }

    /// Takes over what the tasks have restored, if anything.
    pub(crate) fn restore(&mut self, mut restored: BTreeMap<u32, RestoredSplits>) {
        restored.retain(|task, _| self.tasks.owns_keys(*task));
        if restored.is_empty() {
            return;
        }
        self.is_new = restored.values().any(|task| task.is_new);
        let mut ends = restored
            .values()
            .filter_map(|task| task.has_ended)
            .peekable();
        self.listing.follows_end = ends.peek().is_some() && ends.all(|has_ended| has_ended);
        let serials = || restored.values().filter_map(|task| task.last_serial);
        let oldest_serial = serials().min();
        self.listing.last_serial = serials().max().unwrap_or(0);
        for (task, restored) in restored {
            // Tasks may have been captured at different listings. Those that saw a later one may
            // have sent a watermark beyond the splits that the snapshot lacks, and must get none.
            let is_ahead = if self.is_new {
                !restored.is_new
            } else {
                restored.last_serial > oldest_serial
            };
            if !is_ahead {
                self.receivers.push(task);
            }
            for (key, identity) in restored.splits {
                self.unseen.extend(identity.names().cloned());
                self.insert(key, task, identity, None);
            }
        }
    }

    /// The interval begins after a listing, so that a slow one leaves the task time to read.
    pub(crate) fn is_due(&mut self, now: Time) -> bool {
        if self.listing.number == 0 {
            return true;
        }
        let listed_at = *self.listed_at.get_or_insert(now);
        let interval = self.source.listing_interval();
        interval.is_some_and(|interval| now.saturating_sub(listed_at) >= interval)
    }

    /// Lists the splits. A source that ends gets new ones only in the first listing of a run.
    pub(crate) fn list(&mut self, floor: Option<LatestRecord>) -> Result<Listing, TaskError> {
        if self.is_new {
            for (name, cursor) in self.source.first_cursors()? {
                self.assign_first_cursor(name, cursor);
            }
            self.is_new = false;
        }
        let is_first = self.listing.number == 0;
        let is_followed = self.source.listing_interval().is_some();
        let Recognized {
            known,
            new,
            first_copy,
            ..
        } = if is_first && !is_followed {
            self.recognize_until_stable()?
        } else {
            self.recognize()?
        };
        if !self.source.allows_repeats() {
            let splits = self.listing.splits.values();
            refuse_twins(&self.operator, &new, splits.map(|split| &split.identity))?;
        }
        for name in known
            .iter()
            .flatten()
            .chain(&new)
            .flat_map(SplitIdentity::names)
        {
            self.unseen.remove(name);
        }
        if let Some(name) = first_copy.filter(|_| !self.has_warned_of_copy) {
            self.has_warned_of_copy = true;
            log::warn!(
                "source \"{}\" takes {name}, and any others like it, for a copy of the file that \
                 had this name, and does not read its old lines again. Give new files new names",
                self.operator
            );
        }
        // An input that is only missing, such as an unmounted directory, must not be read again.
        let is_missing = new.is_empty() && known.iter().all(Option::is_none);
        for (split, listed) in self.listing.splits.values_mut().zip(known) {
            split.is_present = listed.is_some();
            match listed {
                Some(identity) => split.identity = identity,
                None => split.identity.is_deleted |= !self.unseen.contains(&split.identity.name),
            }
        }
        if !is_missing {
            self.forget_deleted();
        }
        if is_first || is_followed {
            for identity in new {
                self.assign(identity, None);
            }
        }
        let tasks = self.tasks;
        self.receivers = Vec::from_iter((0..tasks.count).filter(|task| tasks.owns_keys(*task)));
        self.listed_at = None;
        self.listing.number += 1;
        self.listing.floor = floor;
        Ok(self.listing.clone())
    }

    fn assign_first_cursor(&mut self, name: String, cursor: Vec<u8>) {
        // Under `Durable`, some tasks may have begun in an earlier run.
        let mut known = self.listing.splits.values();
        if known.all(|split| split.identity.name != name) {
            let identity = SplitIdentity {
                name,
                ..SplitIdentity::default()
            };
            self.assign(identity, Some(cursor));
        }
    }

    /// Lists until two listings agree. A source that ends has no later listing in this run, so a
    /// split that it missed before a newer one would be late in the next run.
    fn recognize_until_stable(&mut self) -> Result<Recognized, TaskError> {
        let mut found = self.recognize()?;
        for _ in 0..RELISTINGS_MAX {
            let previous = std::mem::replace(&mut found, self.recognize()?);
            if previous.new == found.new {
                break;
            }
        }
        Ok(found)
    }

    /// Lists the splits, and finds the known ones among them. A listing can miss a file that is
    /// renamed meanwhile, so a file counts as gone only if the previous attempt has missed it too.
    fn recognize(&mut self) -> Result<Recognized, TaskError> {
        let splits = &self.listing.splits;
        let known = Vec::from_iter(splits.values().map(|split| &split.identity));
        let mut attempt = || recognize(&mut *self.source, &self.operator, &known, &self.unseen);
        let was_file = |it: &ListedSplit| it.is_present && it.identity.fingerprint.is_some();
        let mut missed_before = BTreeSet::new();
        let mut last_seen = vec![None; known.len()];
        for _ in 0..RELISTINGS_MAX {
            let found = match attempt() {
                Err(error) if is_not_found(&error) => continue,
                result => result?,
            };
            let pairs = splits.iter().zip(&found.known);
            let missed = pairs.filter(|((_, old), new)| was_file(old) && new.is_none());
            let missed = BTreeSet::from_iter(missed.map(|((key, _), _)| key));
            if !found.has_missed_entry && missed.is_subset(&missed_before) {
                return Ok(found);
            }
            missed_before = missed;
            for (seen, listed) in last_seen.iter_mut().zip(found.known) {
                *seen = listed.or_else(|| seen.take());
            }
        }
        // Files are renamed all the time, so one that any attempt has found is not gone.
        let mut found = attempt()?;
        for (listed, seen) in found.known.iter_mut().zip(last_seen) {
            *listed = listed.take().or(seen);
        }
        Ok(found)
    }

    /// Forgets all but the latest of the splits that no longer exist.
    fn forget_deleted(&mut self) {
        let splits = &mut self.listing.splits;
        let deleted = splits.iter().filter(|(_, split)| !split.is_present);
        let mut deleted = Vec::from_iter(deleted.map(|(key, split)| (split.identity.serial, key)));
        deleted.sort_unstable();
        let kept = DELETED_SPLITS_MAX.saturating_mul(self.tasks.count as usize);
        deleted.truncate(deleted.len().saturating_sub(kept));
        for key in Vec::from_iter(deleted.into_iter().map(|(_, key)| key.clone())) {
            splits.remove(&key);
        }
    }

    fn assign(&mut self, identity: SplitIdentity, first_cursor: Option<Vec<u8>>) {
        if let Some(task) = self.tasks.alone {
            if self.tasks.owner(&identity.name) == task {
                self.insert(identity.name.clone(), task, identity, first_cursor);
            }
            return;
        }
        let turn = self.listing.last_serial % self.receivers.len() as u64;
        let task = self.receivers[usize::try_from(turn).expect("it is below a length")];
        let serial = self.listing.last_serial + 1;
        let key = self.tasks.key_for(task, &format!("\0{serial}"));
        let key = key.expect("each receiver owns keys");
        let identity = SplitIdentity { serial, ..identity };
        self.insert(key, task, identity, first_cursor);
    }

    fn insert(
        &mut self,
        key: String,
        task: u32,
        identity: SplitIdentity,
        first_cursor: Option<Vec<u8>>,
    ) {
        self.listing.last_serial = self.listing.last_serial.max(identity.serial);
        let split = ListedSplit {
            identity,
            task,
            is_present: true,
            first_cursor,
        };
        self.listing.splits.insert(key, split);
    }
}

/// The number of deleted splits that are remembered for each task, so that they are not read again
/// if they return.
const DELETED_SPLITS_MAX: usize = 4_096;
const RELISTINGS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Fingerprint;

    /// Returns a prepared listing for each call. Each letter is a file.
    struct Files {
        listings: std::vec::IntoIter<&'static str>,
        interval: Option<Time>,
    }

    impl Listable for Files {
        fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
            let names = self.listings.next().unwrap().chars();
            Ok(names.map(|name| (name.into(), String::new())).collect())
        }

        fn first_cursors(&mut self) -> Result<BTreeMap<String, Vec<u8>>, TaskError> {
            Ok(BTreeMap::new())
        }

        fn listing_interval(&self) -> Option<Time> {
            self.interval
        }

        fn allows_repeats(&self) -> bool {
            false
        }

        fn fingerprint(&mut self, name: &str, _: u64) -> Result<Option<Fingerprint>, TaskError> {
            Ok(Some(Fingerprint::new(
                stable_hash(&name),
                1,
                name.as_bytes(),
            )))
        }
    }

    /// Returns a lister for three tasks, which have seen the listings with these last serials.
    fn lister(listings: Vec<&'static str>, interval: Option<Time>, serials: [u64; 3]) -> Lister {
        let tasks = Tasks {
            count: 3,
            key_groups: KeyGroups::new(16).unwrap(),
            alone: None,
        };
        let listings = listings.into_iter();
        let mut lister = Lister::new(Box::new(Files { listings, interval }), "files", tasks);
        let restored = serials.map(|last_serial| RestoredSplits {
            last_serial: Some(last_serial),
            ..RestoredSplits::default()
        });
        lister.restore((0..).zip(restored).collect());
        lister
    }

    /// Lists, and returns the task of each file in the order of their names.
    fn owners(lister: &mut Lister) -> Vec<u32> {
        let mut owners = BTreeMap::new();
        for (key, split) in lister.list(None).unwrap().splits {
            assert_eq!(lister.tasks.owner(&key), split.task);
            owners.insert(split.identity.name, split.task);
        }
        owners.into_values().collect()
    }

    #[test]
    fn task_that_was_captured_after_a_later_listing_gets_no_split_that_the_snapshot_lacks() {
        let mut lister = lister(vec!["abcd", "abcdefgh"], Some(1), [2, 6, 2]);
        assert_eq!(owners(&mut lister), [0, 2, 0, 2]);
        assert_eq!(owners(&mut lister), [0, 2, 0, 2, 1, 2, 0, 1]);
    }

    #[test]
    fn files_that_two_listings_miss_in_turn_are_not_gone() {
        let mut lister = lister(vec!["ab", "a", "b", "ab", "a", "a"], Some(1), [0; 3]);
        let mut present = || {
            let splits = lister.list(None).unwrap().splits.into_values();
            splits.filter(|split| split.is_present).count()
        };
        assert_eq!([present(), present(), present()], [2, 2, 1]);
    }

    #[test]
    fn file_is_not_gone_if_listings_never_agree() {
        let mut listings = vec!["ab"];
        listings.extend(["a", "b"].repeat(RELISTINGS_MAX));
        let mut lister = lister(listings, Some(1), [0; 3]);
        lister.list(None).unwrap();
        let splits = lister.list(None).unwrap().splits;
        assert!(splits.values().all(|split| split.is_present));
    }

    #[test]
    fn listing_that_takes_longer_than_the_interval_is_not_due_again_at_once() {
        let mut lister = lister(vec!["a"], Some(10), [0; 3]);
        assert!(lister.is_due(0));
        lister.list(None).unwrap();
        assert_eq!(
            [25, 34, 35].map(|now| lister.is_due(now)),
            [false, false, true]
        );
    }

    #[test]
    fn source_that_ends_misses_no_file_before_a_newer_one() {
        let mut lister = lister(vec!["ac", "abce", "abcde", "abcde"], None, [0; 3]);
        assert_eq!(owners(&mut lister), [0, 1, 2, 0, 1]);
    }
}
