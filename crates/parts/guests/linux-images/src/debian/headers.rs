//! The headers and build tools that a kernel's external modules need.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::apt::Apt;
use super::{Files, release, suites};
use crate::error::ErrorContext;
use crate::{Error, Result, cache, new_file, programs};

/// Where the packages expect to be installed.
const INSTALLED: &str = "/usr/src/";
/// Precedes a relocated makefile. It has no absolute path, so that the cache can move. A module
/// loads without BTF, so `pahole`, on which the packages depend, is optional.
const PRELUDE: &str = "\
usr_src := $(realpath $(dir $(lastword $(MAKEFILE_LIST)))..)
ifeq ($(shell command -v $(or $(PAHOLE),pahole)),)
$(warning modules get no BTF, because pahole is not installed)
MAKEOVERRIDES += CONFIG_DEBUG_INFO_BTF_MODULES=
endif
";
/// The compiled tools that each module's build runs. Debian wraps some of them.
const TOOLS: [&str; 5] = [
    "scripts/basic/fixdep",
    "scripts/mod/modpost",
    "scripts/mod/modpost.real-lsb-64",
    "tools/objtool/objtool",
    "tools/objtool/objtool.real-x86",
];

impl Files {
    /// Returns the directory for `make -C DIRECTORY M=$PWD modules`.
    ///
    /// The headers of a downloaded kernel are unpacked into the cache, and nothing is installed.
    /// Prints a warning if this host lacks the kernel's compiler, or cannot run its build tools.
    ///
    /// # Errors
    ///
    /// As [`obtain`](super::obtain), or if any other kernel has no build directory.
    pub fn headers(&self) -> Result<PathBuf> {
        let cache = cache::directory()?;
        let headers = match release(&self.kernel).filter(|_| self.kernel.starts_with(&cache)) {
            Some(release) => {
                let name = format!("linux-headers-{release}");
                let apt = suites::source_of(Apt::new(cache)?, &self.kernel)?;
                let headers = apt.headers_dir(&name)?.join("usr/src").join(name);
                relocate(&headers.join("Makefile"))?;
                headers
            }
            None => self.local_headers()?,
        };
        for obstacle in [missing_compiler(&headers), broken_tool(&headers)]
            .iter()
            .flatten()
        {
            log::warn!("headers: {obstacle}");
        }
        Ok(headers)
    }

    fn local_headers(&self) -> Result<PathBuf> {
        let trees = self.module_tree().into_iter();
        let mut trees = trees.flat_map(|tree| [tree.join("build"), tree]);
        trees.find(|tree| tree.join("Makefile").exists()).ok_or_else(|| {
            Error::missing(
                format!("{} has no headers on this host", self.kernel.display()),
                "install them (kernel-devel on Fedora, linux-headers on Arch), or use its build tree",
            )
        })
    }
}

/// Rewrites Debian's makefile, which includes the kernel's own by its installed path.
fn relocate(makefile: &Path) -> Result<()> {
    let text = fs::read_to_string(makefile).at(makefile)?;
    if !text.contains(&format!("include {INSTALLED}")) {
        return Ok(());
    }
    let text = PRELUDE.to_owned() + &text.replace(INSTALLED, "$(usr_src)/");
    new_file::publish(makefile, text.as_bytes()).at(makefile)
}

fn missing_compiler(headers: &Path) -> Option<String> {
    let config = fs::read_to_string(headers.join(".config")).ok()?;
    let (_, version) = config.split_once("CONFIG_CC_VERSION_TEXT=\"")?;
    let name = version
        .split(' ')
        .next()
        .filter(|name| name.contains("gcc"))?;
    programs::find(name).is_none().then(|| {
        format!("this kernel's modules need {name}, which this host lacks: install it, or build in a container of the kernel's release")
    })
}

fn broken_tool(headers: &Path) -> Option<String> {
    TOOLS.iter().find_map(|tool| {
        // The dynamic loader then checks the libraries instead of running the program.
        let mut command = Command::new(headers.join(tool));
        let output = command.env("LD_TRACE_LOADED_OBJECTS", "1").output().ok()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat()).ok()?;
        let (missing, _) = text.lines().find_map(|line| line.split_once(" not found"))?;
        let missing = missing.rsplit(": ").next()?.trim_end_matches("=>").trim();
        Some(format!("this kernel's {tool} needs {missing}, which this host lacks: install it, or build in a container of the kernel's release"))
    })
}
