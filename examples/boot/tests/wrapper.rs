//! The wrapper itself. Its options are tested in the package `softmetal`.

use std::process::Command;

#[test]
fn boots_the_embedded_guest() {
    let mut boot = Command::new(env!("CARGO_BIN_EXE_boot"));
    let output = boot
        .args(["--engine=dbt", "--guest=embedded"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("the sum is right"),
        "{output:?}"
    );
}
