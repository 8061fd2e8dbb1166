//! The addresses that select an executor.

use std::io;

use crate::plan::context::Context;

/// The environment variable with the address of [`Context::from_env`].
#[cfg_attr(not(all(unix, feature = "cluster")), expect(unreachable_pub))]
pub const ADDRESS_VARIABLE: &str = "RDD_ADDRESS";

pub(super) const CLUSTER_SCHEME: &str = "ballista://";

impl Context {
    /// Creates a context for an address:
    ///
    /// | address | jobs run on |
    /// |---|---|
    /// | `local` | one thread per processor |
    /// | `local[N]` | N threads |
    /// | `ballista://HOST:PORT` | a `Cluster`, with the feature `cluster`, on Unix |
    ///
    /// # Errors
    ///
    /// If the address is none of these, or the executor cannot be started or reached.
    pub fn connect(address: &str) -> io::Result<Self> {
        if address == "local" {
            let processors = std::thread::available_parallelism()?.get();
            return Self::local(u32::try_from(processors).unwrap_or(1));
        }
        let threads = address
            .strip_prefix("local[")
            .and_then(|rest| rest.strip_suffix(']'));
        match threads.map(str::parse) {
            Some(Ok(threads @ 1..)) => Self::local(threads),
            _ if address.starts_with(CLUSTER_SCHEME) => connect_to_cluster(address),
            _ => Err(invalid_address(address)),
        }
    }

    /// Like [`Self::connect`], but reads the address from the environment variable `RDD_ADDRESS`.
    /// The default is `local`.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::connect`].
    pub fn from_env() -> io::Result<Self> {
        let address = std::env::var_os(ADDRESS_VARIABLE);
        Self::connect(&address.unwrap_or_else(|| "local".into()).to_string_lossy())
    }
}

pub(super) fn invalid_address(address: &str) -> io::Error {
    let message = format!("invalid address {address:?}: a cluster is {CLUSTER_SCHEME}HOST:PORT");
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

#[cfg(all(unix, feature = "cluster"))]
fn connect_to_cluster(address: &str) -> io::Result<Context> {
    let cluster = super::cluster::Cluster::connect(address, Default::default())?;
    Ok(cluster.context().clone())
}

#[cfg(not(all(unix, feature = "cluster")))]
fn connect_to_cluster(address: &str) -> io::Result<Context> {
    let message = format!(
        "this program cannot connect to {address}: build it on Unix, with rdd's feature `cluster`"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}
