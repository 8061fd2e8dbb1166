//! Linux's command line.

use super::ram_disk::starts_processors_late;
use crate::args::{Args, ConsoleArg, IommuArg};

/// What a Linux is told.
pub(crate) fn command_line(args: &Args) -> String {
    let given = args.payload.cmdline.clone();
    given.unwrap_or_else(|| default_command_line(args))
}

/// Without the self-tests of the crypto code a boot is a third of the instructions.
fn default_command_line(args: &Args) -> String {
    let verbosity = if args.program.verbose { "" } else { " quiet" };
    let second = match args.devices.console {
        ConsoleArg::Serial => "",
        ConsoleArg::Virtio => " console=hvc0",
    };
    // What is named last has the commands' output.
    let screen = args.devices.screen.as_ref().map_or("", |_| "console=tty0 ");
    let ours = format!("{screen}console=ttyS0{second}{verbosity} cryptomgr.notests panic=-1");
    let remapping = args.devices.iommu.map(IommuArg::kernel_parameter);
    // Linux would otherwise remove its 9,000 LOCK prefixes, and then put them back.
    let processors = starts_processors_late(args).then_some("maxcpus=1 noreplace-smp");
    let parts = [remapping, processors, args.payload.append.as_deref()];
    let parts = parts.into_iter().flatten();
    parts.fold(ours, |line, part| format!("{line} {part}"))
}
