//! Locates kernels and their modules, in install locations and build trees.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::{Error, Result};

/// The directory with the modules of a kernel.
pub(super) fn find_module_tree(kernel: &Path) -> Option<PathBuf> {
    let kernel = fs::canonicalize(kernel).unwrap_or_else(|_| kernel.to_path_buf());
    let installed = |release: String| {
        let roots = kernel.ancestors().skip(1);
        let mut trees = roots.flat_map(|root| TREES.map(|tree| root.join(tree).join(&release)));
        trees.find(|tree| !release.is_empty() && tree.is_dir())
    };
    let built = || {
        let mut roots = kernel.ancestors().skip(1);
        roots.find(|root| root.join(RELEASE).exists())
    };
    release(&kernel)
        .and_then(installed)
        .or_else(|| built().map(Path::to_path_buf))
        .or_else(|| release_from_header(&kernel).and_then(installed))
}

/// Derives a kernel's release from its path: `vmlinuz-6.1.0-59-amd64` or
/// `modules/7.2.13-amd64/vmlinuz`.
pub(crate) fn release(kernel: &Path) -> Option<String> {
    let name = kernel.file_name()?.to_string_lossy();
    if let Some(release) = name.strip_prefix("vmlinuz-") {
        return Some(release.to_owned());
    }
    let dir = kernel.parent()?.file_name()?;
    Some(dir.to_string_lossy().into_owned())
}

/// Finds a kernel under `root`, as `boot/vmlinuz-*` or in its module tree.
pub(super) fn kernel_in(root: &Path) -> Result<PathBuf> {
    let found = kernels_in(root).into_iter().next();
    found.ok_or_else(|| Error::invalid(root.display(), "has no vmlinuz"))
}

/// The kernel release of `tree`, if it is a build tree.
pub(crate) fn release_of_build(tree: &Path) -> Option<String> {
    let release = fs::read_to_string(tree.join(RELEASE)).ok()?;
    Some(release.trim().to_owned())
}

/// Reads the release from a bzImage header (`kernel_version` in Linux's
/// Documentation/arch/x86/boot.rst).
fn release_from_header(kernel: &Path) -> Option<String> {
    let mut setup = Vec::new();
    let file = File::open(kernel).ok()?;
    file.take(SETUP_MAX).read_to_end(&mut setup).ok()?;
    let is_linux = setup.get(0x202..0x206) == Some(b"HdrS");
    let at = setup.get(0x20e..0x210).filter(|_| is_linux)?;
    let text = setup.get(0x200 + usize::from(u16::from_le_bytes([at[0], at[1]]))..)?;
    let text = text.split(|&byte| byte == b' ' || byte == 0).next()?;
    String::from_utf8(text.to_vec()).ok()
}

/// All kernels under a root, as distributions place them.
pub(crate) fn kernels_in(root: &Path) -> Vec<PathBuf> {
    let entries = |dir: &str| {
        let entries = fs::read_dir(root.join(dir)).into_iter().flatten();
        entries.flatten().map(|entry| entry.path())
    };
    let in_boot = entries("boot").filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("vmlinuz-")
    });
    let beside_modules = TREES.into_iter().flat_map(entries);
    let beside_modules = beside_modules.map(|tree| tree.join("vmlinuz"));
    let all = in_boot.chain(beside_modules.filter(|path| path.exists()));
    all.collect()
}

const TREES: [&str; 2] = ["lib/modules", "usr/lib/modules"];
/// The file in a build tree that holds the release.
const RELEASE: &str = "include/config/kernel.release";
/// The maximum size of a bzImage's setup code.
const SETUP_MAX: u64 = 128 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_kernel_module_tree_is_found() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let build = root.join("linux");
        let image = build.join("arch/x86/boot/bzImage");
        for dir in [image.parent().unwrap(), &build.join("include/config")] {
            fs::create_dir_all(dir).unwrap();
        }
        let mut setup = vec![0; 0x400];
        setup[0x202..0x206].copy_from_slice(b"HdrS");
        setup[0x20e] = 0x10;
        setup[0x210..0x221].copy_from_slice(b"6.9.1-mine (me@x)");
        fs::write(&image, &setup).unwrap();
        assert_eq!(find_module_tree(&image), None);
        let installed = root.join("lib/modules/6.9.1-mine");
        fs::create_dir_all(&installed).unwrap();
        assert_eq!(find_module_tree(&image), Some(installed));
        fs::write(build.join(RELEASE), "6.9.1-mine\n").unwrap();
        assert_eq!(find_module_tree(&image), Some(build.clone()));
        assert_eq!(release_of_build(&build).as_deref(), Some("6.9.1-mine"));
    }
}
