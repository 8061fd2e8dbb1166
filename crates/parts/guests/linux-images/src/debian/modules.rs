//! Finds kernel modules, compressed or not, and resolves their dependencies.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use guest_boot::kernel::KernelImage;
use parking_lot::Mutex;

use crate::error::ErrorContext;
use crate::skipped::SkippedFiles;
use crate::{Error, Result, cache};

/// The modules of one kernel.
pub(super) struct Modules {
    pub(super) files: HashMap<String, PathBuf>,
    pub(super) built_in: HashSet<String>,
}

impl Modules {
    /// Scans a module tree. The result is cached, since a distribution kernel has thousands of
    /// modules.
    pub(super) fn scan_tree(tree: &Path) -> Result<Arc<Self>> {
        static KNOWN: Mutex<BTreeMap<PathBuf, Arc<Modules>>> = Mutex::new(BTreeMap::new());
        let mut known = KNOWN.lock();
        if let Some(modules) = known.get(tree) {
            return Ok(Arc::clone(modules));
        }
        let listing = cache::cached_or_derive(tree, || list_module_paths(tree))?;
        let paths = listing.split_terminator('\0').map(Path::new);
        let files = paths
            .filter_map(|path| Some((name(path)?, tree.join(path))))
            .collect();
        let text = fs::read_to_string(tree.join(BUILT_IN)).unwrap_or_default();
        let built_in = text.lines().filter_map(|line| name(Path::new(line)));
        let built_in = built_in.collect();
        let modules = Arc::new(Self { files, built_in });
        known.insert(tree.to_path_buf(), Arc::clone(&modules));
        Ok(modules)
    }

    /// Returns a copy in which the files in `own` add or override modules.
    pub(super) fn with_extra_modules(&self, own: &[PathBuf]) -> Self {
        let mut files = self.files.clone();
        files.extend(
            own.iter()
                .filter_map(|file| Some((name(file)?, file.clone()))),
        );
        let built_in = self.built_in.clone();
        Self { files, built_in }
    }

    /// The files of the named modules and their dependencies, in load order. Built-in modules are
    /// skipped.
    pub(super) fn with_dependencies(&self, names: &[&str]) -> Result<Vec<PathBuf>> {
        let mut ordered = Vec::new();
        for name in names {
            self.append_in_load_order(name, &mut ordered)?;
        }
        Ok(ordered)
    }

    /// Whether the kernel has a module, as a file or built in.
    pub(super) fn has(&self, name: &str) -> bool {
        let name = normalize_name(name);
        self.files.contains_key(&name) || self.built_in.contains(&name)
    }

    fn append_in_load_order(&self, name: &str, ordered: &mut Vec<PathBuf>) -> Result<()> {
        let name = normalize_name(name);
        let Some(path) = self.files.get(&name) else {
            return match self.built_in.contains(&name) {
                true => Ok(()),
                false => Err(Error::missing(
                    format!("this kernel has no module {name}"),
                    missing_module_advice(&name),
                )),
            };
        };
        if ordered.contains(path) {
            return Ok(());
        }
        let list =
            cache::cached_or_derive(path, || Ok(dependencies(&read(path).at(path)?).join(",")))?;
        for needed in list.split_terminator(',') {
            self.append_in_load_order(needed, ordered)?;
        }
        ordered.push(path.clone());
        Ok(())
    }
}

/// Returns the relative paths of all modules in `tree`, each terminated by a NUL.
fn list_module_paths(tree: &Path) -> Result<String> {
    let mut listing = String::new();
    let mut skipped = SkippedFiles::default();
    let mut open = vec![tree.to_path_buf()];
    while let Some(dir) = open.pop() {
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if dir == tree => {
                return Err(error).at(&dir);
            }
            // A build tree may contain directories that this user cannot read.
            Err(_) => continue,
        };
        for entry in entries.flatten() {
            let path = entry.path();
            // Do not follow directory symlinks, which may leave the tree.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                open.push(path);
            } else if name(&path).is_some() {
                let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
                if is_file || !skipped.add_if_dangling(&path) {
                    listing += &path.strip_prefix(tree).unwrap_or(&path).to_string_lossy();
                    listing.push('\0');
                }
            }
        }
    }
    skipped.warn();
    Ok(listing)
}

/// The module name for `file`, if it is a kernel module.
pub fn name(file: &Path) -> Option<String> {
    let name = file.file_name()?.to_str()?;
    let packings = ["", ".xz", ".zst", ".gz"];
    let mut names = packings.iter().filter_map(|packing| {
        let name = name.strip_suffix(packing)?;
        name.strip_suffix(".ko")
    });
    names.next().map(normalize_name)
}

