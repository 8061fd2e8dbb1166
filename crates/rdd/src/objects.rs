//! Text and checkpoints in object stores.

mod upload;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, ObjectStoreScheme};
use percent_encoding::percent_decode_str;
use tokio::runtime::Handle;
use url::Url;

use crate::checkpoint::Storage;
use crate::context::Context;
use crate::listing::{Selection, Selector, is_pattern};
use crate::rdd::Rdd;
use crate::source::Bytes;

/// A part of an object store: all objects below one path.
#[derive(Clone, Debug)]
pub struct Objects {
    store: Arc<dyn ObjectStore>,
    below: Path,
    runtime: Option<Handle>,
}

impl Objects {
    /// The objects below the path `below` in `store`.
    pub fn new(store: Arc<dyn ObjectStore>, below: Path) -> Self {
        Self {
            store,
            below,
            runtime: None,
        }
    }

    /// The objects below a URL such as `file:///data`. Schemes other than `file` and `memory`
    /// depend on the features of `object_store`. Settings are read only from the store's own
    /// environment variables: `AWS_ACCESS_KEY_ID` and all others with the prefix `AWS_` for `s3`,
    /// `GOOGLE_` for `gs`, `AZURE_` for `az`.
    ///
    /// # Errors
    ///
    /// If `url` is not a URL, or the scheme is not available.
    pub fn at(url: &str) -> io::Result<Self> {
        let url = Url::parse(url).map_err(io::Error::other)?;
        let variables = std::env::vars_os()
            .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
        let parsed = object_store::parse_url_opts(&url, settings(&url, variables));
        let (store, below) = parsed.map_err(io::Error::other)?;
        Ok(Self::new(store.into(), below))
    }

    /// Uses this runtime to wait for the store. Required for stores that use the network.
    #[must_use]
    pub fn on(self, runtime: Handle) -> Self {
        Self {
            runtime: Some(runtime),
            ..self
        }
    }

    fn path(&self, name: &str) -> Path {
        self.below.parts().chain(Path::from(name).parts()).collect()
    }

    /// The objects below `name`.
    pub(crate) fn child(&self, name: &str) -> Self {
        Self {
            below: self.path(name),
            ..self.clone()
        }
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        if path.as_ref().is_empty() {
            return Ok(false);
        }
        match self.wait(self.store.head(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// The objects below the prefix `name` or matching the pattern `name`, in order.
    fn list(&self, name: &str) -> io::Result<Vec<Path>> {
        let components: Vec<_> = name.split('/').filter(|name| !name.is_empty()).collect();
        let literal = components
            .iter()
            .take_while(|name| !is_pattern(name))
            .count();
        let selector = Selector::new(components[literal..].iter().copied())?;
        let base = self.path(&components[..literal].join("/"));
        let depth = base.parts().count();
        let select = |path: &Path| {
            let names = path.parts().skip(depth).map(|name| {
                percent_decode_str(name.as_ref())
                    .decode_utf8_lossy()
                    .into_owned()
            });
            selector.select(&names.collect::<Vec<_>>())
        };
        let (mut found, mut prefixes) = (Vec::new(), vec![base]);
        while let Some(prefix) = prefixes.pop() {
            let listed = self.wait(self.store.list_with_delimiter(Some(&prefix)))?;
            let objects = listed.objects.into_iter().map(|object| object.location);
            found.extend(objects.filter(|path| select(path) == Selection::Yes));
            let below = listed.common_prefixes.into_iter();
            prefixes.extend(below.filter(|path| select(path) != Selection::No));
        }
        if found.is_empty() {
            let message = "no object has this name or prefix, or matches this pattern";
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }
        found.sort_unstable();
        Ok(found)
    }

    fn wait<T>(&self, future: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let done = match &self.runtime {
            Some(runtime) => runtime.block_on(future),
            None => futures_executor::block_on(future),
        };
        done.map_err(|error| match error {
            object_store::Error::NotFound { .. } => io::Error::new(io::ErrorKind::NotFound, error),
            other => io::Error::other(other),
        })
    }
}

impl Storage for Objects {
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let payload = bytes.to_vec().into();
        self.wait(self.store.put(&self.path(name), payload))
            .map(drop)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let path = self.path(name);
        let got = async { self.store.get(&path).await?.bytes().await };
        self.wait(got).map(Into::into)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.wait(self.store.delete(&self.path(name)))
    }
}

impl Context {
    /// The lines of the object `name`, read like a file by [`Self::text_file`]. If there is no
    /// such object, `name` is a prefix, which is read like a directory, or a pattern.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn text_object(&self, objects: &Objects, name: &str, partitions: usize) -> Rdd<String> {
        let object = Object {
            name: name.into(),
            path: objects.path(name),
            objects: objects.clone(),
        };
        self.lines(Arc::new(object), partitions)
    }
}

#[derive(Clone)]
struct Object {
    objects: Objects,
    /// The name as the program gave it; `path` escapes the characters of patterns.
    name: Arc<str>,
    path: Path,
}

impl Bytes for Object {
    fn path(&self) -> PathBuf {
        percent_decode_str(self.path.as_ref())
            .decode_utf8_lossy()
            .into_owned()
            .into()
    }

