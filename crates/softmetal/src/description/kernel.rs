//! Chooses and obtains the Linux kernel.

use anyhow::{Context, Result, bail};
use linux_guests::output::say;
use linux_guests::{Flavour, debian, host};

use super::initramfs;
use crate::config::{Config, DEFAULT_KERNEL, GuestArg, Origin};

#[derive(Debug)]
pub(crate) struct ChosenKernel {
    pub(crate) files: debian::Files,
    /// Why this is not the default kernel, although the user has named no other.
    pub(crate) reason: Option<String>,
}

impl ChosenKernel {
    /// Locates or downloads the kernel, and busybox.
    pub(crate) fn obtain(config: &Config) -> Result<Self> {
        let net = config.network.net;
        let (files, reason) = match config.payload.origin() {
            Origin::File(kernel) => (debian::beside(kernel, net)?, None),
            Origin::Host => (host::obtain(net)?, None),
            _ if config.payload.guest == GuestArg::Embedded => {
                bail!("the embedded guest is not Linux")
            }
            Origin::Debian => return Self::default_or_distributions(config),
            Origin::DebianVersion(version) => {
                let obtain = |flavour| Ok(debian::obtain_version(version, flavour, net)?);
                (debian_kernel(config, &obtain)?, None)
            }
            Origin::HostWithoutApt => {
                let reason = "it is this host's own kernel, and Debian's needs apt";
                (host::obtain(net)?, Some(reason.to_owned()))
            }
        };
        Ok(Self { files, reason })
    }

    fn default_or_distributions(config: &Config) -> Result<Self> {
        let (net, reason) = (config.network.net, config.distribution_kernel_reason());
        let files = debian_kernel(config, &|flavour| {
            match reason {
                None => debian::obtain_preferred(DEFAULT_KERNEL, flavour, net),
                Some(_) => debian::obtain(flavour, net),
            }
            .context("cannot get Debian's packages (--guest host takes this host's own kernel)")
        })?;
        let version = files
            .version()
            .map(|(major, minor)| format!("{major}.{minor}"));
        let reason = (version.as_deref() != Some(DEFAULT_KERNEL))
            .then(|| reason.unwrap_or_else(|| format!("apt could not supply {DEFAULT_KERNEL}")));
        Ok(Self { files, reason })
    }

    /// What `uname -r` prints, if the image is named as in distributions.
    pub(crate) fn release(&self) -> Option<&str> {
        self.files
            .kernel
            .file_name()?
            .to_str()?
            .strip_prefix("vmlinuz-")
    }

    /// Tells the user about a choice that they may not expect.
    pub(crate) fn notice(&self) -> Option<String> {
        let path = self.files.kernel.to_string_lossy();
        Some(format!(
            "the kernel is {} instead of the default {DEFAULT_KERNEL}, because {}; -k chooses a kernel",
            self.release().unwrap_or(&path),
            self.reason.as_ref()?
        ))
    }
}

/// Debian's cloud kernel, unless the full one is requested or needed.
fn flavour(config: &Config) -> Flavour {
    let lacks = match config.payload.guest {
        GuestArg::Full => return Flavour::Full,
        _ if !config.storage.share.is_empty() => "9p driver, which shared directories may need",
        _ if config.devices.gpu.is_some() || config.devices.ac97 => {
            "drivers for graphics and sound"
        }
        _ => return Flavour::Cloud,
    };
    say(format_args!(
        "guest:   Debian's full kernel, since the cloud kernel has no {lacks}"
    ));
    Flavour::Full
}

/// Obtains Debian's kernel. Switches from the cloud kernel to the full kernel if a snapshot needs a
/// driver that the cloud kernel lacks.
fn debian_kernel(
    config: &Config,
    obtain: &dyn Fn(Flavour) -> Result<debian::Files>,
) -> Result<debian::Files> {
    let flavour = flavour(config);
    let files = obtain(flavour)?;
    if flavour == Flavour::Full || !config.uses_snapshot() || config.processor.icount {
        return Ok(files);
    }
    // A warm guest receives a new RNG seed with its command. Any other restored guest needs the
    // `vmgenid` driver to reseed.
    let reason = match config.program.awaits_commands {
        true if initramfs::modules(config, &files).is_err() => "lacks a module",
        false if files.modules(&["vmgenid"]).is_err() => "would not reseed its RNG after a restore",
        _ => return Ok(files),
    };
    say(format_args!(
        "guest:   Debian's full kernel, since the cloud kernel {reason}"
    ));
    obtain(Flavour::Full)
}
