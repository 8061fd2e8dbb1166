//! Prints the rows of the checkpoint of audits in the current directory.

use std::io::{self, Write};
use std::sync::Arc;

use released_data::trips;
use serde::{Deserialize, Serialize};

/// The checkpoint names its type `zw_tables::Audit`, and `restore` refuses any other.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct Audit(trips::Audit);

fn main() -> anyhow::Result<()> {
    let storage = Arc::new(rdd::Directory::new("checkpoints")?);
    let context = rdd::Context::local(2)?;
    for Audit(audit) in context.restore(storage, "audits")?.collect()? {
        writeln!(io::stdout(), "{audit:?}")?;
    }
    Ok(())
}
