//! Names the kernel that would accept a module which the guest's kernel has rejected.

use std::path::PathBuf;

use super::Session;
use crate::description::{ChosenKernel, Description};
use crate::invocation::warn;
use crate::module_files::{self, ModuleFile};

const REBUILD: &str = "build it with the headers of \"softmetal kernels --headers [VERSION]\"";

impl Session {
    pub(super) fn warn_if_module_does_not_fit(&self, guest: &Description) {
        let Some(name) = self.kernel_log.rejected_modules.first() else {
            return;
        };
        let running = guest.kernel.as_ref().and_then(ChosenKernel::release);
        let shares = guest.files.dirs.iter().map(|dir| &dir.path);
        let named = guest.files.root.iter().flat_map(|root| &root.named);
        let places: Vec<PathBuf> = named.chain(shares).cloned().collect();
        let mut modules = module_files::search(&places, Some(name));
        warn(
            match modules.find(|module| Some(&*module.release) != running) {
                Some(ModuleFile { path, release }) => format!(
                    "{path:?} is built for {release}, not for {}: pass -k {}, or {REBUILD}",
                    running.unwrap_or("this kernel"),
                    kernel_option(&release)
                ),
                None => format!(
                    "the module {name} does not fit this kernel: pass the version that \"modinfo -F vermagic\" prints to -k, or {REBUILD}"
                ),
            },
        );
    }
}

/// The value of `-k` that boots `release`. Only the distribution's usual flavour has a version.
fn kernel_option(release: &str) -> String {
    let image = PathBuf::from(format!("/boot/vmlinuz-{release}"));
    let version = ["-amd64", "-generic"]
        .iter()
        .find_map(|flavour| release.strip_suffix(flavour));
    match version.filter(|version| version.ends_with(|last: char| last.is_ascii_digit())) {
        Some(version) => version.split('+').next().unwrap_or(version).to_owned(),
        None if image.exists() => image.display().to_string(),
        None => "with the bzImage of that build".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_is_turned_into_a_value_of_the_option() {
        for (release, value) in [
            ("6.1.0-60-amd64", "6.1.0-60"),
            ("6.12.122+deb12-amd64", "6.12.122"),
            ("6.8.0-45-generic", "6.8.0-45"),
            ("6.0.0-9-rt-amd64", "with the bzImage of that build"),
            ("6.0.0-rc1+", "with the bzImage of that build"),
        ] {
            assert_eq!(kernel_option(release), value);
        }
    }
}
