//! Decides which entry of a listing is which known split.
//!
//! A split without a fingerprint is known by its name, and must keep its version. One with a
//! fingerprint is a known split if it still begins with that split's contents, and has either its
//! file or one of its names. Equal contents alone prove nothing, since two deliveries may be equal.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use serde::{Deserialize, Serialize};

use crate::input::fingerprint::Fingerprint;
use crate::{TaskError, Time};

/// The methods of a [`SplitSource`](crate::SplitSource) that a lister calls.
pub(crate) trait Listable: Send {
    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError>;
    fn first_cursors(&mut self) -> Result<BTreeMap<String, Vec<u8>>, TaskError>;
    fn listing_interval(&self) -> Option<Time>;
    fn allows_repeats(&self) -> bool;
    fn fingerprint(&mut self, name: &str, length: u64) -> Result<Option<Fingerprint>, TaskError>;
}

/// How a split is recognized in later listings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub(crate) struct SplitIdentity {
    pub(crate) name: String,
    /// The further names that links have given it. A copy of a hard link is a file of its own.
    pub(crate) links: BTreeSet<String>,
    pub(crate) version: String,
    pub(crate) fingerprint: Option<Fingerprint>,
    /// Whether a run has listed the split and then found it gone.
    pub(crate) is_deleted: bool,
    /// The split's place in the order of assignment, from 1. It is 0 if the name is the key.
    pub(crate) serial: u64,
}

impl SplitIdentity {
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        [&self.name].into_iter().chain(&self.links)
    }
}

/// The result of comparing a listing with the known splits.
pub(crate) struct Recognized {
    /// For each known split, how it was listed, unless it is gone.
    pub(crate) known: Vec<Option<SplitIdentity>>,
    pub(crate) new: Vec<SplitIdentity>,
    /// Whether an entry has vanished before its fingerprint was taken.
    pub(crate) has_missed_entry: bool,
    /// The name of an entry that was taken for the copy of a known split.
    pub(crate) first_copy: Option<String>,
}

/// Lists the splits of the source `operator`, and finds the `known` ones among them. `unseen` has
/// the names from the snapshot that this run has not listed yet.
pub(crate) fn recognize(
    source: &mut dyn Listable,
    operator: &str,
    known: &[&SplitIdentity],
    unseen: &BTreeSet<String>,
) -> Result<Recognized, TaskError> {
    let mut entries = Vec::new();
    let mut has_missed_entry = false;
    for (name, version) in source.list()? {
        match source.fingerprint(&name, u64::MAX) {
            Err(error) if is_not_found(&error) => has_missed_entry = true,
            fingerprint => entries.push(SplitIdentity {
                name,
                version,
                fingerprint: fingerprint?,
                ..SplitIdentity::default()
            }),
        }
    }
    let mut matcher = Matcher::new(source, operator, known, unseen);
    for fingerprint in entries.iter().filter_map(|entry| entry.fingerprint) {
        *matcher.names_of_file.entry(fingerprint.file).or_default() += 1;
    }
    // Each rule is applied to all entries before the next, weaker one. After a rotation, the
    // renamed file thus claims its split before the new file under its old name can.
    for rule in [
        Matcher::unmoved,
        Matcher::renamed,
        Matcher::copied,
        Matcher::copied_link,
        Matcher::renamed_and_copied,
    ] {
        let mut unmatched = Vec::new();
        for entry in entries {
            match rule(&mut matcher, &entry)? {
                Some(index) => matcher.claim(index, entry),
                None => unmatched.push(entry),
            }
        }
        entries = unmatched;
    }
    let mut whole = Vec::new();
    for entry in entries {
        if matcher.may_be_part(&entry) {
            let is_empty = entry.fingerprint.is_some_and(|it| it.length == 0);
            // An empty file has no records to repeat, and may yet become the copy.
            if is_empty {
                continue;
            }
            // While a job runs, this may also be a log that was deleted and begun anew.
            if unseen.contains(&entry.name) || !matcher.source.allows_repeats() {
                return Err(split_error(operator, &entry.name, PARTLY_COPIED));
            }
        }
        whole.push(entry);
    }
    let new = matcher.without_links(whole)?;
    Ok(Recognized {
        new,
        known: matcher.claims,
        has_missed_entry,
        first_copy: matcher.first_copy,
    })
}

