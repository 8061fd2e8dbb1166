//! The certificates by which programs and servers authenticate each other.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::{env, fmt, fs, io};

use mutual_tls::Tls;
use parking_lot::Mutex;
use rustls::{ClientConfig, ServerConfig};

/// A directory with the credentials of one host. It need not exist.
#[derive(Clone, Debug)]
pub struct CredentialsDirectory {
    /// The path of the directory, or `None` if the user has no home directory.
    pub path: Option<PathBuf>,
    /// Whether peers without TLS are refused.
    pub requires_tls: bool,
}

impl CredentialsDirectory {
    /// The environment variable that names the directory. Setting it makes TLS mandatory.
    pub const VARIABLE: &str = "RDD_CREDENTIALS";
    /// The name of a marker file in the directory that makes TLS mandatory.
    pub const REQUIRE_TLS: &str = "require-tls";

    /// Uses a directory that the user has specified, and makes TLS mandatory.
    pub fn explicit(path: PathBuf) -> Self {
        Self {
            path: Some(path),
            requires_tls: true,
        }
    }

    /// Uses `$RDD_CREDENTIALS` if it is set, and otherwise `rdd-ballista` in the user's
    /// configuration directory.
    pub fn from_env() -> Self {
        let variable = |name| {
            env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        if let Some(path) = variable(Self::VARIABLE) {
            return Self::explicit(path);
        }
        let parent = variable("XDG_CONFIG_HOME").filter(|path| path.is_absolute());
        let parent = parent.or_else(|| Some(env::home_dir()?.join(".config")));
        let path = parent.map(|parent| parent.join("rdd-ballista"));
        Self {
            requires_tls: path
                .as_ref()
                .is_some_and(|path| path.join(Self::REQUIRE_TLS).exists()),
            path,
        }
    }

    /// Reads and validates the certificates and the private key.
    ///
    /// # Errors
    ///
    /// If a file is missing or invalid, or the private key is world-readable.
    pub fn load(&self) -> io::Result<Credentials> {
        self.load_with(read)
    }

    /// Like [`load`](Self::load), but remembers the files for this process, so that a renewal that
    /// is under way cannot make a later connection fail.
    pub(super) fn load_or_previous(&self) -> io::Result<Credentials> {
        static LOADED: Mutex<BTreeMap<PathBuf, Tls>> = Mutex::new(BTreeMap::new());
        self.load_with(|directory| {
            let mut loaded = LOADED.lock();
            if !loaded.contains_key(directory) {
                loaded.insert(directory.to_owned(), read(directory)?);
            }
            Ok(loaded[directory].clone())
        })
    }

    fn load_with(&self, read: fn(&Path) -> io::Result<Tls>) -> io::Result<Credentials> {
        let load = || {
            let homeless = || io::Error::other("this user has no home directory");
            let directory = path::absolute(self.path.as_deref().ok_or_else(homeless)?)?;
            let tls = read(&directory)?;
            let [authority, certificate, key] = tls.pem();
            Ok(Credentials {
                directory,
                authority,
                certificate,
                key,
                tls,
            })
        };
        load().map_err(|error: io::Error| {
            let message = format!(
                "no usable credentials ({error}): run `rdd-ballista credentials DIRECTORY` on the \
                 scheduler's host, and set {} to a private copy of that directory",
                Self::VARIABLE
            );
            io::Error::new(io::ErrorKind::PermissionDenied, message)
        })
    }
}

fn read(directory: &Path) -> io::Result<Tls> {
    Tls::load_checked(Credentials::FILES.map(|name| directory.join(name)), |key| {
        let mode = |path: &Path| fs::metadata(path).map(|metadata| metadata.permissions().mode());
        match mode(durable_files::parent_dir(key))? & 0o001 != 0 && mode(key)? & 0o004 != 0 {
            true => Err(io::Error::other("all users can read it; use chmod o-r")),
            false => Ok(()),
        }
    })
}

/// A certificate with its key, and the certificate authority (CA) of the cluster.
///
/// The fields hold the files as they were loaded. Each connection reads them again, so they can be
/// renewed. An incomplete or mismatched renewal is logged, and the previous contents stay in use.
#[derive(Clone)]
pub struct Credentials {
    /// The absolute path of the directory.
    pub directory: PathBuf,
    /// The CA's certificate, as PEM.
    pub authority: Vec<u8>,
    /// This host's certificate, as PEM.
    pub certificate: Vec<u8>,
    /// This host's private key, as PEM.
    pub key: Vec<u8>,
    tls: Tls,
}

impl Credentials {
    /// The file names of the CA's certificate, this host's certificate, and its key.
    pub const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
    /// The server name that all certificates share. Any certificate holder may run programs on all
    /// hosts, so per-host names would add no protection.
    pub const SERVER_NAME: &str = "rdd-ballista";

    /// The configuration for one outgoing connection, from the files as they are now.
    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.tls.client_config()
    }

    /// The configuration for one incoming connection, from the files as they are now.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.tls.server_config()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.directory).finish()
    }
}
