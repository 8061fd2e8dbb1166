//! The credentials of a scheduler.

use std::env;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use rdd::internal::cluster_protocol::Credentials;
use tcp_mesh::{Security, issue_credentials};

/// Loads the credentials of a scheduler on `address`. One on loopback needs no set-up, so it
/// creates the user's default credentials if necessary.
pub(crate) fn scheduler_credentials(address: SocketAddr, temporary: &Path) -> Result<Credentials> {
    let loaded = Credentials::from_env();
    let is_named = env::var_os(Security::VARIABLE).is_some_and(|value| !value.is_empty());
    let is_loopback = Security::Loopback.check(address).is_ok();
    if loaded.is_ok() || is_named || !is_loopback {
        return Ok(loaded?);
    }
    let issued = Credentials::default_directory().map(|directory| issue_credentials(&directory));
    match issued {
        Some(Ok(())) => Ok(Credentials::from_env()?),
        // Another cluster has just created them, or they are damaged, which the error then says.
        Some(Err(error)) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            Ok(Credentials::from_env()?)
        }
        Some(Err(_)) | None => {
            let directory = temporary.join("credentials");
            issue_credentials(&directory)?;
            log::warn!(
                "cannot write to ~/.config, so programs need {}={}",
                Security::VARIABLE,
                directory.display()
            );
            Ok(Credentials::load(directory)?)
        }
    }
}
