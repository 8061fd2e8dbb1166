//! Copies each program that a user's page shows into a module, and lists these modules.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

const PAGES: [&str; 5] = [
    "README.md",
    "crates/*/README.md",
    "crates/*/doc/*.md",
    "crates/parts/*/*/README.md",
    "crates/parts/*/*/doc/*.md",
];
/// Internal crates have no users. The two pages need features that only the weekly shards build.
const LEFT_OUT: [&str; 3] = [
    "crates/parts/internal",
    "crates/dataflow/doc/kafka.md",
    "crates/rdd/doc/parquet.md",
];

fn main() {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it"));
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let root = package.ancestors().nth(4).expect("the workspace");
    env::set_current_dir(root).expect("a directory");

    let mut modules = String::new();
    let mut list = String::new();
    for pattern in PAGES {
        for page in glob::glob(pattern).expect("a pattern") {
            let page = page.expect("a readable directory");
            if LEFT_OUT.iter().any(|path| page.starts_with(path)) {
                continue;
            }
            let page = root.join(page);
            println!("cargo::rerun-if-changed={}", page.display());
            for (number, program) in programs_of(&page).iter().enumerate() {
                let name = module_name(page.strip_prefix(root).expect("below the root"), number);
                let start = "pub(crate) fn documented_main() -> std::process::ExitCode { \
                             std::process::Termination::report(main()) }";
                writeln!(modules, "mod {name} {{\n{program}\n{start}\n}}").expect("a string");
                writeln!(
                    list,
                    "Program {{ name: {name:?}, page: {page:?}, start: {name}::documented_main }},"
                )
                .expect("a string");
            }
        }
    }
    let code = format!("{modules}\npub(crate) const PROGRAMS: &[Program] = &[\n{list}];\n");
    fs::write(out.join("programs.rs"), code).expect("a writable directory");
}

fn module_name(page: &Path, number: usize) -> String {
    let path = page.with_extension("").display().to_string().to_lowercase();
    format!("{}_{number}", path.replace(['/', '-'], "_"))
}

fn programs_of(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).expect("a readable page");
    // A block that cannot run here has a further word after `rust`, such as `no_run`.
    let blocks = text.split("\n```rust\n").skip(1);
    let blocks = blocks.map(|rest| rest.split("\n```").next().unwrap_or(rest));
    let blocks: Vec<_> = blocks.map(show_hidden_lines).collect();
    let is_program = |block: &String| block.contains("fn main(");
    let builds_one_program = page.ends_with("guide.md") && !blocks.iter().all(is_program);
    if builds_one_program {
        return vec![blocks.join("\n")];
    }
    let complete = |block: String| match is_program(&block) {
        true => block,
        false => in_main(&block),
    };
    blocks.into_iter().map(complete).collect()
}

fn show_hidden_lines(block: &str) -> String {
    let lines = block.lines().filter(|line| *line != "#");
    let lines: Vec<_> = lines
        .map(|line| line.strip_prefix("# ").unwrap_or(line))
        .collect();
    lines.join("\n")
}

/// Wraps statements as rustdoc does.
fn in_main(statements: &str) -> String {
    match statements.ends_with("(())") {
        true => format!("fn main() -> Result<(), impl std::fmt::Debug> {{\n{statements}\n}}"),
        false => format!("fn main() {{\n{statements}\n}}"),
    }
}
