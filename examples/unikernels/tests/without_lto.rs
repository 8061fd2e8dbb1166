//! Lets the images of all tests share their dependencies' machine code.

/// Turns LTO off for the images of all tests and their child processes. The harness has no setup
/// hook, and the environment must not change once its threads run, so this runs before `main`.
#[used]
// SAFETY: the section holds pointers to C functions, which may ignore their arguments.
#[unsafe(link_section = ".init_array")]
static DISABLE_LTO: extern "C" fn() = disable_lto;

extern "C" fn disable_lto() {
    // SAFETY: the process has one thread before `main`.
    unsafe { std::env::set_var(example_unikernels::image::NO_LTO, "1") };
}
