//! Prints the rows of the checkpoint of orders in the current directory.

use std::io::{self, Write};
use std::sync::Arc;

use released_data::orders;
use serde::{Deserialize, Serialize};

/// The checkpoint names its type `zt_data::Order`, and `restore` refuses any other.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct Order(orders::Order);

fn main() -> anyhow::Result<()> {
    let storage = Arc::new(rdd::Directory::new("blocks")?);
    let context = rdd::Context::local(2)?;
    for Order(order) in context.restore(storage, "orders")?.collect()? {
        writeln!(io::stdout(), "{order:?}")?;
    }
    Ok(())
}
