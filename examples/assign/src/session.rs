//! The session of one client, with the method signatures of earlier releases.
#![deprecated = "use `vfio_user_protocol::linux::Session`"]

use std::os::unix::net::UnixStream;

use anyhow::Result;
use vfio_user_protocol::linux::{self, DmaCounts};

use crate::nic::Nic;

/// The session of one client with our network adapter.
#[derive(Debug)]
pub struct Session(linux::Session<Nic>);

impl Session {
    /// Creates a session.
    ///
    /// # Errors
    ///
    /// If the host has not enough memory.
    pub fn new(stream: UnixStream, nic: Nic) -> Result<Self> {
        Ok(Self(linux::Session::new(stream, nic)?))
    }

    /// Serves the client until it disconnects.
    ///
    /// # Errors
    ///
    /// If the client sends invalid data after which no further message can be read.
    pub fn run(&mut self) -> Result<()> {
        Ok(self.0.run()?)
    }

    /// How many times memory was accessed, by method.
    #[must_use]
    pub fn dma(&self) -> DmaCounts {
        self.0.dma()
    }

    /// Number of rejected messages.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.0.refused()
    }
}
