//! The `boot` command: `softmetal run`, `count`, `races` and `docker` with one set of options.

fn main() -> std::process::ExitCode {
    softmetal::boot_main()
}
