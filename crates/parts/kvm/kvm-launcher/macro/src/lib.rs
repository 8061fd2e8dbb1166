//! The macro of `kvm-launcher`. Rust allows a procedural macro only in a package of its own.
#![forbid(unsafe_code)]

use std::path::Path;

use proc_macro::{Literal, TokenStream};

/// Expands to the shared library of the named dependency, as an `Option<&'static [u8]>`. A program
/// embeds it because `cargo install` installs only executables.
///
/// The dependency needs `crate-type = ["cdylib", "rlib"]`. It is not linked unless other code names
/// it. The result is `None` if no `.so` file was built: under `cargo check`, and for statically
/// linked targets.
#[proc_macro]
pub fn include_cdylib(crate_name: TokenStream) -> TokenStream {
    let expansion = match library_path(&crate_name.to_string()) {
        Some(path) => format!(
            "Some(include_bytes!({}).as_slice())",
            Literal::string(&path)
        ),
        None => "None::<&[u8]>".to_owned(),
    };
    expansion.parse().expect("the expansion is an expression")
}

/// Returns the path of the shared library next to the named crate's rlib. The path is taken from
/// the compiler's `--extern NAME=PATH.rlib` argument, which is visible because a macro runs in the
/// compiler's process.
fn library_path(crate_name: &str) -> Option<String> {
    std::env::args_os().find_map(|argument| {
        let rlib = argument
            .to_str()?
            .strip_prefix(crate_name)?
            .strip_prefix('=')?;
        let library = format!("{}.so", rlib.strip_suffix(".rlib")?);
        let library = Path::new(&library).canonicalize().ok()?;
        library.into_os_string().into_string().ok()
    })
}
