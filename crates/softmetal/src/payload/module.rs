//! The files that the loader passes to a kernel.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use machine::kernel;

/// A boot module. For Linux, the first is the initramfs.
#[derive(Debug)]
pub(super) struct Module {
    pub(super) bytes: Vec<u8>,
    pub(super) text: String,
}

impl Module {
    /// Parses `PATH ARGUMENTS`. The path ends at the first space where it names an existing file.
    pub(super) fn read(text: &OsStr) -> anyhow::Result<Self> {
        let text = text.as_bytes();
        let path = |end: usize| Path::new(OsStr::from_bytes(&text[..end]));
        let ends = (0..text.len()).filter(|at| text[*at] == b' ');
        let mut ends = ends.chain([text.len()]);
        let is_file = |end: &usize| path(*end).metadata().is_ok_and(|file| !file.is_dir());
        let end = ends.clone().find(is_file).or_else(|| ends.next());
        let end = end.unwrap_or_default();
        // Start the command line with the path, because the kernel treats the first word as the
        // module's name.
        let name = path(end).to_string_lossy().replace(' ', "_");
        Ok(Self {
            bytes: kernel::read_file(path(end))?,
            text: name + &String::from_utf8_lossy(&text[end..]),
        })
    }

    /// Reads `--initrd`. As in QEMU, its command line is its path, unless that has control
    /// characters.
    pub(super) fn custom_initrd(path: &Path) -> anyhow::Result<Self> {
        let text = path.display().to_string();
        let mut module = Self::initrd(kernel::read_file(path)?);
        if !text.contains(char::is_control) {
            module.text = text;
        }
        Ok(module)
    }

    pub(super) fn initrd(bytes: Vec<u8>) -> Self {
        let text = "initrd".to_owned();
        Self { bytes, text }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_path_may_contain_spaces() {
        let dir = tempfile::tempdir().unwrap();
        let [short, long] = ["mein", "mein Kern.bz"].map(|name| dir.path().join(name));
        std::fs::write(&long, "kernel").unwrap();
        std::fs::create_dir(&short).unwrap();
        let read =
            |path: &Path, rest: &str| Module::read(format!("{}{rest}", path.display()).as_ref());
        let module = read(&long, " console=hvc0").unwrap();
        assert_eq!(module.bytes, b"kernel");
        assert!(module.text.ends_with("/mein_Kern.bz console=hvc0"));
        assert_eq!(read(&long, "").unwrap().bytes, b"kernel");
        std::fs::remove_dir(&short).unwrap();
        std::fs::write(&short, "other").unwrap();
        assert_eq!(read(&long, "").unwrap().bytes, b"other", "as ever");
        let error = read(&dir.path().join("none"), " x y").err().unwrap();
        assert!(format!("{error:#}").contains("/none"), "{error:#}");
    }
}
