//! The same as `softmetal kvm`: runs a VMM with this package's library in place of KVM.

use std::env;
use std::io::{self, Write};
use std::process::ExitCode;

const USAGE: &str = "usage: softmetal-kvm [--] PROGRAM [ARGUMENT...]

Runs a program that needs /dev/kvm, such as qemu-system-x86_64 -accel kvm or
firecracker, on a processor in software.

SOFT_KVM_TRANSPORT=server runs each VM in a sandboxed process. That is the default
for static programs, Go programs, libvirt and qemu -sandbox on.
SOFT_KVM_TRANSPORT=preload is faster, but runs the processor with the program's rights:
run guests that you do not trust in a container.

SOFT_KVM=host uses this host's own KVM, SOFT_KVM=soft never does. By default it is
used where the processor has virtualization and /dev/kvm can be opened.

SOFT_KVM_NATIVE=10 runs a guest's program natively after 10 ms of work (default: 2).
SOFT_KVM_NATIVE=off translates all code.
SOFT_KVM_CACHE=off, read or write sets the use of the cache of translated code.
RUST_LOG=soft_kvm=debug logs each rejected ioctl.
";

fn main() -> ExitCode {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    let mut arguments = env::args_os().skip(1).peekable();
    if arguments.next_if(|first| first == "--").is_none()
        && arguments
            .peek()
            .is_some_and(|first| first == "--help" || first == "-h")
    {
        return print(USAGE);
    }
    let Some(program) = arguments.next() else {
        return print_error(2, USAGE.trim_end());
    };
    let arguments: Vec<_> = arguments.collect();
    let library = kvm_launcher::include_cdylib!(soft_kvm);
    kvm_launcher::exec("softmetal-kvm", &program, &arguments, library)
}

/// Prints to standard output. A closed pipe is not an error.
fn print(text: &str) -> ExitCode {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => print_error(
            1,
            &format!("softmetal-kvm: cannot write the help text: {error}"),
        ),
        _ => ExitCode::SUCCESS,
    }
}

fn print_error(code: u8, message: &str) -> ExitCode {
    eprintln!("{message}");
    ExitCode::from(code)
}
