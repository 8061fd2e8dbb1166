//! The build script of every image: forwards the linker arguments of `unikernel`.

fn main() {
    let argument = std::env::var("DEP_UNIKERNEL_LINK").expect("an image depends on `unikernel`");
    println!("cargo::rustc-link-arg-bins={argument}");
}
