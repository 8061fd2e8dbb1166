//! Checks that each layer of the crate depends only on the layers below it.

use std::fs;
use std::path::{Path, PathBuf};

/// The layers, lowest first. Each may import only earlier ones.
const LAYERS: [&str; 8] = [
    "host", "memory", "codegen", "check", "store", "cpu", "exec", "jit",
];
/// Modules and re-exports that every layer may use.
const BASE: [&str; 3] = ["invalid_state", "platform", "warm_up"];

/// Returns the source files under `src/<directory>`, with comments and unit tests removed.
fn sources(directory: impl AsRef<Path>) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(&directory)).unwrap() {
        let entry = entry.unwrap();
        let path = directory.as_ref().join(entry.file_name());
        if path.file_stem().unwrap() == "tests" {
            continue;
        }
        if entry.path().is_dir() {
            files.extend(sources(path));
            continue;
        }
        let text = fs::read_to_string(entry.path()).unwrap();
        let code = text
            .lines()
            .take_while(|line| *line != "mod tests {")
            .filter(|line| !line.trim_start().starts_with("//"));
        files.push((path, code.collect::<Vec<_>>().join("\n")));
    }
    files
}

/// Returns the identifier that follows each occurrence of `prefix` in `code`.
fn names_after<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let ends = |c: char| !c.is_alphanumeric() && c != '_';
    code.split(prefix)
        .skip(1)
        .filter_map(move |rest| rest.split(ends).next())
}

/// Importing an item through a re-export in the crate root also counts as a violation, because it
/// could hide a cycle.
#[test]
fn layers_import_only_lower_layers() {
    let mut violations = Vec::new();
    for (level, layer) in LAYERS.iter().enumerate() {
        for (path, code) in sources(layer) {
            let depth = path.components().count() - usize::from(path.ends_with("mod.rs"));
            let to_root = "super::".repeat(depth);
            for name in names_after(&code, "crate::").chain(names_after(&code, &to_root)) {
                if !LAYERS[..=level].contains(&name) && !BASE.contains(&name) {
                    violations.push(format!("{} uses crate::{name}", path.display()));
                }
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Both `exec` and `jit` define methods on `Cpu`. A method call needs no import, so the import
/// check above would miss it.
#[test]
fn the_interpreter_calls_no_method_of_the_translator() {
    let (jit, exec) = (sources("jit"), sources("exec"));
    let blocks = jit
        .iter()
        .flat_map(|(_, code)| code.split("\nimpl Cpu {").skip(1))
        .filter_map(|rest| rest.split("\n}").next());
    let methods: Vec<_> = blocks
        .flat_map(|block| names_after(block, "pub(crate) fn ").chain(names_after(block, "pub fn ")))
        .collect();
    assert!(methods.contains(&"resume"));
    for (path, code) in &exec {
        for name in &methods {
            let calls = |receiver| code.contains(&format!("{receiver}.{name}("));
            assert!(
                !["self", "self.0", "cpu"].into_iter().any(calls),
                "{} calls {name}",
                path.display()
            );
        }
    }
}
