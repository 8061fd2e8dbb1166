//! Obtains a kernel, its modules and busybox, either from Debian or Ubuntu packages through apt
//! (without root) or from the host.

mod apt;
mod commands;
mod dependencies;
#[cfg(feature = "full")]
mod headers;
mod kernel_packages;
#[cfg(feature = "full")]
mod kmod;
#[cfg(feature = "full")]
mod module_index;
pub(crate) mod modules;
#[cfg(feature = "full")]
mod preferred;
mod record;
mod suites;
mod trees;

use std::path::{Path, PathBuf};

use crate::{Error, Flavour, Net, Result, cache, programs};
use apt::Apt;
use modules::Modules;
use trees::kernel_in;

#[cfg(feature = "full")]
pub use module_index::ModuleIndex;
#[cfg(feature = "full")]
pub use preferred::obtain_preferred;
pub use suites::{KernelSource, LATEST, kernel_sources};
pub(crate) use trees::{kernels_in, release, release_of_build};

/// The files needed to boot a guest.
#[derive(Debug)]
pub struct Files {
    /// The kernel image.
    pub kernel: PathBuf,
    /// The busybox program.
    pub busybox: PathBuf,
    /// The NIC's modules in load order. If all are built in, this holds the path of
    /// `modules.builtin` instead.
    pub modules: Vec<PathBuf>,
}

/// Downloads the packages unless they are cached, verifies them against the package index, and
/// unpacks them.
///
/// # Errors
///
/// If apt, the network or disk space is unavailable, or a checksum does not match.
pub fn obtain(flavour: Flavour, net: Option<Net>) -> Result<Files> {
    let apt = Apt::new(cache::directory()?)?;
    let kernel = kernel_in(&apt.kernel_dir(flavour)?)?;
    Files::new(kernel, busybox(&apt)?, net)
}

/// Like [`obtain`], for the newest kernel that matches `version`: 6.1, 6.1.0-59 or [`LATEST`].
///
/// A version that the host's sources lack comes from another suite of Debian. Its index is kept in
/// the cache, and must be signed with a key of the host's `debian-archive-keyring`.
///
/// # Errors
///
/// As [`obtain`]. For an unknown version, the error lists the available ones.
pub fn obtain_version(version: &str, flavour: Flavour, net: Option<Net>) -> Result<Files> {
    let apt = Apt::new(cache::directory()?)?;
    let kernel = kernel_in(&suites::newest_kernel_dir(&apt, version, flavour)?)?;
    Files::new(kernel, busybox(&apt)?, net)
}

/// Like [`obtain`], for Debian's 32-bit kernel with PAE paging, and a busybox for it.
///
/// # Errors
///
/// As [`obtain`]. Debian has no such kernel after release 12.
pub fn obtain_i386() -> Result<Files> {
    let apt = Apt::open_for_architecture(&cache::directory()?, "i386")?;
    let kernel = kernel_in(&apt.kernel_dir_for_meta_packages(&["linux-image-686-pae"])?)?;
    Files::new(kernel, busybox_in(&apt.package("busybox-static")?)?, None)
}

/// Like [`packages`], for a guest of [`obtain_i386`].
///
/// # Errors
///
/// As [`obtain`].
pub fn packages_i386(names: &[&str]) -> Result<Vec<PathBuf>> {
    match names {
        [] => Ok(Vec::new()),
        _ => Apt::open_for_architecture(&cache::directory()?, "i386")?.with_dependencies(names),
    }
}

/// Finds busybox and the modules for a custom kernel, in its build tree or install location.
///
/// # Errors
///
/// If busybox or the NIC's driver is missing.
pub fn beside(kernel: &Path, net: Option<Net>) -> Result<Files> {
    let busybox = match programs::find("busybox") {
        None if has_apt() => busybox(&Apt::new(cache::directory()?)?)?,
        own => own.ok_or_else(|| programs::missing_program_error("busybox"))?,
    };
    Files::new(kernel.to_path_buf(), busybox, net)
}

