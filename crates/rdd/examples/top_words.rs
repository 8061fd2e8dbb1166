//! Prints the lineage of a word count, and the ten most frequent words.
//!
//! `cargo run -p rdd --example top_words -- [FILE | DIRECTORY | PATTERN]`
#![expect(clippy::print_stdout, reason = "it is a program")]

use std::cmp::Reverse;
use std::process::ExitCode;

use rdd::Context;

fn main() -> ExitCode {
    let input = std::env::args().nth(1);
    match count(input.as_deref().unwrap_or("README.md")) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("top_words: {error}");
            ExitCode::FAILURE
        }
    }
}

fn count(input: &str) -> Result<(), Box<dyn std::error::Error>> {
    let context = Context::local(2)?;
    let counts = context
        .text_file(input, 4)
        .flat_map(|line| {
            let words = line
                .split(|c: char| !c.is_alphanumeric())
                .filter(|word| !word.is_empty());
            words
                .map(|word| (word.to_lowercase(), 1_u64))
                .collect::<Vec<_>>()
        })
        .reduce_by_key(4, |a, b| a + b);
    println!("{}", counts.to_debug_string());
    let by_count = counts.map(|(word, count)| (Reverse(count), word));
    for (Reverse(count), word) in by_count.take_ordered(10)? {
        println!("{count:8} {word}");
    }
    Ok(())
}
