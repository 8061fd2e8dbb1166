//! Serves any virtio device, with the method signatures of earlier releases.
#![deprecated = "use `vhost_user::linux::served`"]

use std::ops::{Deref, DerefMut};

use anyhow::Result;
use vhost_user::linux::{served, socket};
use virtqueue::Serve;

pub use served::Notifications;

/// A session of a device `V` with its back end `B`. Its fields are those of its successor.
#[derive(Debug)]
pub struct Served<V, B>(served::Served<V, B>);

impl<V: Serve<B>, B> Served<V, B> {
    /// Creates a device for the front end that is connected to `socket`.
    #[must_use]
    pub fn new(socket: impl Into<socket::Socket>, device: V, behind: B) -> Self {
        Self(served::Served::new(socket.into(), device, behind))
    }

    /// Serves the front end until it disconnects.
    ///
    /// # Errors
    ///
    /// If the front end made an error.
    pub fn run(&mut self) -> Result<()> {
        Ok(self.0.run()?)
    }
}

impl<V, B> Deref for Served<V, B> {
    type Target = served::Served<V, B>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<V, B> DerefMut for Served<V, B> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
