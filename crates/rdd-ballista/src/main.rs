//! Starts the servers of a Ballista cluster that runs programs of `rdd`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    rdd_ballista::run_command()
}
