//! Help texts, and their layout.

use clap::{ArgAction, Command, arg};

pub(super) const QEMU: &str = "\
A link to this program named qemu-system-x86_64 does the same, for tools that
start QEMU. To run the real QEMU without KVM, use \"softmetal kvm\".";

pub(super) const KVM: &str = "\
The guest is isolated by software alone. The server runs each VM in a sandboxed
process; the preloaded library runs it with the VMM's rights.

Environment:
  SOFT_KVM=host|soft       Always or never use the host's KVM (default: if fast)
  SOFT_KVM_NATIVE=MS|off   Run a guest program natively after MS ms (default: 2)
  SOFT_KVM_CACHE=MODE      Use of cached translations: off, read or write
  SOFT_KVM_TRANSPORT=NAME  Use server or preload (default: depends on the VMM)
  SOFT_KVM_LIBRARY=FILE    Use this libsoft_kvm.so
  RUST_LOG=soft_kvm=debug  Log each rejected ioctl";

pub(super) const KERNELS: &str = "\
To build a module for the kernel that \"softmetal run -- COMMAND\" boots:
  make -C \"$(softmetal kernels --headers)\" M=$PWD modules

The indexes of Debian's suites are kept in the cache, and their signatures are
checked. apt's configuration is not changed.

Environment:
  SOFTMETAL_DEBIAN_MIRROR=URL  Use this mirror (default: that of apt's sources)";

pub(super) const DOCKER: &str = "\
Run a host command with a Docker daemon, without root, namespaces or KVM.

The daemon runs in a VM that is built from Debian's packages on first use. It
sees the current directory at the same path. Published ports are on 127.0.0.1,
and images persist.";

pub(super) const RUN: &str = "\
Boot Linux, and run a host program or a shell in it.

Without arguments, Debian's cloud kernel boots to a busybox shell; exit or
Ctrl-A x quits. The exit code is the program's; otherwise 1 if the guest fails,
2 for invalid input, and 3 if no kernel is available.";

pub(super) const COUNT: &str = "\
Count a program's instructions, system calls, page faults and allocations, with
the same result in each run.

Counts cover marked sections, each criterion benchmark, or else the whole
program. Cargo runs on the host, and the programs that it starts are counted.
The exit code is 1 after a regression.";

pub(super) const RACES: &str = "\
Search for races in the kernel.

The program runs repeatedly from a checkpoint, each time with another schedule
of two vCPUs. It gets a copy of the current directory, and kernel modules there
are loaded. Each race is saved as a recording, and makes the exit code 1.";

/// Columns for an option's long help, which clap indents by 10.
const WIDTH: usize = 70;

/// Makes `--help` print the short help, and `--help-all` the long one.
pub(super) fn with_help_all(command: Command) -> Command {
    let flags = [
        arg!(-h --help "Print the common options").action(ArgAction::HelpShort),
        arg!(--"help-all" "Print all options in detail").action(ArgAction::HelpLong),
    ];
    command
        .mut_args(|option| {
            let text = option.get_long_help().or_else(|| option.get_help());
            let text = wrap_lines(&text.map(ToString::to_string).unwrap_or_default());
            option.long_help(text)
        })
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .args(flags.map(|flag| flag.global(true).display_order(usize::MAX)))
}

/// Moves each example into the description, because manual pages omit `before_help`.
pub(super) fn for_man_page(command: Command) -> Command {
    let about = command.get_long_about().or_else(|| command.get_about());
    let parts = about.into_iter().chain(command.get_before_help());
    let description = parts.map(ToString::to_string).collect::<Vec<_>>();
    command
        .long_about(description.join("\n\n"))
        .mut_subcommands(for_man_page)
}

fn wrap_lines(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}
