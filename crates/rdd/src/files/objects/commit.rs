//! Saves a dataset in an object store.
//!
//! An object store cannot rename a directory, so a save creates an `_INCOMPLETE` marker before it
//! writes any part. The marker is removed only after all parts and `_SUCCESS` have been published,
//! or after an abort has deleted them. Readers reject the dataset while it is incomplete. The
//! marker holds the ID of its save, and is also a lock against other saves.
//!
//! A save that updates a dataset leaves `_SUCCESS` in place while its job runs. It removes that
//! before it publishes its parts, which have new names, and deletes the replaced files last.

use std::collections::HashSet;
use std::io;

use blocking_store::object_store::Error;
use blocking_store::object_store::path::Path as Key;
use blocking_store::{BlockingStore, StagedUpload, is_denied, optional};

use crate::files::file_system::{
    AttemptFile, INCOMPLETE_MARKER, Part, SUCCESS_MARKER, Save, destination_exists,
    map_concurrently,
};
use crate::files::save_mode::{SaveMode, no_dataset_error};

/// The start of the names of scratch objects.
pub(super) const ATTEMPT_PREFIX: &str = ".attempt-";

pub(super) struct ObjectSave<'a> {
    pub(super) store: &'a BlockingStore,
    pub(super) prefix: Key,
    pub(super) save: &'a Save,
}