/// Returns the host directories from which guests load modules on demand: those of all cached
/// kernels, and the module tree of `custom_kernel`. When the host's root is shared with a guest,
/// these directories must be visible in it.
#[must_use]
pub fn module_directories(custom_kernel: Option<&Path>) -> Vec<PathBuf> {
    let entries = |dir: &Path| {
        let entries = dir.read_dir().into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    let mut found = Vec::from_iter(custom_kernel.and_then(trees::find_module_tree));
    if let Ok(cache) = cache::directory() {
        found.push(cache.join("modules"));
        let sources = entries(&cache.join(suites::DIRECTORY))
            .into_iter()
            .chain([cache]);
        found.extend(sources.flat_map(|dir| entries(&dir)).filter(|path| {
            let name = path.file_name().unwrap_or_default();
            name.as_encoded_bytes().starts_with(b"linux-image-")
        }));
    }
    found
}

/// Debian's busybox, falling back to the host's.
fn busybox(apt: &Apt) -> Result<PathBuf> {
    let busybox = apt.package("busybox-static");
    let busybox = busybox.and_then(|dir| busybox_in(&dir));
    busybox.or_else(|error| match programs::find("busybox") {
        Some(own) => {
            log::info!(
                "busybox: this host's own, {}, since {error:#}",
                own.display()
            );
            Ok(own)
        }
        None => Err(error),
    })
}

fn busybox_in(package: &Path) -> Result<PathBuf> {
    let files = ["bin", "usr/bin"].map(|bin| package.join(bin).join("busybox"));
    let found = files.into_iter().find(|file| file.exists());
    found.ok_or_else(|| Error::invalid("the package busybox-static", "has no busybox"))
}

/// Whether the host meets the requirements of [`obtain`]: apt with at least one source, and
/// `dpkg-deb`.
#[must_use]
pub fn has_apt() -> bool {
    ["apt-cache", "dpkg-deb"]
        .iter()
        .all(|name| programs::find(name).is_some())
        && apt::has_sources()
}

/// Downloads, verifies and unpacks a Debian package, and returns its directory.
///
/// # Errors
///
/// As [`obtain`].
pub fn package(name: &str) -> Result<PathBuf> {
    Apt::new(cache::directory()?)?.package(name)
}

/// Like [`package`], for several packages and their dependencies. Base system tools such as `dpkg`
/// and `adduser` are skipped, since an [`initramfs`](crate::initramfs) guest uses busybox.
///
/// # Errors
///
/// As [`obtain`].
pub fn packages(names: &[&str]) -> Result<Vec<PathBuf>> {
    match names {
        [] => Ok(Vec::new()),
        _ => Apt::new(cache::directory()?)?.with_dependencies(names),
    }
}

impl Files {
    /// The kernel's major and minor version, if its path has them as in distributions.
    #[must_use]
    pub fn version(&self) -> Option<(u32, u32)> {
        let release = release(&self.kernel)?;
        let mut numbers = release.split(['.', '-', '+']).map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    pub(crate) fn new(kernel: PathBuf, busybox: PathBuf, net: Option<Net>) -> Result<Self> {
        let mut files = Self {
            kernel,
            busybox,
            modules: Vec::new(),
        };
        let Some(net) = net else {
            return Ok(files);
        };
        files.modules = match net {
            Net::E1000 => files.modules(&["e1000"]).map_err(|error| match error {
                Error::Missing { what, .. } => {
                    Error::missing(what, "use Debian's full kernel (--guest full)")
                }
                error => error,
            })?,
            _ => files.modules(&["virtio_pci", "virtio_net"])?,
        };
        if files.modules.is_empty() {
            let tree = files.module_tree().unwrap_or_default();
            files.modules.push(tree.join(modules::BUILT_IN));
        }
        Ok(files)
    }

    /// The modules for an ATA disk, in load order.
    ///
    /// # Errors
    ///
    /// When the kernel has none.
    pub fn disk_modules(&self) -> Result<Vec<PathBuf>> {
        self.modules(&["sd_mod", "ata_piix"])
    }

    /// The named modules and their dependencies, in load order. Built-in modules are skipped.
    ///
    /// # Errors
    ///
    /// If a module is missing. The error names its kernel config option, if known.
    pub fn modules(&self, names: &[&str]) -> Result<Vec<PathBuf>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        match self.module_tree() {
            Some(tree) => Modules::scan_tree(&tree)?.with_dependencies(names),
            None => Ok(Vec::new()),
        }
    }

    /// Like [`modules`](Self::modules), plus the module files in `own`, which override the kernel's
    /// and can satisfy dependencies.
    ///
    /// # Errors
    ///
    /// As [`modules`](Self::modules).
    pub fn modules_with(&self, own: &[PathBuf], names: &[&str]) -> Result<Vec<PathBuf>> {
        if own.is_empty() {
            return self.modules(names);
        }
        let tree = self.module_tree().ok_or_else(|| {
            Error::invalid(self.kernel.display(), "this kernel has no module tree")
        })?;
        let own_names: Vec<_> = own.iter().filter_map(|file| modules::name(file)).collect();
        let names = names.iter().copied();
        let names: Vec<_> = names.chain(own_names.iter().map(String::as_str)).collect();
        Modules::scan_tree(&tree)?
            .with_extra_modules(own)
            .with_dependencies(&names)
    }

    /// Like [`modules`](Self::modules), but skips modules that the kernel lacks.
    ///
    /// # Errors
    ///
    /// When its modules cannot be read.
    pub fn modules_if_any(&self, names: &[&str]) -> Result<Vec<PathBuf>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let Some(tree) = self.module_tree() else {
            return Ok(Vec::new());
        };
        let modules = Modules::scan_tree(&tree)?;
        let names = names.iter().filter(|name| modules.has(name));
        modules.with_dependencies(&names.copied().collect::<Vec<_>>())
    }

    /// Whether the kernel's module tree lists a module, as a file or as built in.
    #[must_use]
    pub fn has_module(&self, name: &str) -> bool {
        let modules = self
            .module_tree()
            .and_then(|tree| Modules::scan_tree(&tree).ok());
        modules.is_some_and(|modules| modules.has(name))
    }

    /// The kernel's module tree. Without one, all drivers are assumed to be built in.
    fn module_tree(&self) -> Option<PathBuf> {
        trees::find_module_tree(&self.kernel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn distribution_kernel_layouts_are_found() {
        let places = [
            ("boot/vmlinuz-6.1-amd64", "lib/modules/6.1-amd64"),
            ("boot/vmlinuz-6.12-amd64", "usr/lib/modules/6.12-amd64"),
            (
                "usr/lib/modules/7.2-amd64/vmlinuz",
                "usr/lib/modules/7.2-amd64",
            ),
        ];
        for (kernel, tree) in places {
            let root = tempfile::tempdir().unwrap();
            assert!(kernel_in(root.path()).is_err());
            let (kernel, tree) = (root.path().join(kernel), root.path().join(tree));
            fs::create_dir_all(&tree).unwrap();
            fs::create_dir_all(kernel.parent().unwrap()).unwrap();
            fs::write(&kernel, "").unwrap();
            fs::write(tree.join("virtio_net.ko.xz"), "\0depends=\0").unwrap();
            fs::write(tree.join(modules::BUILT_IN), "kernel/virtio_pci.ko\n").unwrap();
            assert_eq!(kernel_in(root.path()).unwrap(), kernel);
            let files = Files::new(kernel, PathBuf::new(), Some(Net::Virtio)).unwrap();
            assert_eq!(files.modules, [tree.join("virtio_net.ko.xz")]);
            assert!(files.modules_if_any(&["xfs"]).unwrap().is_empty());
        }
    }

    #[test]
    fn built_in_driver_yields_placeholder_module_file() {
        let root = tempfile::tempdir().unwrap();
        let tree = root.path().join("lib/modules/6.8");
        fs::create_dir_all(&tree).unwrap();
        let list = tree.join(modules::BUILT_IN);
        fs::write(&list, "virtio_pci.ko\nvirtio_net.ko\n").unwrap();
        let kernel = root.path().join("boot/vmlinuz-6.8");
        let files = Files::new(kernel, PathBuf::new(), Some(Net::Virtio)).unwrap();
        assert_eq!(files.modules, [list]);
    }
}
