//! Programs of the host with their libraries.

use std::path::{Path, PathBuf};

use anyhow::Result;

/// See [`linux_guests::Packed`].
#[derive(Clone, Debug, Default)]
pub struct Packed(linux_guests::Packed);

impl Packed {
    /// See [`linux_guests::Packed::MOST`].
    pub const MOST: u64 = linux_guests::Packed::MOST;

    /// See [`linux_guests::Packed::folder`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn folder(folder: &Path, leaves_out: &dyn Fn(&Path) -> bool) -> Result<Self> {
        Ok(Self(linux_guests::Packed::folder(folder, leaves_out)?))
    }

    /// See [`linux_guests::Packed::add_program`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn add_program(&mut self, folder: &Path, program: &str) -> Result<()> {
        Ok(self.0.add_program(folder, program)?)
    }

    /// See [`linux_guests::Packed::files`].
    #[must_use]
    pub fn files(self) -> (Vec<(String, Vec<u8>)>, Vec<PathBuf>) {
        self.0.files()
    }
}