impl ObjectSave<'_> {
    pub(super) fn lock(&self) -> io::Result<()> {
        let marker = self.key(INCOMPLETE_MARKER)?;
        let left = |error: &dyn std::fmt::Display| {
            io::Error::other(format!(
                "{error}; {marker} may be left: delete it unless another save is running"
            ))
        };
        if let Err(error) = self.store.put_new(&marker, self.save.id.as_bytes()) {
            match (self.has_lock(), error) {
                // The request took effect, but its answer was lost.
                (Ok(true), _) => {}
                (Err(_), error) if !is_denied(&error) => return Err(left(&error)),
                (_, Error::AlreadyExists { .. }) if self.is_update() => {
                    return Err(io::Error::other(format!(
                        "another save is running or was killed: wait for it, or remove {marker} \
                         as \"How a save is published\" in rdd's manual says"
                    )));
                }
                (_, Error::AlreadyExists { .. }) => return Err(destination_exists()),
                (_, error) => return Err(error.into()),
            }
        }
        let Err(error) = self.check_destination() else {
            return Ok(());
        };
        self.delete(&marker).map_err(|_| left(&error))?;
        Err(error)
    }

    fn is_update(&self) -> bool {
        self.save.mode != SaveMode::Create
    }

    /// A concurrent save may have finished before this one took the lock.
    fn check_destination(&self) -> io::Result<()> {
        let is_complete = !self.objects(SUCCESS_MARKER)?.is_empty();
        if is_complete && !self.is_update() {
            return Err(destination_exists());
        }
        if !is_complete && self.is_update() && !self.files()?.is_empty() {
            return Err(no_dataset_error());
        }
        Ok(())
    }

    pub(super) fn stage(&self, attempt: &str, name: &str) -> io::Result<StagedUpload> {
        Ok(self.store.stage(self.key(name)?, self.scratch(attempt)))
    }

    pub(super) fn commit(&self, parts: &mut Vec<Part>) -> io::Result<()> {
        if !self.has_lock()? {
            let message = "another program removed or replaced the destination: save again";
            return Err(io::Error::other(message));
        }
        let mut replaced = Vec::new();
        if self.is_update() {
            replaced = self.save.update(self.files()?, parts)?.replaced;
            self.delete(&self.key(SUCCESS_MARKER)?)?;
        }
        map_concurrently(parts, &|part| {
            self.store.publish(
                &self.key(&part.name)?,
                &self.scratch(&part.attempt),
                &part.receipt,
            )
        })?;
        if replaced.is_empty() {
            return self.mark_complete();
        }
        self.remove_replaced(&replaced).map_err(|error| {
            let marker = format!("{}/{INCOMPLETE_MARKER}", self.prefix);
            io::Error::other(format!("{error}: if {marker} is left, follow its text"))
        })
    }

    /// The first deletion cannot be undone. So the marker first stops being this save's lock, which
    /// keeps an abort from deleting the new parts.
    fn remove_replaced(&self, names: &[String]) -> io::Result<()> {
        let instructions = format!(
            "A save has published all its parts. To finish it, delete the files below, create an \
             empty {SUCCESS_MARKER}, and delete this file.\n{}\n",
            names.join("\n")
        );
        self.store
            .put(&self.key(INCOMPLETE_MARKER)?, instructions.as_bytes())?;
        map_concurrently(names, &|name| self.delete(&self.key(name)?))?;
        self.mark_complete()
    }

    fn mark_complete(&self) -> io::Result<()> {
        Ok(self.store.put(&self.key(SUCCESS_MARKER)?, b"")?)
    }

    pub(super) fn clean_up(&self, published: &[Part]) -> io::Result<()> {
        let mut objects = self.objects(ATTEMPT_PREFIX)?;
        self.discard(&objects, published)?;
        objects.push(self.key(INCOMPLETE_MARKER)?);
        // Some programs read hidden objects as rows, so one that cannot be deleted is emptied.
        let refusals = map_concurrently(&objects, &|key| match self.delete(key) {
            Ok(()) => Ok(None),
            Err(error) if self.store.put(key, b"").is_ok() => Ok(Some(error)),
            Err(error) => Err(error),
        })?;
        if let Some(error) = refusals.iter().flatten().next() {
            let prefix = &self.prefix;
            log::warn!("empty objects are left in {prefix} ({error}): allow deletes");
        }
        Ok(())
    }

    pub(super) fn abort(&self, parts: &[Part]) -> io::Result<()> {
        let mut objects = self.objects(&self.scratch_name(""))?;
        // Uploads are aborted first, so that a delayed request cannot complete one afterwards.
        self.discard(&objects, &[])?;
        // Without the lock, the names of the parts belong to another save.
        let has_lock = self.has_lock()?;
        if has_lock {
            // A request can take effect even if it reports an error. An update that has published
            // nothing may still have the marker of the old dataset.
            if !self.is_update() || self.has_published(parts)? {
                self.delete(&self.key(SUCCESS_MARKER)?)?;
            }
            for part in parts {
                objects.push(self.key(&part.name)?);
            }
        }
        map_concurrently(&objects, &|key| self.delete(key))?;
        if !has_lock {
            return Ok(());
        }
        if self.is_update() && !self.files()?.is_empty() {
            self.mark_complete()?;
        }
        self.delete(&self.key(INCOMPLETE_MARKER)?)
    }

    fn has_published(&self, parts: &[Part]) -> io::Result<bool> {
        let files: HashSet<_> = self.files()?.into_iter().collect();
        Ok(parts.iter().any(|part| files.contains(&part.name)))
    }

    /// Lists all objects below the destination, except for markers and scratch objects.
    fn files(&self) -> io::Result<Vec<String>> {
        let (mut names, mut directories) = (Vec::new(), vec![self.prefix.clone()]);
        while !directories.is_empty() {
            let listings = map_concurrently(&directories, &|directory| {
                let mut listing = self.store.list(directory)?;
                // Some tools create an empty object for the directory itself.
                listing
                    .objects
                    .retain(|object| object.location != *directory);
                io::Result::Ok(listing)
            })?;
            directories.clear();
            for listing in listings {
                let objects = listing.objects.iter();
                names.extend(objects.map(|object| self.relative_name(&object.location)));
                directories.extend(listing.common_prefixes);
            }
        }
        names.retain(|name| {
            let is_marker = [SUCCESS_MARKER, INCOMPLETE_MARKER].contains(&name.as_str());
            !is_marker && !name.starts_with(ATTEMPT_PREFIX)
        });
        Ok(names)
    }

    fn relative_name(&self, key: &Key) -> String {
        let name = &key.as_ref()[self.prefix.as_ref().len()..];
        name.trim_start_matches('/').to_owned()
    }

    /// Aborts this save's uploads among those of `scratch_objects`, unless they are `published`.
    fn discard(&self, scratch_objects: &[Key], published: &[Part]) -> io::Result<()> {
        let published: HashSet<_> = published
            .iter()
            .map(|part| self.scratch(&part.attempt))
            .collect();
        let (own, mut unused) = (self.scratch_name(""), scratch_objects.to_vec());
        unused.retain(|key| name_starts_with(key, &own) && !published.contains(key));
        let discarded = map_concurrently(&unused, &|key| match self.store.discard(key) {
            // No reader sees the upload, but the store charges for it.
            Err(error) if is_denied(&error) => {
                log::warn!("an upload is left ({error}): allow AbortMultipartUpload");
                Ok(())
            }
            result => Ok(result?),
        });
        discarded.map(drop)
    }

    fn has_lock(&self) -> io::Result<bool> {
        let owner = optional(self.store.get(&self.key(INCOMPLETE_MARKER)?))?;
        Ok(owner.as_deref() == Some(self.save.id.as_bytes()))
    }

    /// Lists the objects directly in the destination whose names begin with `start`.
    fn objects(&self, start: &str) -> io::Result<Vec<Key>> {
        let keys = self
            .store
            .list(&self.prefix)?
            .objects
            .into_iter()
            .map(|object| object.location);
        Ok(keys.filter(|key| name_starts_with(key, start)).collect())
    }

    fn delete(&self, key: &Key) -> io::Result<()> {
        Ok(optional(self.store.delete(key)).map(drop)?)
    }

    /// Unlike `Key::join`, this does not escape the `%` in a partition directory again.
    fn key(&self, name: &str) -> io::Result<Key> {
        Key::parse(format!("{}/{name}", self.prefix)).map_err(io::Error::other)
    }

    fn scratch(&self, attempt: &str) -> Key {
        self.prefix.clone().join(self.scratch_name(attempt))
    }

    fn scratch_name(&self, attempt: &str) -> String {
        format!("{ATTEMPT_PREFIX}{}-{attempt}", self.save.id)
    }
}

fn name_starts_with(key: &Key, start: &str) -> bool {
    key.filename().is_some_and(|name| name.starts_with(start))
}

impl AttemptFile for StagedUpload {
    fn finish(self: Box<Self>) -> io::Result<String> {
        Ok(StagedUpload::finish(*self)?)
    }
}
