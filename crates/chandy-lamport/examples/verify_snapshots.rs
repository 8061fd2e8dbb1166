//! Verifies a job's snapshots in an object store, and prints the one that a restart would use.
//!
//! `cargo run -p chandy-lamport --features s3 --example verify_snapshots -- s3://BUCKET/JOB`
#![expect(clippy::print_stdout, reason = "it is a program")]

use chandy_lamport::storage::ObjectStorage;
use chandy_lamport::{Schedule, recover};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args()
        .nth(1)
        .ok_or("usage: verify_snapshots URL")?;
    let storage = ObjectStorage::at(&url, std::env::vars())?;
    let recovered = recover(&storage, &Schedule::every(1))?;
    for (id, reason) in &recovered.skipped {
        println!("snapshot {} is damaged: {reason:?}", id.0);
    }
    let manifest = recovered.manifest.ok_or("no snapshot is intact")?;
    println!(
        "snapshot {} of {} tasks is intact",
        manifest.id,
        manifest.parts.len()
    );
    Ok(())
}
