//! A 9p export as the guest's root file system.

use linux_guests::debian;
use linux_guests::initramfs::{Addressing, RamDisk, SharedRoot};
use qemu_compat::QemuSettings;

use crate::description::CustomKernel;

/// Builds an initramfs that mounts a 9p root. Distribution kernels have those drivers as modules,
/// and would panic without it.
pub(crate) fn build_initramfs(qemu: &QemuSettings, kernel: &CustomKernel) -> Option<Vec<u8>> {
    let root = shared_root(&kernel.command_line)?;
    if !qemu.dirs.iter().any(|dir| dir.tag == root.tag) {
        return None;
    }
    // Build no initramfs if the kernel's modules cannot be found, since loading them is its only
    // purpose.
    let files = debian::beside(&kernel.image, None).ok()?;
    let needed = files.modules(&DRIVERS).ok()?;
    let wanted = files.modules_if_any(&["virtio_console"]).ok()?;
    let modules = [needed, wanted].concat();
    if modules.is_empty() {
        return None;
    }
    let busybox = std::fs::read(&files.busybox).ok()?;
    let disk = RamDisk::new(&busybox, Addressing::Manual);
    let disk = disk.with_disk(&modules).with_shared_root(Some(&root));
    disk.build().ok()
}

/// Extracts a 9p root from the kernel command line.
fn shared_root(command_line: &str) -> Option<SharedRoot> {
    // As in the kernel, double quotes protect spaces, and the words after `--` belong to init.
    let mut is_quoted = false;
    let words = command_line.split(|character: char| {
        is_quoted ^= character == '"';
        character.is_whitespace() && !is_quoted
    });
    let words: Vec<_> = words.take_while(|word| *word != "--").collect();
    let value = |name: &str| {
        let mut values = words
            .iter()
            .filter_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        Some(values.next_back()?.trim_matches('"'))
    };
    (value("rootfstype") == Some("9p")).then(|| SharedRoot {
        tag: value("root").unwrap_or("/dev/root").to_owned(),
        options: value("rootflags").unwrap_or("trans=virtio").to_owned(),
        init: value("init").unwrap_or("/sbin/init").to_owned(),
    })
}

const DRIVERS: [&str; 3] = ["virtio_pci", "9pnet_virtio", "9p"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_9p_root_from_cmdline() {
        let line =
            r#"rootfstype=9p rootflags=trans=virtio,cache=mmap init="/my init" panic=-1 -- init=b"#;
        let root = SharedRoot {
            tag: "/dev/root".into(),
            options: "trans=virtio,cache=mmap".into(),
            init: "/my init".into(),
        };
        assert_eq!(shared_root(line), Some(root));
        assert_eq!(shared_root("root=/dev/vda"), None);
    }
}
