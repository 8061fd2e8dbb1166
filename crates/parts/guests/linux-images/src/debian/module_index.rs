//! Builds the index files that `modprobe` needs. Kernel packages do not include them, and the host
//! may lack `depmod`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::{self, File};
use std::io;
use std::io::ErrorKind::{Other, PermissionDenied};
use std::path::{Path, PathBuf};

use durable_files::FileLock;
use object::{Object, ObjectSection, ReadCache, ReadRef};

use super::modules::{self, Modules};
use super::{Files, kmod, release_of_build};
use crate::error::ErrorContext;
use crate::skipped::SkippedFiles;
use crate::{Result, cache, new_file};

/// Drivers for physical hardware: half of a distribution's modules, and slow to unpack.
const NOT_INDEXED: [&str; 8] = [
    "drivers/gpu",
    "drivers/infiniband/hw",
    "drivers/media",
    "drivers/net/ethernet",
    "drivers/net/wireless",
    "drivers/staging",
    "sound/pci",
    "sound/soc",
];
/// The index format's version. Increment it whenever the index's contents change.
const FORMAT: u32 = 1;
/// Lines of `PATH MAJOR MINOR`.
const DEVICES: &str = "devices";

/// A cached index of a kernel's modules, for
/// [`RamDisk::with_module_index`](crate::initramfs::RamDisk::with_module_index).
#[derive(Clone, Debug)]
pub struct ModuleIndex {
    pub(crate) release: String,
    pub(crate) directory: PathBuf,
    pub(crate) tree: PathBuf,
    /// Character devices that load their module when opened: path below `/dev`, major, minor.
    pub(crate) devices: Vec<(String, u32, u32)>,
}

impl ModuleIndex {
    /// Where the index expects the tree of modules, below the initramfs's root.
    pub(crate) const TREE: &str = "module-tree";
    /// Configuration that makes kmod's `modprobe` call [`MODPROBE`](Self::MODPROBE).
    pub(crate) const KMOD_CONFIG: &str = "kmod.conf";
    /// The command that runs the initramfs's `modprobe` from another root.
    const MODPROBE: &str = "/proc/1/root/bin/busybox chroot /proc/1/root modprobe";
    /// The kernel's configuration, in the [`installation`](Self::installation).
    pub(crate) const CONFIG: &str = "config";

    /// The directory that a guest with an overlay sees as `/lib/modules/RELEASE`.
    pub(crate) fn installation(&self) -> PathBuf {
        self.directory.join("installed")
    }

    /// The kernel's build tree, or else where [`Files::headers`] would unpack its headers.
    pub(crate) fn headers(&self) -> Option<PathBuf> {
        let built = release_of_build(&self.tree).map(|_| self.tree.clone());
        built.or_else(|| {
            self.tree.ancestors().find_map(|dir| {
                let rest = dir.file_name()?.to_str()?.strip_prefix("linux-image-")?;
                let package = dir.with_file_name(format!("linux-headers-{rest}"));
                Some(package.join(format!("usr/src/linux-headers-{}", self.release)))
            })
        })
    }
}

impl Files {
    /// Indexes the kernel's modules, unless the cache has their index. `None` if it has no modules.
    ///
    /// # Errors
    ///
    /// If the directory of modules cannot be read, or the cache cannot be written.
    pub fn module_index(&self) -> Result<Option<ModuleIndex>> {
        let Some(tree) = self.module_tree() else {
            return Ok(None);
        };
        let name = cache::short_hash(tree.as_os_str().as_encoded_bytes());
        let directory = cache::directory()?.join("modules").join(name);
        let modules = Modules::scan_tree(&tree)?;
        let times = [&self.kernel, &tree.join("modules.order")];
        let times = times.map(|file| file.metadata().and_then(|file| file.modified()).ok());
        let stamp = format!("{FORMAT} {} {times:?}", modules.files.len());
        update(&directory, "stamp", &stamp, || {
            write_index(&modules, &tree, &directory)
        })?;
        let devices = fs::read_to_string(directory.join(DEVICES)).at(&directory)?;
        let installed = || tree.file_name().unwrap_or_default().display().to_string();
        let index = ModuleIndex {
            release: release_of_build(&tree).unwrap_or_else(installed),
            directory: directory.canonicalize().at(&directory)?,
            tree: tree.canonicalize().at(&tree)?,
            devices: devices.lines().filter_map(parse_device).collect(),
        };
        // This part has its own stamp, because releases without it may use the same cache.
        let stamp = format!("{stamp} {}", index.directory.display());
        update(&directory, "installed.stamp", &stamp, || {
            kmod::install(&index, &modules, &self.kernel)
        })?;
        Ok(Some(index))
    }
}

/// Calls `write` under the lock of `directory`, unless its file `name` contains `stamp`.
fn update(
    directory: &Path,
    name: &str,
    stamp: &str,
    write: impl FnOnce() -> io::Result<()>,
) -> Result<()> {
    let stamp_file = directory.join(name);
    let is_current = || fs::read_to_string(&stamp_file).is_ok_and(|old| old == stamp);
    if !is_current() {
        fs::create_dir_all(directory).at(directory)?;
        let _lock = FileLock::acquire(&directory.join("lock")).at(directory)?;
        // Another process may have written it meanwhile.
        if !is_current() {
            write().at(directory)?;
            fs::write(&stamp_file, stamp).at(&stamp_file)?;
        }
    }
    Ok(())
}

