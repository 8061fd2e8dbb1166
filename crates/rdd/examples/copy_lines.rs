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
    let (source, target) = (open(source, "SOURCE_")?, open(target, "TARGET_")?);
    let lines = Context::local(2)?.text_object(&source, name, 4);
    Ok(lines.save_as_text_file(target.location(name))?)
}
