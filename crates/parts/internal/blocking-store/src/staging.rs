//! Objects that one process writes, and another publishes or discards later.
//!
//! With a [`MultipartStore`], a staged object is a multipart upload that is not yet completed, so
//! publishing moves no data. Its scratch object has two lines, the path and the ID of the upload,
//! by which it can be aborted if its writer dies. Its receipt has a line for the size, the ID and
//! each part. In any other store, the scratch object holds the data, and publishing copies it.

use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;

use object_store::Result;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;

use crate::errors::generic;
use crate::upload::PartBuffer;
use crate::{BlockingStore, Upload, optional};

pub(crate) trait Multipart: MultipartStore + fmt::Debug {}

impl<S: MultipartStore + fmt::Debug> Multipart for S {}

/// An object that is being staged. See [`BlockingStore::stage`].
#[derive(Debug)]
pub struct StagedUpload(Target);

#[derive(Debug)]
enum Target {
    Scratch(Upload),
    Multipart(PartBuffer, OpenUpload),
}

#[derive(Debug)]
struct OpenUpload {
    store: BlockingStore,
    multipart: Arc<dyn Multipart>,
    path: Path,
    scratch: Path,
    id: Option<String>,
    parts: Vec<String>,
    bytes: u64,
}

impl BlockingStore {
    /// Starts to write an object that appears at `path` only after [`Self::publish`].
    ///
    /// `scratch` is an unused path. Delete its object, if there is one, after `publish` or
    /// [`Self::discard`].
    pub fn stage(&self, path: Path, scratch: Path) -> StagedUpload {
        let Some(multipart) = self.multipart.clone() else {
            return StagedUpload(Target::Scratch(self.upload(scratch)));
        };
        let upload = OpenUpload {
            store: self.clone(),
            multipart,
            path,
            scratch,
            id: None,
            parts: Vec::new(),
            bytes: 0,
        };
        StagedUpload(Target::Multipart(PartBuffer::default(), upload))
    }

    /// Makes a staged object visible. No other object may be at `path`.
    ///
    /// # Errors
    ///
    /// If the store fails, or has no such staged object.
    pub fn publish(&self, path: &Path, scratch: &Path, receipt: &str) -> io::Result<()> {
        let Some(multipart) = &self.multipart else {
            return self.copy(&self.head(scratch)?, path);
        };
        let mut lines = receipt.lines();
        let bytes = lines.next().and_then(|line| line.parse::<u64>().ok());
        let id = match (bytes, lines.next()) {
            (Some(0), None) => return Ok(self.put(path, b"")?),
            (Some(_), Some(id)) => id.to_owned(),
            _ => return Err(generic("upload", "not a receipt of this store").into()),
        };
        let parts = lines.map(|line| PartId {
            content_id: line.to_owned(),
        });
        match self.wait(multipart.complete_multipart(path, &id, parts.collect())) {
            Ok(_) => Ok(()),
            // If an answer is lost, the repeated request finds no upload, but the object exists.
            Err(_)
                if self
                    .head(path)
                    .is_ok_and(|object| Some(object.size) == bytes) =>
            {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Frees the data of a staged object, finished or not, except for its scratch object.
    ///
    /// # Errors
    ///
    /// If the store fails.
    pub fn discard(&self, scratch: &Path) -> Result<()> {
        if let Some(multipart) = &self.multipart
            && let Some(record) = optional(self.get(scratch))?
            && let Some((path, id)) = String::from_utf8_lossy(&record).split_once('\n')
        {
            optional(self.wait(multipart.abort_multipart(&Path::parse(path)?, &id.to_owned())))?;
        }
        Ok(())
    }
}

impl StagedUpload {
    /// Sends the remaining bytes, and returns the receipt for [`BlockingStore::publish`].
    ///
    /// # Errors
    ///
    /// If the store fails, or has failed in a write.
    pub fn finish(self) -> Result<String> {
        let (mut buffer, mut upload) = match self.0 {
            Target::Scratch(upload) => return upload.finish().map(|()| String::new()),
            Target::Multipart(buffer, upload) => (buffer, upload),
        };
        let rest = buffer.take_rest()?;
        // Not every store accepts an empty part.
        if !rest.is_empty() {
            upload.send(rest)?;
        }
        let lines = [upload.bytes.to_string()]
            .into_iter()
            .chain(upload.id)
            .chain(upload.parts);
        Ok(Vec::from_iter(lines).join("\n"))
    }
}

impl Write for StagedUpload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Target::Scratch(upload) => upload.write(bytes),
            Target::Multipart(buffer, upload) => Ok(buffer.write(bytes, |part| upload.send(part))?),
        }
    }

    /// Does nothing, as for [`Upload`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl OpenUpload {
    fn send(&mut self, part: Vec<u8>) -> Result<()> {
        let id = self.id.take().map_or_else(|| self.start(), Ok)?;
        let id = self.id.insert(id);
        self.bytes += part.len() as u64;
        let request = self
            .multipart
            .put_part(&self.path, id, self.parts.len(), part.into());
        self.parts.push(self.store.wait(request)?.content_id);
        Ok(())
    }

    /// The scratch object is written before any part, so an upload without one holds no data.
    fn start(&self) -> Result<String> {
        let id = self
            .store
            .wait(self.multipart.create_multipart(&self.path))?;
        if let Err(error) = self
            .store
            .put(&self.scratch, format!("{}\n{id}", self.path).as_bytes())
        {
            // The first error is the one to report.
            let _ = self
                .store
                .wait(self.multipart.abort_multipart(&self.path, &id));
            return Err(error);
        }
        Ok(id)
    }
}
