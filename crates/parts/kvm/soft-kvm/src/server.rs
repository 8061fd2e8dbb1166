//! Runs the shared library as a program: `ld.so libsoft_kvm.so ROLE ...`. The server therefore
//! needs no separate executable.
//!
//! | arguments | action |
//! |---|---|
//! | `require PATH NAME ARGUMENT...` | starts the broker, and executes the program |
//! | `prefer PATH NAME ARGUMENT...` | the same, but preloads the library if that fails |
//! | `vm` | serves one VM for the broker |

use std::arch::naked_asm;
use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::slice;

use crate::{host_kvm, logger};

/// The ELF entry point. It passes the initial stack to the C library, as the psABI describes.
#[unsafe(naked)]
#[unsafe(no_mangle)]
unsafe extern "C" fn soft_kvm_start() -> ! {
    naked_asm!(
        "lea rdi, [rip + {main}]",
        "mov rsi, [rsp]",
        "mov r9, rdx",
        "lea rdx, [rsp + 8]",
        "xor ecx, ecx",
        "xor r8d, r8d",
        "xor ebp, ebp",
        "and rsp, -16",
        "push rdx",
        "push rdx",
        "call [rip + __libc_start_main@GOTPCREL]",
        "ud2",
        main = sym main,
    )
}

unsafe extern "C" fn main(count: c_int, words: *const *const c_char) -> c_int {
    // SAFETY: the C library passes `count` pointers.
    let words = unsafe { slice::from_raw_parts(words, count.cast_unsigned() as usize) };
    // SAFETY: each points to a C string.
    let words = words.iter().map(|&word| unsafe { CStr::from_ptr(word) });
    let words: Vec<_> = words
        .map(|word| OsStr::from_bytes(word.to_bytes()))
        .collect();
    logger::init();
    match words[..] {
        [_, role] if role == "vm" => soft_kvm_core::server::serve_vm(),
        [library, role, path, name, ref arguments @ ..]
            if role == "require" || role == "prefer" =>
        {
            let mut command = Command::new(path);
            command.arg0(name).args(arguments);
            eprintln!(
                "soft-kvm: {}",
                launch(&mut command, library.as_ref(), role == "require")
            );
            126
        }
        _ => {
            eprintln!("soft-kvm: this library is not a command: run softmetal-kvm");
            2
        }
    }
}

/// Starts the server if the host lacks KVM, and executes `command`. Returns only on failure, with
/// an error message.
fn launch(command: &mut Command, library: &Path, is_required: bool) -> String {
    if !host_kvm::has_kvm() {
        // SAFETY: this process has started no thread.
        match unsafe { soft_kvm_core::server::start_broker(library) } {
            // Set `SOFT_KVM=host`, so that nested launchers and programs linked with this library
            // use the server too.
            Ok(()) => command.env("SOFT_KVM", "host"),
            Err(error) if is_required => return format!("cannot start the server: {error}"),
            Err(error) => {
                log::warn!("using the preloaded library instead of the server, because {error}");
                command.env("LD_PRELOAD", kvm_launcher::preload_list(library))
            }
        };
    }
    let error = command.exec();
    format!("cannot run {}: {error}", command.get_program().display())
}
