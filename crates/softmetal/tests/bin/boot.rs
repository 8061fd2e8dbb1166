//! A copy of the `boot` program for this package's tests, because cargo does not build binaries of
//! other packages for them.

fn main() -> std::process::ExitCode {
    softmetal::boot_main()
}
