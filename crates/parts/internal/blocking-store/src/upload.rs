//! Writes an object without holding all of it in memory.

use std::io::{self, Write};

use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, Result};

use crate::BlockingStore;
use crate::errors::generic;

/// Size of each request of a multipart upload but the last. S3 requires at least 5 MiB.
pub(crate) const REQUEST_BYTES: usize = 8 << 20;

/// An object that is being uploaded. It becomes visible at [`Self::finish`]; dropping it earlier
/// aborts the upload.
#[derive(Debug)]
pub struct Upload {
    store: BlockingStore,
    path: Path,
    buffer: PartBuffer,
    /// The multipart upload, which is started when the object exceeds one request.
    multipart: Option<Box<dyn MultipartUpload>>,
}

impl BlockingStore {
    /// Starts to write an object.
    pub fn upload(&self, path: Path) -> Upload {
        Upload {
            store: self.clone(),
            path,
            buffer: PartBuffer::default(),
            multipart: None,
        }
    }
}

impl Upload {
    /// Sends the remaining bytes, and creates the object.
    ///
    /// # Errors
    ///
    /// If the store fails, or has failed in a write.
    pub fn finish(mut self) -> Result<()> {
        let (store, rest) = (&self.store, self.buffer.take_rest()?.into());
        if let Some(multipart) = &mut self.multipart {
            store.wait(multipart.put_part(rest))?;
            store.wait(multipart.complete())?;
        } else {
            store.wait(store.store.put(&self.path, rest))?;
        }
        self.multipart = None;
        Ok(())
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<usize> {
        self.buffer.write(bytes, |part| {
            let store = &self.store;
            let multipart = match &mut self.multipart {
                Some(multipart) => multipart,
                none => none.insert(store.wait(store.store.put_multipart(&self.path))?),
            };
            store.wait(multipart.put_part(part.into()))
        })
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.append(bytes)?)
    }

    /// Does nothing. Requests have a fixed size, so only [`Self::finish`] sends the rest.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(multipart) = &mut self.multipart {
            // Ignore errors from aborting the upload, because the writer has already failed and
            // reports its own error.
            let _ = self.store.wait(multipart.abort());
        }
    }
}

/// Cuts a stream into the parts of a multipart upload.
#[derive(Debug, Default)]
pub(crate) struct PartBuffer {
    bytes: Vec<u8>,
    /// Whether a part was lost, in which case the object must not be created.
    has_failed: bool,
}

impl PartBuffer {
    /// Takes some of `bytes`, and returns how many. A full part is sent only when more follows.
    pub(crate) fn write(
        &mut self,
        bytes: &[u8],
        send: impl FnOnce(Vec<u8>) -> Result<()>,
    ) -> Result<usize> {
        if self.bytes.len() == REQUEST_BYTES && !bytes.is_empty() {
            send(std::mem::take(&mut self.bytes)).inspect_err(|_| self.has_failed = true)?;
        }
        let count = bytes.len().min(REQUEST_BYTES - self.bytes.len());
        self.bytes.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    pub(crate) fn take_rest(&mut self) -> Result<Vec<u8>> {
        if self.has_failed {
            return Err(generic(
                "upload",
                "an earlier write has failed: upload the object again",
            ));
        }
        Ok(std::mem::take(&mut self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::Pin;
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use object_store::{Error, PutPayload, PutResult, UploadPart};

    use super::*;

    type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

    #[derive(Debug)]
    struct RejectsFullParts(Box<dyn MultipartUpload>);

    impl MultipartUpload for RejectsFullParts {
        fn put_part(&mut self, data: PutPayload) -> UploadPart {
            if data.content_length() < REQUEST_BYTES {
                return self.0.put_part(data);
            }
            let source = "too large".into();
            Box::pin(ready(Err(Error::NotSupported { source })))
        }

        fn complete<'a: 'b, 'b>(&'a mut self) -> Pending<'b, PutResult> {
            self.0.complete()
        }

        fn abort<'a: 'b, 'b>(&'a mut self) -> Pending<'b, ()> {
            self.0.abort()
        }
    }

    #[test]
    fn an_object_with_a_lost_part_is_not_created() {
        let (store, path) = (
            BlockingStore::new(Arc::new(InMemory::new())),
            Path::from("a"),
        );
        let multipart = store.wait(store.store.put_multipart(&path)).unwrap();
        let mut upload = store.upload(path.clone());
        upload.multipart = Some(Box::new(RejectsFullParts(multipart)));
        upload.write_all(&vec![1; REQUEST_BYTES + 1]).unwrap_err();
        upload.finish().unwrap_err();
        assert!(matches!(store.head(&path), Err(Error::NotFound { .. })));
    }
}
