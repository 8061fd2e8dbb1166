//! Builds the images in `images/`, a separate cargo workspace, and reads their ELF files.

use std::env;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use machine::kernel::KernelImage;
use object::{Object, ObjectSymbol, SymbolKind};

/// If this environment variable is set, images are built without link-time optimization. They are
/// larger, but reuse the machine code of their common dependencies.
pub const NO_LTO: &str = "UNIKERNELS_NO_LTO";

/// An image with its symbols.
#[derive(Clone, Debug)]
pub struct Image {
    name: String,
    /// The file with its symbols.
    path: PathBuf,
    elf: Vec<u8>,
}

/// A function or variable in an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Symbol {
    /// The demangled name.
    pub name: String,
    /// The address in the guest.
    pub address: u64,
    /// The size in bytes.
    pub size: u64,
}

impl Image {
    /// Builds the image `name` if it is out of date, with link-time optimization (LTO) unless
    /// [`NO_LTO`] is set.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build(name: &str) -> Result<Self> {
        Self::build_for(None, name, lto_is_enabled())
    }

    /// Always builds with LTO, to measure the size and contents of an image.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_with_lto(name: &str) -> Result<Self> {
        Self::build_for(None, name, true)
    }

    /// Builds without LTO, which would remove unused code.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_without_lto(name: &str) -> Result<Self> {
        Self::build_for(None, name, false)
    }

    /// Builds a static Linux executable as a baseline, and returns its bytes.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_for_linux(name: &str) -> Result<Vec<u8>> {
        Ok(Self::build_for(Some("x86_64-unknown-linux-gnu"), name, lto_is_enabled())?.elf)
    }

    /// An explicit target `triple` keeps the static-linking flags away from build scripts.
    fn build_for(triple: Option<&str>, name: &str, has_lto: bool) -> Result<Self> {
        let directory = if has_lto {
            "images"
        } else {
            "images-without-lto"
        };
        let target = target_directory()?.join(directory);
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("images");
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut built = Command::new(&cargo)
            .args(["build", "--release", "--locked", "--package", name])
            .args(triple.map(|triple| format!("--target={triple}")))
            .arg("--manifest-path")
            .arg(workspace.join("Cargo.toml"))
            .arg("--target-dir")
            .arg(&target)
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
        let path = target.join(triple.unwrap_or("")).join("release").join(name);
        let elf = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let name = name.to_owned();
        Ok(Self { name, path, elf })
    }

    /// The loadable image, stripped of symbols and section headers.
    ///
    /// # Errors
    ///
    /// When the image is not a 64-bit ELF file.
    pub fn kernel(&self) -> Result<KernelImage> {
        Ok(KernelImage {
            name: self.name.clone(),
            bytes: stripped(&self.elf)?,
        })
    }

    /// The image's functions and variables, sorted by address.
    ///
    /// # Errors
    ///
    /// When the image is not an ELF file.
    pub fn symbols(&self) -> Result<Vec<Symbol>> {
        let file = object::File::parse(&*self.elf)?;
        let named = file.symbols().filter(|symbol| {
            matches!(symbol.kind(), SymbolKind::Text | SymbolKind::Data) && symbol.size() > 0
        });
        let mut symbols: Vec<_> = named
            .map(|symbol| Symbol {
                name: format!(
                    "{:#}",
                    rustc_demangle::demangle(symbol.name().unwrap_or(""))
                ),
                address: symbol.address(),
                size: symbol.size(),
            })
            .collect();
        symbols.sort_by_key(|symbol| symbol.address);
        Ok(symbols)
    }

    /// The source location of the last fault on the guest's console, whose address follows " at
    /// 0x". `None` if there is no fault, or `addr2line` is missing.
    #[must_use]
    pub fn place_in(&self, console: &str) -> Option<String> {
        let (_, rest) = console.rsplit_once(" at 0x")?;
        let digits = rest.find(|digit: char| !digit.is_ascii_hexdigit())?;
        let found = Command::new("addr2line")
            .args([
                "--demangle",
                "--functions",
                "--inlines",
                "--pretty-print",
                "--exe",
            ])
            .args([self.path.as_os_str(), rest[..digits].as_ref()])
            .output()
            .ok()?;
        let found = String::from_utf8(found.stdout).ok()?;
        // The innermost frame comes first; frames of the standard library are skipped.
        let places = found
            .lines()
            .map(|line| line.trim_start_matches(" (inlined by) "));
        let mut own = places.filter(|line| !line.contains("/rustc/") && !line.contains("??"));
        own.next().map(str::to_owned)
    }
}

fn lto_is_enabled() -> bool {
    env::var_os(NO_LTO).is_none()
}

/// Collects cargo's output. If cargo starts to compile, prints a note to explain the wait.
fn collect_build_output(name: &str, stderr: Option<ChildStderr>) -> Result<String> {
    let (mut printed, mut is_announced) = (String::new(), false);
    for line in BufReader::new(stderr.context("cannot read cargo's output")?).lines() {
        let line = line?;
        if !is_announced && line.trim_start().starts_with("Compiling") {
            eprintln!("building the image {name}, which the next run finds built ...");
            is_announced = true;
        }
        printed += &line;
        printed.push('\n');
    }
    Ok(printed)
}

/// Truncates an ELF file after its last segment, and drops its section table.
fn stripped(elf: &[u8]) -> Result<Vec<u8>> {
    let u16_at = |at: usize| Some(u16::from_le_bytes(elf.get(at..at + 2)?.try_into().ok()?));
    let u64_at = |at: usize| Some(u64::from_le_bytes(elf.get(at..at + 8)?.try_into().ok()?));
    let end = || {
        let headers = usize::try_from(u64_at(32)?).ok()?;
        let count = usize::from(u16_at(56)?);
        let ends = (0..count).map(|index| {
            let header = headers.checked_add(index * PROGRAM_HEADER)?;
            u64_at(header + 8)?.checked_add(u64_at(header + 32)?)
        });
        let end = ends.collect::<Option<Vec<_>>>()?.into_iter().max()?;
        usize::try_from(end).ok()
    };
    ensure!(elf.starts_with(b"\x7fELF\x02"), "no 64-bit ELF file");
    let end = end().filter(|&end| (ELF_HEADER..=elf.len()).contains(&end));
    let mut bytes = elf[..end.context("its segments are not in the file")?].to_vec();
    // Clears `e_shoff`, then `e_shentsize`, `e_shnum` and `e_shstrndx`.
    bytes[40..48].fill(0);
    bytes[58..64].fill(0);
    Ok(bytes)
}

/// The cargo target directory that contains this program, or else a temporary one.
fn target_directory() -> Result<PathBuf> {
    let program = env::current_exe()?;
    let target = program
        .ancestors()
        .find(|path| path.join("CACHEDIR.TAG").exists());
    Ok(target.map_or_else(|| env::temp_dir().join("softmetal"), Path::to_path_buf))
}

const ELF_HEADER: usize = 64;
const PROGRAM_HEADER: usize = 56;
