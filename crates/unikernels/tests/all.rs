//! All tests in one program, so that shared code is compiled once.

mod calls;
mod images;
mod on_demand;
mod program;
mod programs;
mod random_numbers;
mod saved;
mod servers;
mod shared;
mod without_pci;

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
