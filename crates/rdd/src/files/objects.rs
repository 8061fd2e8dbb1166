//! Datasets and checkpoints in object stores.

mod commit;
mod files;

use std::io;
use std::sync::Arc;

use blocking_store::object_store::path::{Path, PathPart};
use blocking_store::object_store::{Error, ObjectStore};
use blocking_store::{BlockingStore, RuntimeHandle, is_denied, optional};

use crate::files::checkpoint::Storage;
use crate::files::file_system::{Location, SaveOptions};

/// A handle to the objects under one prefix of an object store.
#[derive(Clone, Debug)]
pub struct Objects {
    store: BlockingStore,
    prefix: Path,
}

impl Objects {
    /// Creates a handle to the objects under `prefix` in `store`. If the store uses the network,
    /// also supply a runtime with [`Self::on`].
    pub fn new(store: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        Self {
            store: BlockingStore::new(store),
            prefix,
        }
    }

    /// Creates a handle to the objects under a URL such as `file:///data`.
    ///
    /// The `s3` scheme needs this crate's `s3` feature. Other clouds need the corresponding feature
    /// of `object_store`. Settings come only from environment variables with the store's own
    /// prefix: `AWS_` for `s3` (such as `AWS_ACCESS_KEY_ID`), `GOOGLE_` for `gs`, and `AZURE_` for
    /// `az`.
    ///
    /// # Errors
    ///
    /// If `url` is not a URL, the scheme is not available, or the credentials would have to come
    /// from `AWS_PROFILE`.
    pub fn at(url: &str) -> io::Result<Self> {
        BlockingStore::from_url(url).map(|(store, prefix)| Self { store, prefix })
    }

    /// Like [`Self::at`], but with these variables in place of the environment, for example to use
    /// two accounts in one program.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::at`].
    pub fn at_with(
        url: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> io::Result<Self> {
        BlockingStore::from_url_in(url, variables).map(|(store, prefix)| Self { store, prefix })
    }

    /// Uses this Tokio runtime to wait for the store.
    #[must_use]
    pub fn on(self, runtime: RuntimeHandle) -> Self {
        Self {
            store: self.store.on(runtime),
            ..self
        }
    }

    /// Returns a location for reading or saving a dataset. `name` may be an object, a prefix or a
    /// pattern.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let objects = rdd::Objects::at("memory:///")?;
    /// context.parallelize([(1, 2), (3, 4)], 2).save_as_csv(objects.location("pairs"))?;
    /// assert_eq!(context.read_csv::<(u8, u8)>(objects.location("pairs"))?.count()?, 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn location(&self, name: &str) -> Location {
        Location {
            file_system: Arc::new(self.clone()),
            path: self.key(name).as_ref().into(),
            saving: SaveOptions::default(),
            others: Vec::new(),
        }
    }

    /// Returns the object key for `name`. Only invalid path segments, such as `..`, are
    /// percent-encoded.
    fn key(&self, name: &str) -> Path {
        let parts = name
            .split('/')
            .map(|part| PathPart::parse(part).unwrap_or_else(|_| part.into()));
        self.prefix.parts().chain(parts).collect()
    }

    /// Returns the key that earlier releases used, if it differs from `key`. Those releases wrote
    /// `köln` as `k%C3%B6ln`.
    fn legacy_key(&self, key: &Path) -> Option<Path> {
        let encoded = key
            .prefix_match(&self.prefix)?
            .map(|part| PathPart::from(part.as_ref().to_owned()));
        Some(self.prefix.parts().chain(encoded).collect()).filter(|legacy| legacy != key)
    }
}

impl Storage for Objects {
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        Ok(self.store.put(&self.key(name), bytes)?)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let key = self.key(name);
        match (self.store.get(&key), self.legacy_key(&key)) {
            (Err(error @ Error::NotFound { .. }), Some(legacy)) => match self.store.get(&legacy) {
                // The role's prefix may cover only the present spelling.
                Err(denial) if is_denied(&denial) => Err(error.into()),
                result => Ok(optional(result)?.ok_or(error)?),
            },
            (result, _) => Ok(result?),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let key = self.key(name);
        if let Some(legacy) = self.legacy_key(&key)
            && optional(self.store.delete(&legacy))?.is_some()
        {
            optional(self.store.delete(&key))?;
            return Ok(());
        }
        Ok(self.store.delete(&key)?)
    }
}
