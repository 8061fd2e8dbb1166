//! The files needed to boot a guest.

use std::path::PathBuf;

use anyhow::Result;
use linux_guests::debian;

use crate::Former;

/// See [`linux_guests::debian::Files`].
#[derive(Debug)]
pub struct Files {
    /// The kernel image.
    pub kernel: PathBuf,
    /// The busybox program.
    pub busybox: PathBuf,
    /// Modules for the adapter, in the order in which they are loaded.
    pub modules: Vec<PathBuf>,
}

impl Former<Files> for debian::Files {
    fn into_former(self) -> Files {
        Files {
            kernel: self.kernel,
            busybox: self.busybox,
            modules: self.modules,
        }
    }
}

impl Files {
    fn now(&self) -> debian::Files {
        debian::Files {
            kernel: self.kernel.clone(),
            busybox: self.busybox.clone(),
            modules: self.modules.clone(),
        }
    }

    /// See [`linux_guests::debian::Files::disk_modules`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn disk_modules(&self) -> Result<Vec<PathBuf>> {
        Ok(self.now().disk_modules()?)
    }

    /// See [`linux_guests::debian::Files::modules`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn modules(&self, names: &[&str]) -> Result<Vec<PathBuf>> {
        Ok(self.now().modules(names)?)
    }

    /// See [`linux_guests::debian::Files::modules_with`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn modules_with(&self, own: &[PathBuf], names: &[&str]) -> Result<Vec<PathBuf>> {
        Ok(self.now().modules_with(own, names)?)
    }

    /// See [`linux_guests::debian::Files::modules_if_any`].
    ///
    /// # Errors
    ///
    /// The errors of the wrapped `linux_guests` function.
    pub fn modules_if_any(&self, names: &[&str]) -> Result<Vec<PathBuf>> {
        Ok(self.now().modules_if_any(names)?)
    }
}
