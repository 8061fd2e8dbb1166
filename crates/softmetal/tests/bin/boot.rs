//! `boot`, for this package's tests: cargo builds no other package's programs for them.

fn main() -> std::process::ExitCode {
    softmetal::boot_main()
}
