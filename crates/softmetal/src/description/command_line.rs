//! Linux's command line.

use linux_guests::debian::Files;

use super::initramfs::starts_aps_late;
use crate::config::{Config, ConsoleArg, IommuArg};

/// The value of `--cmdline`, or else the default for the kernel in `files`.
pub(super) fn command_line(config: &Config, files: Option<&Files>) -> String {
    let given = config.payload.cmdline.clone();
    given.unwrap_or_else(|| default_command_line(config, files))
}

/// Builds the default command line. Skipping the crypto self-tests cuts a boot to a third of the
/// instructions.
fn default_command_line(config: &Config, files: Option<&Files>) -> String {
    // Only the console has the log of a boot that fails.
    let is_logged = config.program.kernel_log.is_some() && !config.program.awaits_commands;
    let verbosity = if config.program.verbose || is_logged {
        ""
    } else {
        " quiet"
    };
    let second = match config.devices.console {
        ConsoleArg::Serial => "",
        ConsoleArg::Virtio => " console=hvc0",
    };
    // The last `console=` becomes `/dev/console`, which gets the command's output.
    let screen = config
        .devices
        .screen
        .as_ref()
        .map_or("", |_| "console=tty0 ");
    let ours = format!("{screen}console=ttyS0{second}{verbosity} cryptomgr.notests panic=-1");
    let remapping = config.devices.iommu.map(IommuArg::kernel_parameter);
    // `noreplace-smp` keeps Linux from patching out its 9,000 LOCK prefixes while it boots on one
    // CPU, only to restore them when the APs start.
    let processors = starts_aps_late(config).then_some("maxcpus=1 noreplace-smp");
    // Turn off kernel hardening for host programs, which the user trusts, because it slows
    // translated code. Deterministic runs keep the kernel arguments of earlier releases.
    let is_lean = config.processor.direct.is_some()
        && config.storage.host_tools
        && config.payload.boots_any_debian_kernel();
    let lean = is_lean.then_some("mitigations=off init_on_alloc=0 randomize_kstack_offset=off");
    // Each page fault stops a native program, and multi-size huge pages avoid most of them. Older
    // kernels would pass the unknown parameter to init's environment.
    let has_multi_size_pages = is_lean && files.and_then(Files::version) >= Some((6, 12));
    let parts = [
        remapping,
        processors,
        lean,
        // Disable the TSC watchdog. A busy host delays timer ticks, which would make Linux switch
        // to a slower clock source.
        is_lean.then_some("tsc=nowatchdog"),
        // Disable per-session scheduler groups, which add 6% to the instructions of a FUSE request.
        is_lean.then_some("noautogroup"),
        has_multi_size_pages.then_some("thp_anon=16K-256K,2M:inherit"),
        config.payload.append.as_deref(),
    ];
    let parts = parts.into_iter().flatten();
    parts.fold(ours, |line, part| format!("{line} {part}"))
}
