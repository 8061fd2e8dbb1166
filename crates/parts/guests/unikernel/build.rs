//! Exports the linker options that unikernel images need. An image's build script receives them in
//! `DEP_UNIKERNEL_LINK`, as a single linker argument.

use std::path::Path;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-changed=image.ld");
    let directory = |name| env::var(name).expect("cargo sets it");
    let script = format!("{}/image.ld", directory("CARGO_MANIFEST_DIR"));
    // These linker arguments are written to a response file for gcc or clang. They come after
    // rustc's `-pie` and `--eh-frame-hdr`, and so override both.
    let arguments = [
        "-nostdlib",
        "-nostartfiles",
        "-static",
        "-no-pie",
        "-Wl,--build-id=none",
        "-Wl,--no-eh-frame-hdr",
        "-Wl,-z,norelro",
        "-Wl,-z,noexecstack",
        "-Wl,-z,max-page-size=4096",
        "-Wl,--gc-sections",
    ];
    let text = format!("{}\n\"-Wl,-T,{script}\"\n", arguments.join("\n"));
    let file = Path::new(&directory("OUT_DIR")).join("link.args");
    fs::write(&file, text).expect("cargo gives a folder to write to");
    println!("cargo::metadata=LINK=@{}", file.display());
}
