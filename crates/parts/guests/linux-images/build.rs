//! Compiles the guest's agent: a static program without the C library.

use std::env;
use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=agent");
    if !cfg!(feature = "full") {
        return;
    }
    let variable = |name| env::var_os(name).expect("cargo sets it");
    let mut rustc = Command::new(variable("RUSTC"));
    rustc
        .args(["agent/main.rs", "--edition=2024", "--target"])
        .arg(variable("TARGET"))
        .args(["-Copt-level=s", "-Clto", "-Cpanic=abort", "-Cstrip=symbols"])
        .arg("-Crelocation-model=static")
        .args(["-Clink-args=-nostdlib -static", "-o"])
        .arg(PathBuf::from(variable("OUT_DIR")).join("share-agent"));
    if variable("CARGO_CFG_TARGET_ENV") == "musl" {
        // Keep rustc from linking its own start files.
        rustc.arg("-Clink-self-contained=no");
    }
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let status = rustc.status().expect("cannot start rustc");
    assert!(status.success(), "cannot compile agent/main.rs");
}