/// Fails if a new entry may be a copy under another name, as logrotate's `copytruncate` makes.
pub(crate) fn refuse_twins<'a>(
    operator: &str,
    new: &[SplitIdentity],
    known: impl Iterator<Item = &'a SplitIdentity>,
) -> Result<(), TaskError> {
    let contents = |split: &SplitIdentity| split.fingerprint?.contents();
    let new = new.iter().filter_map(|it| Some((contents(it)?, &it.name)));
    let new = BTreeMap::from_iter(new);
    for split in known {
        let twin = contents(split).and_then(|contents| new.get(&contents));
        if let Some(name) = twin.filter(|name| ***name != split.name) {
            let text = format!(
                "it has the contents that {} had, so its lines would be repeated. Move it away if \
                 it is a copy, or else call DirectoryLines::allow_repeats",
                split.name
            );
            return Err(split_error(operator, name, &text));
        }
    }
    Ok(())
}

struct Matcher<'a> {
    source: &'a mut dyn Listable,
    operator: &'a str,
    known: &'a [&'a SplitIdentity],
    unseen: &'a BTreeSet<String>,
    /// The indices of the known splits with each name, with each link, and with each file.
    by_name: BTreeMap<&'a str, Vec<usize>>,
    by_link: BTreeMap<&'a str, Vec<usize>>,
    by_file: BTreeMap<u64, Vec<usize>>,
    /// The number of entries of the listing for each file.
    names_of_file: BTreeMap<u64, usize>,
    claims: Vec<Option<SplitIdentity>>,
    first_copy: Option<String>,
}

impl<'a> Matcher<'a> {
    fn new(
        source: &'a mut dyn Listable,
        operator: &'a str,
        known: &'a [&SplitIdentity],
        unseen: &'a BTreeSet<String>,
    ) -> Self {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        let mut by_link = BTreeMap::<_, Vec<_>>::new();
        let mut by_file = BTreeMap::<_, Vec<_>>::new();
        for (index, split) in known.iter().enumerate() {
            by_name.entry(&split.name[..]).or_default().push(index);
            for link in &split.links {
                by_link.entry(&link[..]).or_default().push(index);
            }
            if let Some(fingerprint) = split.fingerprint {
                by_file.entry(fingerprint.file).or_default().push(index);
            }
        }
        Self {
            source,
            operator,
            known,
            unseen,
            by_name,
            by_link,
            by_file,
            names_of_file: BTreeMap::new(),
            first_copy: None,
            claims: vec![None; known.len()],
        }
    }

    fn claim(&mut self, index: usize, entry: SplitIdentity) {
        let serial = self.known[index].serial;
        self.claims[index] = Some(SplitIdentity { serial, ..entry });
    }

    fn unclaimed(&self, indices: Option<&Vec<usize>>) -> Vec<usize> {
        let indices = indices.into_iter().flatten().copied();
        Vec::from_iter(indices.filter(|index| self.claims[*index].is_none()))
    }

    /// Finds the split with the entry's name and file. Fails if it was changed in place, because
    /// some of its records may have been read, and nothing tells which.
    fn unmoved(&mut self, entry: &SplitIdentity) -> Result<Option<usize>, TaskError> {
        let mut refusal = None;
        for index in self.unclaimed(self.by_name.get(&entry.name[..])) {
            let known = self.known[index];
            match known.fingerprint.zip(entry.fingerprint) {
                None if known.version == entry.version => return Ok(Some(index)),
                None => {
                    refusal = Some(format!(
                        "it has changed from \"{}\" to \"{}\". Undo the change, and add new \
                         records under a new name",
                        known.version, entry.version
                    ));
                }
                Some((old, new)) if old.file != new.file => {}
                Some(_) if continues(self.source, entry, known)? => return Ok(Some(index)),
                // The file system has reused the number of the file.
                Some(_) if known.is_deleted => {}
                Some(_) => refusal = Some(OVERWRITTEN.into()),
            }
        }
        match refusal {
            Some(text) => Err(split_error(self.operator, &entry.name, &text)),
            None => Ok(None),
        }
    }