/// Reads and decompresses a module, since the kernel may not support compressed modules.
pub(crate) fn read(file: &Path) -> io::Result<Vec<u8>> {
    let module = KernelImage {
        name: file.display().to_string(),
        bytes: fs::read(file)?,
    };
    Ok(module.decompressed().map_err(io::Error::other)?.bytes)
}

/// The modules that a module needs.
pub(crate) fn dependencies(module: &[u8]) -> Vec<String> {
    let needed = modinfo_values(module, "depends").into_iter().next();
    let needed = needed.unwrap_or_default();
    let names = needed.split(',').filter(|name| !name.is_empty());
    names.map(normalize_name).collect()
}

/// All values of `field` in the module's modinfo.
pub(crate) fn modinfo_values(module: &[u8], field: &str) -> Vec<String> {
    let prefix = format!("{field}=");
    let values = memchr::memmem::find_iter(module, &prefix)
        .filter(|&at| at == 0 || module[at - 1] == 0)
        .filter_map(|at| module[at + prefix.len()..].split(|&byte| byte == 0).next());
    values
        .map(|value| String::from_utf8_lossy(value).into_owned())
        .collect()
}

/// Advice for a missing module.
fn missing_module_advice(module: &str) -> String {
    let option = OPTIONS.iter().find(|(name, _)| *name == module);
    option.map_or_else(String::new, |(_, option)| {
        format!("build it with CONFIG_{option}")
    })
}

/// Normalizes a module name, in which `-` and `_` are interchangeable.
fn normalize_name(name: &str) -> String {
    name.replace('-', "_")
}

/// The kernel config option of each module that a guest may need.
const OPTIONS: [(&str, &str); 13] = [
    ("virtiofs", "VIRTIO_FS"),
    ("virtio_pci", "VIRTIO_PCI"),
    ("virtio_blk", "VIRTIO_BLK"),
    ("virtio_net", "VIRTIO_NET"),
    ("virtio_console", "VIRTIO_CONSOLE"),
    ("virtio_rng", "HW_RANDOM_VIRTIO"),
    ("virtio_balloon", "VIRTIO_BALLOON"),
    ("9pnet_virtio", "NET_9P_VIRTIO"),
    ("9p", "9P_FS"),
    ("e1000", "E1000"),
    ("sd_mod", "BLK_DEV_SD"),
    ("ata_piix", "ATA_PIIX"),
    ("kvm_amd", "KVM_AMD"),
];

/// The file that lists built-in modules.
pub(crate) const BUILT_IN: &str = "modules.builtin";

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write;

    fn module(name: &str, needs: &str) -> Vec<u8> {
        format!("\x7fELF\0license=GPL\0depends={needs}\0name={name}\0").into_bytes()
    }

    #[test]
    fn builtin_modules_need_no_files() {
        let tree = tempfile::tempdir().unwrap();
        let list = tree.path().join(BUILT_IN);
        fs::write(list, "kernel/fs/ext4/ext4.ko\nkernel/lib/a-b.ko\n").unwrap();
        let modules = Modules::scan_tree(tree.path()).unwrap();
        assert!(modules.has("ext4") && modules.has("a_b") && !modules.has("xfs"));
        assert!(
            modules
                .with_dependencies(&["ext4", "a-b"])
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn module_name_ignores_compression_suffix() {
        let name = |file| name(Path::new(file));
        for file in ["a-b.ko", "a-b.ko.xz", "x/a_b.ko.zst", "/a-b.ko.gz"] {
            assert_eq!(name(file).as_deref(), Some("a_b"), "{file}");
        }
        assert_eq!(name("modules.order"), None);
    }

    #[test]
    fn modules_are_ordered_after_their_dependencies() {
        let tree = tempfile::tempdir().unwrap();
        let dir = tree.path().join("kernel/drivers");
        fs::create_dir_all(&dir).unwrap();
        for (name, needs) in [("top", "left,right-hand"), ("left", "base")] {
            fs::write(dir.join(format!("{name}.ko")), module(name, needs)).unwrap();
        }
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(&module("right_hand", "base")).unwrap();
        let packed = packed.finish().unwrap();
        fs::write(tree.path().join("right_hand.ko.gz"), packed).unwrap();
        fs::write(dir.join("base.ko"), module("base", "")).unwrap();
        let modules = Modules::scan_tree(tree.path()).unwrap();
        let found = modules.with_dependencies(&["top", "base"]).unwrap();
        let names: Vec<_> = found.iter().filter_map(|path| name(path)).collect();
        assert_eq!(names, ["base", "left", "right_hand", "top"]);
        assert_eq!(read(&found[2]).unwrap(), module("right_hand", "base"));
        let error = modules.with_dependencies(&["e1000"]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "this kernel has no module e1000: build it with CONFIG_E1000"
        );
    }
}