fn parse_device(line: &str) -> Option<(String, u32, u32)> {
    let (path, numbers) = line.split_once(' ')?;
    let (major, minor) = numbers.split_once(' ')?;
    Some((path.to_owned(), major.parse().ok()?, minor.parse().ok()?))
}

struct Module {
    /// The module's path in the guest, either absolute or relative to the index.
    path: String,
    dependencies: Vec<String>,
    aliases: Vec<String>,
}

fn write_index(modules: &Modules, tree: &Path, directory: &Path) -> io::Result<()> {
    let all = read_modules(modules, tree, directory)?;
    let [mut dependencies, mut aliases, mut devices, mut kmod] = [const { String::new() }; 4];
    let modprobe = ModuleIndex::MODPROBE;
    for (name, module) in &all {
        let mut order = Vec::new();
        load_order(name, &all, &mut Vec::new(), &mut order);
        // Reverse the order, so that the module itself comes first. modprobe loads dependencies
        // from the end of the line.
        order.reverse();
        let _ = writeln!(dependencies, "{}: {}", module.path, order[1..].join(" "));
        // Skip aliases that contain a colon, which are hardware aliases for udev.
        for alias in module.aliases.iter().filter(|alias| !alias.contains(':')) {
            let _ = writeln!(aliases, "alias {alias} {name}");
        }
        let alias = |prefix| {
            module
                .aliases
                .iter()
                .find_map(|alias| alias.strip_prefix(prefix))
        };
        if let (Some(path), Some(numbers)) = (alias("devname:"), alias("char-major-")) {
            let _ = writeln!(devices, "{path} {}", numbers.replace('-', " "));
        }
        let _ = writeln!(kmod, "install {name} {modprobe} {name} $CMDLINE_OPTS");
        let _ = writeln!(kmod, "remove {name} {modprobe} -r {name}");
    }
    for name in &modules.built_in {
        let _ = writeln!(kmod, "install {name} true");
    }
    for (name, text) in [
        ("modules.dep", dependencies),
        ("modules.alias", aliases),
        (DEVICES, devices),
        (ModuleIndex::KMOD_CONFIG, kmod),
    ] {
        new_file::publish(&directory.join(name), text.as_bytes())?;
    }
    Ok(())
}

/// Appends the paths of a module's dependencies to `order`, and then its own.
fn load_order<'a>(
    name: &'a str,
    all: &'a BTreeMap<String, Module>,
    seen: &mut Vec<&'a str>,
    order: &mut Vec<&'a str>,
) {
    if let Some(module) = all.get(name).filter(|_| !seen.contains(&name)) {
        seen.push(name);
        for dependency in &module.dependencies {
            load_order(dependency, all, seen, order);
        }
        order.push(&module.path);
    }
}

fn read_modules(
    modules: &Modules,
    tree: &Path,
    directory: &Path,
) -> io::Result<BTreeMap<String, Module>> {
    let is_indexed = |file: &Path| {
        let mut parents = file.strip_prefix(tree).unwrap_or(file).ancestors();
        !parents.any(|parent| NOT_INDEXED.iter().any(|end| parent.ends_with(end)))
    };
    let indexed = modules.files.iter().filter(|(_, file)| is_indexed(file));
    let mut pending: Vec<_> = indexed.map(|(name, _)| name.clone()).collect();
    let (mut all, mut skipped) = (BTreeMap::new(), SkippedFiles::default());
    while let Some(name) = pending.pop() {
        let Some(file) = modules
            .files
            .get(&name)
            .filter(|_| !all.contains_key(&name))
        else {
            continue;
        };
        match read_module(&name, file, tree, directory) {
            Ok(module) => {
                pending.extend_from_slice(&module.dependencies);
                all.insert(name, module);
            }
            // Skip an invalid or unreadable module. Return other errors, so that a full disk does
            // not leave a partial index.
            Err(error) if matches!(error.kind(), Other | PermissionDenied) => {
                skipped.add(file, error);
            }
            Err(error) => return Err(error),
        }
    }
    skipped.warn();
    Ok(all)
}

fn read_module(name: &str, file: &Path, tree: &Path, directory: &Path) -> io::Result<Module> {
    let (path, information) = if file.extension().is_some_and(|end| end == "ko") {
        let relative = file.strip_prefix(tree).unwrap_or(file);
        let path = format!("/{}/{}", ModuleIndex::TREE, relative.display());
        (
            path,
            read_modinfo_section(&ReadCache::new(File::open(file)?))?,
        )
    } else {
        // Decompress the module on the host. Busybox cannot unpack zstd, and other formats make the
        // kernel log an error.
        let (path, unpacked) = (format!("{name}.ko"), modules::read(file)?);
        fs::write(directory.join(&path), &unpacked)?;
        (path, read_modinfo_section(&unpacked[..])?)
    };
    Ok(Module {
        path,
        dependencies: modules::dependencies(&information),
        aliases: modules::modinfo_values(&information, "alias"),
    })
}

fn read_modinfo_section<'a>(module: impl ReadRef<'a>) -> io::Result<Vec<u8>> {
    let elf = object::read::elf::ElfFile64::<object::Endianness, _>::parse(module).ok();
    let section = elf.as_ref().and_then(|elf| elf.section_by_name(".modinfo"));
    let data = section.and_then(|section| section.data().ok());
    Ok(data
        .ok_or_else(|| io::Error::other("not a kernel module"))?
        .to_vec())
}
