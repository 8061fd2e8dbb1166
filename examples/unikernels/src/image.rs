//! Builds the images in `images/`, a separate cargo workspace.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::Result;
use machine::kernel::KernelImage;
use unikernel_image::Builder;
pub use unikernel_image::Symbol;

/// If this environment variable is set, images are built without link-time optimization. They are
/// larger, but reuse the machine code of their common dependencies.
pub const NO_LTO: &str = "UNIKERNELS_NO_LTO";

/// An image with its symbols.
#[derive(Clone, Debug)]
pub struct Image {
    name: String,
    built: unikernel_image::Image,
}

impl Image {
    /// Builds the image `name` if it is out of date, with link-time optimization (LTO) unless
    /// [`NO_LTO`] is set.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build(name: &str) -> Result<Self> {
        Self::new(name, lto_is_enabled())
    }

    /// Always builds with LTO, to measure the size and contents of an image.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_with_lto(name: &str) -> Result<Self> {
        Self::new(name, true)
    }

    /// Builds without LTO, which would remove unused code.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_without_lto(name: &str) -> Result<Self> {
        Self::new(name, false)
    }

    /// Builds a static Linux executable as a baseline, and returns its bytes.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_for_linux(name: &str) -> Result<Vec<u8>> {
        Ok(builder(lto_is_enabled())?
            .for_linux()
            .build(name)?
            .into_bytes())
    }

    fn new(name: &str, has_lto: bool) -> Result<Self> {
        let built = builder(has_lto)?.build(name)?;
        let name = name.to_owned();
        Ok(Self { name, built })
    }

    /// The loadable image, stripped of symbols and section headers.
    ///
    /// # Errors
    ///
    /// When the image is not a 64-bit ELF file.
    pub fn kernel(&self) -> Result<KernelImage> {
        Ok(KernelImage {
            name: self.name.clone(),
            bytes: self.built.stripped()?,
        })
    }

    /// The image's functions and variables, sorted by address.
    ///
    /// # Errors
    ///
    /// When the image is not an ELF file.
    pub fn symbols(&self) -> Result<Vec<Symbol>> {
        self.built.symbols()
    }

    /// The source location of the last fault on the guest's console, whose address follows " at
    /// 0x". `None` if there is no fault, or `addr2line` is missing.
    #[must_use]
    pub fn place_in(&self, console: &str) -> Option<String> {
        self.built.fault_location(console)
    }
}

fn lto_is_enabled() -> bool {
    env::var_os(NO_LTO).is_none()
}

fn builder(has_lto: bool) -> Result<Builder> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("images");
    let target = target_directory()?;
    Ok(match has_lto {
        true => Builder::new(workspace, target.join("images")),
        false => Builder::new(workspace, target.join("images-without-lto")).without_lto(),
    })
}

/// The cargo target directory that contains this program, or else a temporary one.
fn target_directory() -> Result<PathBuf> {
    let program = env::current_exe()?;
    let target = program
        .ancestors()
        .find(|path| path.join("CACHEDIR.TAG").exists());
    Ok(target.map_or_else(|| env::temp_dir().join("softmetal"), Path::to_path_buf))
}
