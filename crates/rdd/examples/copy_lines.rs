//! Copies the lines of a dataset between two object stores, each with its own account.
//!
//! `cargo run -p rdd --features s3 --example copy_lines -- SOURCE_URL TARGET_URL NAME`
//!
//! The settings are variables such as `SOURCE_AWS_ENDPOINT` and `TARGET_AWS_ACCESS_KEY_ID`.

use rdd::{Context, Objects};

fn open(url: &str, prefix: &str) -> std::io::Result<Objects> {
    let variables = std::env::vars()
        .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.to_owned(), value)));
    Objects::at_with(url, variables)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [source, target, name] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        return Err("usage: copy_lines SOURCE_URL TARGET_URL NAME".into());
    };
    copy(source, target, name)
}

fn copy(source: &str, target: &str, name: &str) -> Result<(), Box<dyn std::error::Error>> {
    let (source, target) = (open(source, "SOURCE_")?, open(target, "TARGET_")?);
    let lines = Context::local(2)?.text_file(source.location(name), 4);
    Ok(lines.save_as_text_file(target.location(name))?)
}

#[test]
fn lines_arrive_in_the_other_object_store() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = [&source, &target].map(|dir| format!("file://{}", dir.path().display()));
    std::fs::write(source.path().join("log"), "one\ntwo\nthree\n").unwrap();
    copy(&from, &to, "log").unwrap();

    let files = target.path().join("log").read_dir().unwrap().flatten();
    let parts = files.filter(|file| file.file_name().as_encoded_bytes().starts_with(b"part-"));
    let parts = std::collections::BTreeSet::from_iter(parts.map(|part| part.path()));
    let text: String = parts.iter().flat_map(std::fs::read_to_string).collect();
    assert_eq!(text, "one\ntwo\nthree\n");
    assert!(copy(&from, &to, "log").is_err(), "the target exists");
}
