//! Finds the credentials by which programs and servers authenticate each other.

use std::path::{self, PathBuf};
use std::{env, io};

use tcp_mesh::Security;
use tcp_mesh::tls::Tls;

/// The name for which all servers are asked. The certificates of release 0.1.3 have only this one.
pub const SERVER_NAME: &str = "rdd-ballista";

/// The credentials of this host.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The absolute path of their directory.
    pub directory: PathBuf,
    /// Their files, which each connection reads again.
    pub tls: Tls,
}

impl Credentials {
    /// Loads the directory that `SOFTMETAL_CREDENTIALS` names, or else the user's
    /// [default](Self::default_directory).
    ///
    /// # Errors
    ///
    /// If the files are missing or cannot be used.
    pub fn from_env() -> io::Result<Self> {
        let directory = variable(Security::VARIABLE).or_else(Self::default_directory);
        let directory = directory.ok_or_else(|| io::Error::other("this user has no home"));
        directory.and_then(Self::load).map_err(|error| {
            let message = format!(
                "Ballista always uses TLS, but there are no usable credentials ({error}): run \
                 `cluster-credentials DIRECTORY` once, copy that directory to each host, and name \
                 it in {}",
                Security::VARIABLE
            );
            io::Error::new(io::ErrorKind::PermissionDenied, message)
        })
    }

    /// Loads a directory.
    ///
    /// # Errors
    ///
    /// If the files are missing or cannot be used.
    pub fn load(directory: PathBuf) -> io::Result<Self> {
        Ok(Self {
            tls: Tls::from_directory(&directory)?,
            directory: path::absolute(directory)?,
        })
    }

    /// Returns `rdd-ballista` in the user's configuration directory, where a cluster on loopback
    /// keeps its credentials.
    pub fn default_directory() -> Option<PathBuf> {
        let parent = variable("XDG_CONFIG_HOME").filter(|path| path.is_absolute());
        let parent = parent.or_else(|| Some(env::home_dir()?.join(".config")))?;
        Some(parent.join("rdd-ballista"))
    }
}

fn variable(name: &str) -> Option<PathBuf> {
    env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}
