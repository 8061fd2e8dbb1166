//! Runs cargo on a workspace of images.

use std::env;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, Command, Stdio};

use anyhow::{Context, Result, bail};

use crate::Image;

/// Builds the packages of one workspace with its release profile.
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    workspace: PathBuf,
    target_dir: PathBuf,
    has_lto: bool,
    /// The target triple. Passing it explicitly keeps cargo from applying the static-linking flags
    /// to build scripts.
    triple: Option<&'static str>,
}

impl Builder {
    /// Creates a builder for the directory `workspace`, with cargo's output in `target_dir`.
    pub fn new(workspace: impl Into<PathBuf>, target_dir: impl Into<PathBuf>) -> Self {
        Self {
            workspace: workspace.into(),
            target_dir: target_dir.into(),
            has_lto: true,
            triple: None,
        }
    }

    /// Turns off link-time optimization. Images are larger, but reuse the machine code of their
    /// common dependencies.
    pub fn without_lto(mut self) -> Self {
        self.has_lto = false;
        self
    }

    /// Builds static Linux executables instead, for example as a baseline.
    pub fn for_linux(mut self) -> Self {
        self.triple = Some("x86_64-unknown-linux-gnu");
        self
    }

    /// Builds the package `name` if it is out of date.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build(&self, name: &str) -> Result<Image> {
        let Self {
            workspace,
            target_dir,
            has_lto,
            triple,
        } = self;
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut built = Command::new(&cargo)
            .args(["build", "--release", "--locked", "--package", name])
            .args(triple.map(|triple| format!("--target={triple}")))
            .arg("--manifest-path")
            .arg(workspace.join("Cargo.toml"))
            .arg("--target-dir")
            .arg(target_dir)
            // The host's build settings must not apply to a guest.
            .env_remove("RUSTC_WORKSPACE_WRAPPER")
            .env_remove("RUSTFLAGS")
            .env_remove("CARGO_ENCODED_RUSTFLAGS")
            .env_remove("CARGO_BUILD_TARGET")
            .env_remove("CARGO_PROFILE_RELEASE_DEBUG")
            .env(
                "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS",
                triple.map_or("", |_| "-Ctarget-feature=+crt-static"),
            )
            .envs((!has_lto).then_some(("CARGO_PROFILE_RELEASE_LTO", "off")))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("{} cannot be run", Path::new(&cargo).display()))?;
        let printed = collect_build_output(name, built.stderr.take())?;
        if !built.wait()?.success() {
            bail!("the image {name} cannot be built:\n{printed}");
        }
        let path = target_dir
            .join(triple.unwrap_or(""))
            .join("release")
            .join(name);
        let elf = std::fs::read(&path).with_context(|| path.display().to_string())?;
        Ok(Image { path, elf })
    }
}

/// Collects cargo's output. If cargo starts to compile, prints a note to explain the wait.
fn collect_build_output(name: &str, stderr: Option<ChildStderr>) -> Result<String> {
    let (mut printed, mut is_announced) = (String::new(), false);
    for line in BufReader::new(stderr.context("cannot read cargo's output")?).lines() {
        let line = line?;
        if !is_announced && line.trim_start().starts_with("Compiling") {
            log::info!(target: "progress", "building the image {name}, which the next run finds built ...");
            is_announced = true;
        }
        printed += &line;
        printed.push('\n');
    }
    Ok(printed)
}
