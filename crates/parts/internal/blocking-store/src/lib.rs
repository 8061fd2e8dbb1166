#![doc = include_str!("../README.md")]
#![cfg(feature = "store")]
#![forbid(unsafe_code)]

mod errors;
mod reader;
#[cfg(feature = "s3")]
mod s3;
mod settings;
mod staging;
mod upload;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock};

#[cfg(feature = "s3")]
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ListResult, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, Result};
use tokio::runtime::{Builder, Handle, Runtime};
use url::Url;

use crate::errors::is_unsupported;

pub use errors::{is_denied, optional};
pub use object_store;
pub use reader::Reader;
pub use staging::StagedUpload;
pub use tokio::runtime::Handle as RuntimeHandle;
pub use upload::Upload;

/// An object store whose operations block.
#[derive(Clone, Debug)]
pub struct BlockingStore {
    store: Arc<dyn ObjectStore>,
    /// The same store, if it reveals the IDs of its multipart uploads.
    multipart: Option<Arc<dyn staging::Multipart>>,
    executor: Executor,
}

#[derive(Clone, Debug)]
enum Executor {
    /// Polls on the calling thread, without sockets or timers.
    Inline,
    /// Runs on a shared runtime, which the waiting threads drive. This holds the `Runtime` itself,
    /// because `Handle::block_on` cannot drive a current-thread runtime.
    Shared(&'static Runtime),
    User(Handle),
}

impl BlockingStore {
    /// Wraps a store. One that uses the network also needs [`Self::on`].
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            store,
            multipart: None,
            executor: Executor::Inline,
        }
    }

    /// Like [`Self::new`], for a store in which [`Self::publish`] needs no copy.
    #[cfg(feature = "s3")]
    fn new_multipart(store: Arc<impl ObjectStore + MultipartStore>) -> Self {
        Self {
            multipart: Some(store.clone()),
            ..Self::new(store)
        }
    }

    /// The store and the path of a URL. Settings come from the environment variables with the
    /// store's prefix: `AWS_`, `GOOGLE_` or `AZURE_`.
    ///
    /// # Errors
    ///
    /// If `url` is not a URL, `object_store` was built without its scheme, or the credentials would
    /// have to come from `AWS_PROFILE`.
    pub fn from_url(url: &str) -> io::Result<(Self, Path)> {
        let variables = std::env::vars_os()
            .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
        Self::from_url_in(url, variables)
    }

    /// Like [`Self::from_url`], but with these variables in place of the environment.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::from_url`].
    pub fn from_url_in(
        url: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<(Self, Path)> {
        let url = Url::parse(url).map_err(io::Error::other)?;
        Self::open(&url, settings::settings(&url, variables.into_iter()))
    }

    fn open(url: &Url, settings: BTreeMap<String, String>) -> io::Result<(Self, Path)> {
        static RUNTIME: LazyLock<io::Result<Runtime>> =
            LazyLock::new(|| Builder::new_current_thread().enable_all().build());
        settings::check_profile(&settings)?;
        let executor = match url.scheme() {
            "file" | "memory" => Executor::Inline,
            _ => Executor::Shared(RUNTIME.as_ref().map_err(io::Error::other)?),
        };
        #[cfg(feature = "s3")]
        if let Ok((object_store::ObjectStoreScheme::AmazonS3, path)) =
            object_store::ObjectStoreScheme::parse(url)
        {
            let store = Self::new_multipart(Arc::new(s3::open(url, settings)?));
            return Ok((Self { executor, ..store }, path));
        }
        let (store, path) = object_store::parse_url_opts(url, settings)?;
        Ok((
            Self {
                executor,
                ..Self::new(store.into())
            },
            path,
        ))
    }

    /// Runs operations on this runtime.
    #[must_use]
    pub fn on(self, runtime: Handle) -> Self {
        Self {
            executor: Executor::User(runtime),
            ..self
        }
    }

    /// Creates or replaces an object, atomically. A large one is sent in parts.
    ///
    /// # Errors
    ///
    /// If the store fails.
    pub fn put(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        if bytes.len() > upload::REQUEST_BYTES && !self.is_local() {
            match self.put_in_parts(path, bytes) {
                Err(error) if is_unsupported(&error) => {}
                result => return result,
            }
        }
        self.wait(self.store.put(path, bytes.to_vec().into()))
            .map(drop)
    }

    fn put_in_parts(&self, path: &Path, mut bytes: &[u8]) -> Result<()> {
        let mut upload = self.upload(path.clone());
        while !bytes.is_empty() {
            bytes = &bytes[upload.append(bytes)?..];
        }
        upload.finish()
    }

    /// Creates a small object. A store without conditional writes replaces an existing one.
    ///
    /// # Errors
    ///
    /// If the object exists, or the store fails. If an answer is lost, this call may itself have
    /// created the object, so read it to find out.
    pub fn put_new(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        match self.wait(
            self.store
                .put_opts(path, bytes.to_vec().into(), PutMode::Create.into()),
        ) {
            Err(error) if is_unsupported(&error) => self.put(path, bytes),
            result => result.map(drop),
        }
    }

    /// The size and version of an object.
    ///
    /// # Errors
    ///
    /// If the object is missing, or the store fails.
    pub fn head(&self, path: &Path) -> Result<ObjectMeta> {
        self.wait(self.store.head(path))
    }

    /// The objects and prefixes directly below `prefix`.
    ///
    /// # Errors
    ///
    /// If the store fails.
    pub fn list(&self, prefix: &Path) -> Result<ListResult> {
        self.wait(self.store.list_with_delimiter(Some(prefix)))
    }

    /// Deletes an object.
    ///
    /// # Errors
    ///
    /// If the store fails. Some stores also report a missing object.
    pub fn delete(&self, path: &Path) -> Result<()> {
        self.wait(self.store.delete(path))
    }

    /// Copies an object. In a remote store it passes through this process, because Azure may
    /// answer a request to copy before it has finished, and `object_store` does not wait for that.
    ///
    /// # Errors
    ///
    /// If the object is missing, or the store fails.
    pub fn copy(&self, from: &ObjectMeta, to: &Path) -> io::Result<()> {
        if self.is_local() {
            return Ok(self.wait(self.store.copy(&from.location, to))?);
        }
        let mut reader = self.reader(from.location.clone(), from.e_tag.clone(), 0..from.size);
        let mut upload = self.upload(to.clone());
        io::copy(&mut reader, &mut upload)?;
        Ok(upload.finish()?)
    }

    /// Returns whether the store is in memory or in files, where a request may have any size.
    fn is_local(&self) -> bool {
        matches!(self.executor, Executor::Inline)
    }

    fn wait<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        match &self.executor {
            Executor::Inline => futures_executor::block_on(future),
            Executor::Shared(runtime) => runtime.block_on(future),
            Executor::User(runtime) => runtime.block_on(future),
        }
    }
}
