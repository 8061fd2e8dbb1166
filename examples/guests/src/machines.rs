//! Guests that run a script, and their debugger.

use std::io;
use std::net::{SocketAddr, TcpStream};

use anyhow::Result;
use linux_guests::machine::kernel::{KernelImage, Ram};
use linux_guests::machine::{Board, Capabilities, StartState};
use linux_guests::scripted::Setup;
use linux_guests::{Net, gdb, scripted};

/// See [`linux_guests::scripted::Scripted`].
#[derive(Debug)]
pub struct Scripted(scripted::Scripted);

impl Scripted {
    /// See [`linux_guests::scripted::Scripted::new`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn new(net: Option<Net>) -> Result<Self> {
        Ok(Self(scripted::Scripted::new(net)?))
    }

    /// See [`linux_guests::scripted::Scripted::load`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn load(
        &self,
        ram: &Ram,
        script: &str,
        command_line: &str,
        iommu: Option<&Capabilities>,
    ) -> Result<StartState> {
        Ok(self.0.load(ram, script, command_line, iommu)?)
    }

    /// See [`linux_guests::scripted::Scripted::run`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn run(&self, setup: &Setup<'_>) -> Result<Board> {
        Ok(self.0.run(setup)?)
    }

    /// See [`linux_guests::scripted::Scripted::run_on`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn run_on(&self, setup: &Setup<'_>, prepare: impl FnOnce(&mut Board)) -> Result<Board> {
        Ok(self.0.run_on(setup, prepare)?)
    }
}

/// See [`linux_guests::scripted::load_own`].
///
/// # Errors
///
/// The errors of the wrapped `linux_guests` function.
pub fn load_own(
    ram: &Ram,
    kernel: &KernelImage,
    initrd: &[u8],
    command_line: &str,
    iommu: Option<&Capabilities>,
) -> Result<StartState> {
    Ok(scripted::load_own(
        ram,
        kernel,
        initrd,
        command_line,
        iommu,
    )?)
}

/// See [`linux_guests::gdb::Server`].
#[derive(Debug)]
pub struct Server(gdb::Server);

impl Server {
    /// See [`linux_guests::gdb::Server::new`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn new(port: u16) -> Result<Self> {
        Ok(Self(gdb::Server::new(port)?))
    }

    /// See [`linux_guests::gdb::Server::address`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.address()
    }

    /// See [`linux_guests::gdb::Server::wait`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn wait(&self) -> io::Result<TcpStream> {
        self.0.wait()
    }

    /// See [`linux_guests::gdb::Server::look`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn look(&self) -> io::Result<Option<TcpStream>> {
        self.0.look()
    }
}
