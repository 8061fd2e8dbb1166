//! On-demand modules, and the index files through which `modprobe` finds them.

use std::collections::HashMap;
use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};

use super::archive::{Archive, FILE};
use crate::debian::{modules, release_of_build};

/// Adds `drivers`, in which each module must follow its dependencies.
pub(super) fn add_drivers(archive: &mut Archive, drivers: &[PathBuf]) -> io::Result<()> {
    let Some(tree) = drivers.first().and_then(|driver| guest_module_dir(driver)) else {
        return Ok(());
    };
    let (mut needs, mut aliases) = (String::new(), String::new());
    // Try the common case first, since each attempt loads a module.
    let mut systems = "ext4\n".to_owned();
    let mut known: HashMap<String, Vec<String>> = HashMap::new();
    for driver in drivers {
        let Some(name) = modules::name(driver) else {
            continue;
        };
        let module = modules::read(driver)?;
        // List the transitive dependencies in reverse load order, because modprobe starts at the
        // end of the line.
        let mut before: Vec<String> = Vec::new();
        for needed in modules::dependencies(&module) {
            let deeper = known.get(&needed).into_iter().flatten().cloned();
            for one in deeper.rev().chain([needed]) {
                if !before.contains(&one) {
                    before.push(one);
                }
            }
        }
        before.reverse();
        let files: String = before.iter().map(|name| format!(" {name}.ko")).collect();
        let _ = writeln!(needs, "{name}.ko:{files}");
        for alias in modules::modinfo_values(&module, "alias") {
            // Skip hardware aliases, which are for udev.
            if !alias.contains(':') {
                let _ = writeln!(aliases, "alias {alias} {name}");
            }
            let system = alias.strip_prefix("fs-");
            if let Some(system) = system.filter(|name| !name.starts_with("ext")) {
                let _ = writeln!(systems, "{system}");
            }
        }
        archive.add_with_parents(&format!("{tree}/{name}.ko"), FILE, &module)?;
        known.insert(name, before);
    }
    archive.add(&format!("{tree}/modules.dep"), FILE, needs.as_bytes())?;
    archive.add(&format!("{tree}/modules.alias"), FILE, aliases.as_bytes())?;
    // The file system types that busybox's `mount` tries without `-t`.
    archive.add("etc/filesystems", FILE, systems.as_bytes())
}

/// Derives `lib/modules/RELEASE` from a module's host path.
fn guest_module_dir(driver: &Path) -> Option<String> {
    let release = driver.ancestors().skip(1).find_map(|dir| {
        let installed = dir.parent()?.ends_with("lib/modules");
        match installed {
            true => Some(dir.file_name()?.to_string_lossy().into_owned()),
            false => release_of_build(dir),
        }
    })?;
    Some(format!("lib/modules/{release}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cpio::newc;
    use std::fs;

    #[test]
    fn modules_dep_lists_load_order() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("lib/modules/6.1-x/kernel/fs");
        fs::create_dir_all(&dir).unwrap();
        let drivers = [
            ("ring", ""),
            ("virtio", "ring"),
            ("pci", "ring,virtio"),
            ("xfs", "pci"),
        ];
        let drivers = drivers.map(|(name, needs)| {
            let file = dir.join(format!("{name}.ko"));
            let module = format!("\0depends={needs}\0alias=fs-{name}\0alias=pci:v01*\0");
            fs::write(&file, module).unwrap();
            file
        });
        let mut archive = Archive::default();
        add_drivers(&mut archive, &drivers).unwrap();
        let mut rest = io::Cursor::new(archive.finish().unwrap());
        let mut found = HashMap::new();
        loop {
            let mut reader = newc::Reader::new(rest).unwrap();
            if reader.entry().is_trailer() {
                break;
            }
            let name = reader.entry().name().to_owned();
            let mut text = String::new();
            io::Read::read_to_string(&mut reader, &mut text).unwrap();
            found.insert(name, text);
            rest = reader.finish().unwrap();
        }
        let needs = "ring.ko:\nvirtio.ko: ring.ko\npci.ko: virtio.ko ring.ko\nxfs.ko: pci.ko virtio.ko ring.ko\n";
        assert_eq!(found["lib/modules/6.1-x/modules.dep"], needs);
        let aliases = &found["lib/modules/6.1-x/modules.alias"];
        assert!(
            aliases.contains("alias fs-xfs xfs\n") && !aliases.contains("pci:"),
            "{aliases}"
        );
        assert_eq!(found["etc/filesystems"], "ext4\nring\nvirtio\npci\nxfs\n");
    }
}