    fn files(&self, _: bool) -> io::Result<Vec<Box<dyn Bytes>>> {
        if self.objects.exists(&self.path)? {
            return Ok(vec![Box::new(self.clone())]);
        }
        let paths = self.objects.list(&self.name)?.into_iter();
        Ok(paths
            .map(|path| {
                Box::new(Self {
                    path,
                    ..self.clone()
                }) as _
            })
            .collect())
    }

    fn length(&self) -> io::Result<u64> {
        let head = self.objects.store.head(&self.path);
        Ok(self.objects.wait(head)?.size)
    }

    fn open(&self, at: u64) -> io::Result<Box<dyn Read>> {
        Ok(Box::new(Ranges {
            length: self.length()?,
            object: self.clone(),
            at,
            have: Vec::new(),
            read: 0,
        }))
    }
}

/// Reads an object range by range.
struct Ranges {
    object: Object,
    at: u64,
    length: u64,
    have: Vec<u8>,
    read: usize,
}

impl Read for Ranges {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read == self.have.len() && self.at < self.length {
            let range = self.at..self.length.min(self.at + RANGE_BYTES);
            self.at = range.end;
            let Object { objects, path, .. } = &self.object;
            self.have = objects.wait(objects.store.get_range(path, range))?.into();
            self.read = 0;
        }
        let count = (&self.have[self.read..]).read(buffer)?;
        self.read += count;
        Ok(count)
    }
}

/// The environment variables with a store's settings, with names as expected by `from_env` of its
/// builder. Variables such as `TOKEN` are excluded, as they may belong to another program.
fn settings(
    url: &Url,
    variables: impl Iterator<Item = (String, String)>,
) -> BTreeMap<String, String> {
    let (prefix, others): (_, &[(&str, &str)]) = match ObjectStoreScheme::parse(url) {
        Ok((ObjectStoreScheme::AmazonS3, _)) => ("AWS_", &[]),
        Ok((ObjectStoreScheme::GoogleCloudStorage, _)) => {
            ("GOOGLE_", &[("SERVICE_ACCOUNT", "google_service_account")])
        }
        Ok((ObjectStoreScheme::MicrosoftAzure, _)) => {
            ("AZURE_", &[("IDENTITY_ENDPOINT", "azure_msi_endpoint")])
        }
        _ => return BTreeMap::new(),
    };
    let own = |(key, value): (String, String)| {
        if key.starts_with(prefix) {
            return Some((key, value));
        }
        let other = others.iter().find(|(name, _)| *name == key);
        other.map(|(_, setting)| ((*setting).to_owned(), value))
    };
    variables.filter_map(own).collect()
}

const RANGE_BYTES: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_gets_its_own_settings_and_no_others() {
        let variables = [
            ("TOKEN", "of a CI job"),
            ("REGION", "another"),
            ("AWS_REGION", "eu-central-1"),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("GOOGLE_BUCKET", "bucket"),
            ("SERVICE_ACCOUNT", "account.json"),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("IDENTITY_ENDPOINT", "http://127.0.0.1"),
            ("aws_token", "somebody's"),
        ];
        let of = |url: &str| {
            let url = Url::parse(url).unwrap();
            let take = |order: &mut dyn Iterator<Item = &(&str, &str)>| {
                let own = order.map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
                settings(&url, own).into_iter().collect::<Vec<_>>()
            };
            let taken = take(&mut variables.iter());
            assert_eq!(taken, take(&mut variables.iter().rev()));
            let keys = taken.into_iter().map(|(key, _)| key);
            keys.collect::<Vec<_>>()
        };
        assert_eq!(of("s3://bucket/a"), ["AWS_ACCESS_KEY_ID", "AWS_REGION"]);
        assert_eq!(
            of("gs://bucket/a"),
            ["GOOGLE_BUCKET", "google_service_account"]
        );
        assert_eq!(
            of("az://container/a"),
            ["AZURE_STORAGE_ACCOUNT_NAME", "azure_msi_endpoint"]
        );
        for url in ["file:///data", "memory:///", "https://example.org/data"] {
            assert_eq!(of(url), [""; 0], "{url}");
        }
    }
}
