//! Compares x86-dbt with QEMU's TCG and the real processor, in turns in one run.
//!
//! `dbt_vs_tcg kernels [SECONDS [NAME]]`: ten freestanding kernels. `dbt_vs_tcg boot [RUNS]`:
//! Debian until power-off. `dbt_vs_tcg programs [RUNS [JOB...]]`: a compiler, Python, small
//! programs and others (feature `programs`). Requires gcc and qemu-system-x86_64.

mod boot;
mod image;
mod kernels;
#[cfg(feature = "programs")]
mod programs;

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |default: f64| -> f64 {
        arguments
            .get(1)
            .map_or(default, |text| text.parse().expect("a number"))
    };
    match arguments.first().map(String::as_str) {
        Some("kernels") => kernels::run(number(0.3), arguments.get(2)),
        Some("boot") => boot::run(number(3.0)),
        #[cfg(feature = "programs")]
        Some("programs") => {
            programs::run(number(3.0) as usize, arguments.get(2..).unwrap_or_default())
        }
        #[cfg(not(feature = "programs"))]
        Some("programs") => {
            eprintln!(
                "dbt_vs_tcg was built without what fetches Debian's packages: build it with --features programs"
            );
            return ExitCode::FAILURE;
        }
        _ => {
            eprintln!(
                "usage: dbt_vs_tcg kernels [SECONDS [NAME]] | boot [RUNS] | programs [RUNS [JOB...]]"
            );
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
