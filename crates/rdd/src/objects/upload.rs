//! Saves datasets to object stores, without holding a whole part in memory.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::Arc;

use object_store::{MultipartUpload, ObjectStoreExt};

use super::Objects;
use crate::data::Data;
use crate::job::JobError;
use crate::rdd::Rdd;
use crate::save::{Destination, Part};

/// Size of each request of a multipart upload but the last. S3 requires at least 5 MiB.
const REQUEST_BYTES: usize = 8 << 20;

impl<T: Data + Display> Rdd<T> {
    /// Like [`Self::save_as_text_file`], to objects below `name`.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, or there are objects below `name` already.
    pub fn save_as_text_objects(&self, objects: &Objects, name: &str) -> Result<(), JobError> {
        self.save_text(Arc::new(objects.child(name)))
    }
}

impl Destination for Objects {
    fn name(&self) -> String {
        self.below.to_string()
    }

    fn create(&self) -> io::Result<()> {
        let listed = self.wait(self.store.list_with_delimiter(Some(&self.below)))?;
        if listed.objects.is_empty() && listed.common_prefixes.is_empty() && !self.has_part("")? {
            return Ok(());
        }
        let message = "the name exists: remove its objects, or choose another name";
        Err(io::Error::new(io::ErrorKind::AlreadyExists, message))
    }

    fn start_part(&self, name: &str) -> io::Result<Box<dyn Part>> {
        Ok(Box::new(Upload {
            object: self.child(name),
            buffer: Vec::new(),
            multipart: None,
        }))
    }

    fn has_part(&self, name: &str) -> io::Result<bool> {
        self.exists(&self.path(name))
    }
}

struct Upload {
    object: Objects,
    buffer: Vec<u8>,
    /// Started when the part exceeds one request.
    multipart: Option<Box<dyn MultipartUpload>>,
}

impl Upload {
    fn send_buffer(&mut self) -> io::Result<()> {
        let object = &self.object;
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => none.insert(object.wait(object.store.put_multipart(&object.below))?),
        };
        object.wait(multipart.put_part(std::mem::take(&mut self.buffer).into()))
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == REQUEST_BYTES {
            self.send_buffer()?;
        }
        let count = bytes.len().min(REQUEST_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    /// Requests have a fixed size, so only a commit sends the rest.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Part for Upload {
    fn commit(mut self: Box<Self>) -> io::Result<()> {
        let (object, rest) = (&self.object, std::mem::take(&mut self.buffer).into());
        if let Some(multipart) = &mut self.multipart {
            object.wait(multipart.put_part(rest))?;
            object.wait(multipart.complete())?;
        } else {
            object.wait(object.store.put(&object.below, rest))?;
        }
        self.multipart = None;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(multipart) = &mut self.multipart {
            // The task has failed already, and reports that error.
            let _ = self.object.wait(multipart.abort());
        }
    }
}
