#![doc = include_str!("../README.md")]
#![cfg(feature = "store")]
#![forbid(unsafe_code)]

mod reader;
mod settings;
mod upload;

use std::io;
use std::sync::{Arc, LazyLock};

use object_store::path::Path;
use object_store::{Error, ListResult, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, Result};
use tokio::runtime::{Builder, Handle, Runtime};
use url::Url;

pub use object_store;
pub use reader::Reader;
pub use tokio::runtime::Handle as RuntimeHandle;
pub use upload::Upload;

/// The largest object that S3 copies in one request.
const COPY_BYTES_MAX: u64 = 5_000_000_000;

/// An object store whose operations block.
#[derive(Clone, Debug)]
pub struct BlockingStore {
    store: Arc<dyn ObjectStore>,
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
            executor: Executor::Inline,
        }
    }

    /// The store and the path of a URL. Settings come from the environment variables with the
    /// store's prefix: `AWS_`, `GOOGLE_` or `AZURE_`.
    ///
    /// # Errors
    ///
    /// If `url` is not a URL, or `object_store` was built without its scheme.
    pub fn from_url(url: &str) -> io::Result<(Self, Path)> {
        static RUNTIME: LazyLock<io::Result<Runtime>> =
            LazyLock::new(|| Builder::new_current_thread().enable_all().build());
        let url = Url::parse(url).map_err(io::Error::other)?;
        let variables = std::env::vars_os()
            .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
        let (store, path) =
            object_store::parse_url_opts(&url, settings::settings(&url, variables))?;
        let executor = match url.scheme() {
            "file" | "memory" => Executor::Inline,
            _ => Executor::Shared(RUNTIME.as_ref().map_err(io::Error::other)?),
        };
        Ok((
            Self {
                store: store.into(),
                executor,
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

    /// Creates or replaces an object, atomically.
    ///
    /// # Errors
    ///
    /// If the store fails.
    pub fn put(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        self.wait(self.store.put(path, bytes.to_vec().into()))
            .map(drop)
    }

    /// Creates an object. A store without conditional writes replaces an existing one.
    ///
    /// # Errors
    ///
    /// If the object exists, or the store fails.
    pub fn put_new(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        match self.wait(
            self.store
                .put_opts(path, bytes.to_vec().into(), PutMode::Create.into()),
        ) {
            Err(Error::NotImplemented { .. } | Error::NotSupported { .. }) => self.put(path, bytes),
            result => result.map(drop),
        }
    }

    /// Reads a whole object.
    ///
    /// # Errors
    ///
    /// If the object is missing, or the store fails.
    pub fn get(&self, path: &Path) -> Result<Vec<u8>> {
        self.wait(async { Ok(self.store.get(path).await?.bytes().await?.into()) })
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

    /// Copies an object: within the store up to 5 GB, otherwise through this process.
    ///
    /// # Errors
    ///
    /// If the object is missing, or the store fails.
    pub fn copy(&self, from: &ObjectMeta, to: &Path) -> io::Result<()> {
        if from.size <= COPY_BYTES_MAX {
            return Ok(self.wait(self.store.copy(&from.location, to))?);
        }
        let mut reader = self.reader(from.location.clone(), from.e_tag.clone(), 0..from.size);
        let mut upload = self.upload(to.clone());
        io::copy(&mut reader, &mut upload)?;
        Ok(upload.finish()?)
    }

    fn wait<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        match &self.executor {
            Executor::Inline => futures_executor::block_on(future),
            Executor::Shared(runtime) => runtime.block_on(future),
            Executor::User(runtime) => runtime.block_on(future),
        }
    }
}

/// Turns the error for a missing object into `None`.
///
/// # Errors
///
/// Any other error of `result`.
pub fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}