    fn renamed(&mut self, entry: &SplitIdentity) -> Result<Option<usize>, TaskError> {
        let same_file = entry.fingerprint.and_then(|it| self.by_file.get(&it.file));
        self.first_continued(entry, self.unclaimed(same_file))
    }

    fn copied(&mut self, entry: &SplitIdentity) -> Result<Option<usize>, TaskError> {
        let same_name = self.by_name.get(&entry.name[..]);
        self.first_copied(entry, self.unclaimed(same_name))
    }

    fn copied_link(&mut self, entry: &SplitIdentity) -> Result<Option<usize>, TaskError> {
        // An entry that is still a link may now lead to another delivery with equal contents.
        if entry
            .fingerprint
            .is_some_and(|it| self.names_of_file[&it.file] > 1)
        {
            return Ok(None);
        }
        let same_link = self.by_link.get(&entry.name[..]);
        self.first_copied(entry, self.unclaimed(same_link))
    }

    /// If the input was copied between two runs, a file that was also renamed has only its
    /// contents.
    fn renamed_and_copied(&mut self, entry: &SplitIdentity) -> Result<Option<usize>, TaskError> {
        let Some(new) = entry.fingerprint.filter(|_| self.first_copy.is_some()) else {
            return Ok(None);
        };
        let may_be_original = |index: &usize| {
            let known = self.known[*index];
            let is_missing = self.claims[*index].is_none() && self.unseen.contains(&known.name);
            let old = known.fingerprint.filter(|old| old.length > 0);
            is_missing
                && !known.is_deleted
                && old.is_some_and(|old| old.has_same_contents(new) || old.may_be_beginning_of(new))
        };
        let candidates = Vec::from_iter((0..self.known.len()).filter(may_be_original));
        self.first_continued(entry, candidates)
    }

    /// A file under the name of a deleted one is a new delivery, unless it even has its version.
    fn first_copied(
        &mut self,
        entry: &SplitIdentity,
        mut candidates: Vec<usize>,
    ) -> Result<Option<usize>, TaskError> {
        candidates.retain(|index| {
            let known = self.known[*index];
            !known.is_deleted || known.version == entry.version
        });
        let original = self.first_continued(entry, candidates)?;
        if original.is_some() {
            self.first_copy.get_or_insert_with(|| entry.name.clone());
        }
        Ok(original)
    }

    /// Returns whether an entry may be the beginning of a copy of a known split.
    fn may_be_part(&self, entry: &SplitIdentity) -> bool {
        let Some(new) = entry.fingerprint else {
            return false;
        };
        let mut candidates = self.unclaimed(self.by_name.get(&entry.name[..]));
        candidates.extend(self.by_link.get(&entry.name[..]).into_iter().flatten());
        candidates.retain(|index| !self.known[*index].is_deleted);
        let mut olds = candidates
            .iter()
            .filter_map(|index| self.known[*index].fingerprint);
        olds.any(|old| new.may_be_beginning_of(old))
    }

