//! The reasons to boot the distribution's own kernel instead of the default one.

use std::path::{Path, PathBuf};

use super::{Config, Profile, ShareProtocol};
use crate::module_files::{self, ModuleFile, module_name};

/// The version to boot without `--kernel`. Its multi-size huge pages avoid most page faults.
pub(crate) const DEFAULT_KERNEL: &str = "6.12";

impl Config {
    pub(crate) fn distribution_kernel_reason(&self) -> Option<String> {
        let reasons = [
            (
                self.profile() == Profile::Deterministic,
                "deterministic runs keep the distribution's kernel",
            ),
            (
                self.payload.write_initrd.is_some(),
                "--write-initrd is for the distribution's kernel",
            ),
            (
                !self.has_full_setup(),
                "the minimal setup keeps the distribution's kernel",
            ),
            (
                self.state.is_recorded() || self.state.gdb.is_some(),
                "--record and --gdb keep the distribution's kernel",
            ),
            (
                self.storage.share_protocol == Some(ShareProtocol::P9Mmap),
                "the default can lose writes with 9p-mmap",
            ),
        ];
        let reason = reasons.iter().find(|(applies, _)| *applies);
        let reason = reason.map(|(_, reason)| (*reason).to_owned());
        reason.or_else(|| self.payload.module_reason.clone())
    }

    /// Keeps commands working that load a module for the distribution's kernel without `-k`, as
    /// released versions allow. This must see the command before the environment is added to it.
    pub(super) fn with_module_reason(mut self) -> Self {
        if self.payload.kernel().is_some() {
            return self;
        }
        let command = self.program.command.iter().filter_map(|text| text.to_str());
        let named = named_modules(command.chain(self.program.run.as_deref()));
        if !named.is_empty() {
            let shares = self.shared_dirs().into_iter().flatten().map(|dir| dir.path);
            let dirs: Vec<_> = [".".into()].into_iter().chain(shares).collect();
            self.payload.module_reason = module_reason(&named, &dirs, "/lib/modules".as_ref());
        }
        self
    }
}

fn named_modules<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<&'a Path> {
    let is_separator = |c: char| c.is_whitespace() || "\"'`;&|()<>=,".contains(c);
    let words = texts.flat_map(|text| text.split(is_separator).chain([text]));
    words
        .map(Path::new)
        .filter(|word| module_name(word).is_some())
        .collect()
}

/// Decides by the files that the words in `named` can mean, so that spelling does not matter.
fn module_reason(named: &[&Path], dirs: &[PathBuf], installed: &Path) -> Option<String> {
    let is_default = |release: &str| release.starts_with(&format!("{DEFAULT_KERNEL}."));
    let exact = named
        .iter()
        .flat_map(|path| dirs.iter().map(move |dir| dir.join(path)));
    let mut modules: Vec<_> = exact.filter_map(ModuleFile::read).collect();
    if modules.is_empty() {
        for name in named.iter().filter_map(|path| module_name(path)) {
            let is_pattern = name.is_empty() || name.contains(['*', '?', '[', '$', '}']);
            modules.extend(module_files::search(dirs, (!is_pattern).then_some(&name)));
        }
    }
    if let Some(ModuleFile { path, release }) = modules.first() {
        let fits = modules.iter().any(|module| is_default(&module.release));
        return (!fits).then(|| format!("{} is built for {release}", path.display()));
    }
    // The command may build its module, with headers that are installed on the host.
    let trees = installed.read_dir().ok()?.flatten();
    let headers: Vec<_> = trees
        .filter(|tree| tree.path().join("build").exists())
        .collect();
    let fits = headers
        .iter()
        .any(|tree| is_default(&tree.file_name().to_string_lossy()));
    (!headers.is_empty() && !fits).then(|| {
        let module = named[0].display();
        format!("{module} is not built yet, and the installed headers are not the default's")
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;

    #[test]
    fn options_that_keep_the_distribution_kernel_give_their_reason() {
        let reason = |line: &str| {
            let config = Config::from_line(line);
            config
                .with_setup_defaults()
                .unwrap()
                .distribution_kernel_reason()
        };
        for line in ["run -- x", "run --run x", "run --run x --save s"] {
            assert_eq!(reason(line), None, "{line}");
        }
        for (line, expected) in [
            ("run --icount --setup full", "deterministic"),
            ("count -- x", "deterministic"),
            ("races -- x", "deterministic"),
            ("run --record r", "--record"),
            ("run --gdb 1", "--gdb"),
            ("run --setup minimal", "minimal"),
            ("run --write-initrd i --setup full", "--write-initrd"),
        ] {
            assert!(reason(line).unwrap().contains(expected), "{line}");
        }
    }

    fn reason_in(top: &Path, script: &str) -> Option<String> {
        module_reason(
            &named_modules([script].into_iter()),
            &[top.into()],
            &top.join("installed"),
        )
    }

    #[test]
    fn spelling_of_a_module_path_does_not_change_the_kernel() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("driver")).unwrap();
        for (release, is_default) in [("6.12.9-amd64", true), ("6.1.0-9-amd64", false)] {
            let module = format!("\0vermagic={release} SMP");
            fs::write(top.path().join("driver/m.ko"), &module).unwrap();
            let file = fs::File::create(top.path().join("driver/z.ko.gz")).unwrap();
            let mut packed = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
            packed.write_all(module.as_bytes()).unwrap();
            packed.finish().unwrap();
            for script in [
                "insmod driver/m.ko",
                "cd driver && insmod m.ko",
                "insmod driver/*.ko",
                "insmod \"$PWD\"/driver/${name}.ko",
                "insmod /mnt/driver/m.ko",
                "insmod driver/z.ko.gz",
            ] {
                let names_release =
                    reason_in(top.path(), script).map(|text| text.ends_with(release));
                assert_eq!(names_release, (!is_default).then_some(true), "{script}");
            }
        }
    }

    #[test]
    fn module_that_the_command_builds_follows_the_installed_headers() {
        let top = tempfile::tempdir().unwrap();
        for (dir, is_default) in [
            ("6.1.0-9-amd64/kernel", true),
            ("6.1.0-9-amd64/build", false),
            ("6.12.9-amd64/build", true),
        ] {
            fs::create_dir_all(top.path().join("installed").join(dir)).unwrap();
            let reason = reason_in(top.path(), "make && insmod m.ko");
            assert_eq!(reason.is_none(), is_default, "{dir}");
        }
    }
}
