//! Gives the shared library an entry point, so that the dynamic loader can run it as the server.

fn main() {
    println!("cargo::rustc-link-arg-cdylib=-Wl,-e,soft_kvm_start");
    println!("cargo::rerun-if-changed=build.rs");
}