    fn first_continued(
        &mut self,
        entry: &SplitIdentity,
        candidates: Vec<usize>,
    ) -> Result<Option<usize>, TaskError> {
        for index in candidates {
            if continues(self.source, entry, self.known[index])? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the new splits among `entries`. The others are further names of a known split or of
    /// an earlier entry, and are added to its links.
    fn without_links(
        &mut self,
        entries: Vec<SplitIdentity>,
    ) -> Result<Vec<SplitIdentity>, TaskError> {
        let file_of = |entry: &SplitIdentity| entry.fingerprint.map(|it| it.file);
        // The new splits are appended to the claims for a while, so that both have indices.
        let mut by_file = BTreeMap::new();
        for (index, claim) in self.claims.iter().enumerate() {
            by_file.extend(claim.as_ref().and_then(file_of).map(|file| (file, index)));
        }
        for entry in entries {
            let same_file = file_of(&entry).and_then(|file| by_file.get(&file)).copied();
            if let Some(original) = self.original_of(&entry, same_file)? {
                original.links.insert(entry.name);
                continue;
            }
            by_file.extend(file_of(&entry).map(|file| (file, self.claims.len())));
            self.claims.push(Some(entry));
        }
        Ok(Vec::from_iter(
            self.claims.drain(self.known.len()..).flatten(),
        ))
    }

    /// Returns the listed split of which `entry` is a link, or the copy of a link.
    fn original_of(
        &mut self,
        entry: &SplitIdentity,
        same_file: Option<usize>,
    ) -> Result<Option<&mut SplitIdentity>, TaskError> {
        let same_link = self.by_link.get(&entry.name[..]).into_iter().flatten();
        for index in Vec::from_iter(same_file.iter().chain(same_link).copied()) {
            let Some(split) = &self.claims[index] else {
                continue;
            };
            // One file may have grown between the two fingerprints. Contents are compared because
            // not all file systems number their files.
            let has_grown = Some(index) == same_file && continues(self.source, entry, split)?;
            if has_grown || continues(self.source, split, entry)? {
                return Ok(self.claims[index].as_mut());
            }
        }
        Ok(None)
    }
}

/// Returns whether `entry` begins with the contents of `known`.
fn continues(
    source: &mut dyn Listable,
    entry: &SplitIdentity,
    known: &SplitIdentity,
) -> Result<bool, TaskError> {
    let Some((new, old)) = entry.fingerprint.zip(known.fingerprint) else {
        return Ok(false);
    };
    if new.length <= old.length {
        return Ok(new.has_same_contents(old));
    }
    let beginning = source.fingerprint(&entry.name, old.length)?;
    if beginning.is_some_and(|beginning| beginning.has_same_contents(old)) {
        return Ok(true);
    }
    if beginning.is_some_and(|beginning| beginning.file != new.file) {
        let what = format!("listing split {}", entry.name);
        let cause = io::Error::new(ErrorKind::NotFound, "it was replaced meanwhile");
        return Err(TaskError::io(what)(cause));
    }
    Ok(false)
}

/// Returns whether a split is still found under its name, as far as its source can tell. Another
/// file may begin alike, so only the split's own file may have grown.
pub(crate) fn is_in_place(
    source: &mut dyn Listable,
    split: &SplitIdentity,
) -> Result<bool, TaskError> {
    let Some(known) = split.fingerprint else {
        return Ok(true);
    };
    match find_contents(source, &split.name, known, known.length)? {
        Some(found) if found.file == known.file => Ok(true),
        Some(_) => is_unchanged(source, split),
        None => Ok(false),
    }
}

/// Returns whether the file under a split's name has the split's contents, and no more.
pub(crate) fn is_unchanged(
    source: &mut dyn Listable,
    split: &SplitIdentity,
) -> Result<bool, TaskError> {
    let Some(known) = split.fingerprint else {
        return Ok(true);
    };
    let length = known.length.saturating_add(1);
    Ok(find_contents(source, &split.name, known, length)?.is_some())
}

/// Returns the fingerprint of up to `length` bytes under a name, if it has the `known` contents.
fn find_contents(
    source: &mut dyn Listable,
    name: &str,
    known: Fingerprint,
    length: u64,
) -> Result<Option<Fingerprint>, TaskError> {
    match source.fingerprint(name, length) {
        Err(error) if is_not_found(&error) => Ok(None),
        found => Ok(found?.filter(|found| found.has_same_contents(known))),
    }
}

pub(crate) fn is_not_found(error: &TaskError) -> bool {
    matches!(error, TaskError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

pub(crate) fn split_error(operator: &str, name: &str, text: &str) -> TaskError {
    let what = format!("reading split {name} of source \"{operator}\"");
    TaskError::io(what)(io::Error::new(ErrorKind::InvalidData, text))
}

const OVERWRITTEN: &str = "it was overwritten in place, so it is unknown which of its lines are \
    new. Restore its contents, or rename it to have all of it read as a new file. Move any copy \
    of its old contents out of the directory, and rotate logs by renaming them";
const PARTLY_COPIED: &str = "it begins like the longer file that had this name, so it may be an \
    incomplete copy. Run the job again when it is complete, or rename it to have it read as a new \
    file";
