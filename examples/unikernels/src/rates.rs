//! Measures the throughput of servers, and formats it as a table.

use std::net::SocketAddr;

use anyhow::Result;
use comfy_table::{Table, presets};

use crate::guest::Guest;
use crate::load::{self, Exchange, Load};

/// A server's performance for one kind of request.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// Requests per wall-clock second, so the clients and other load on the host affect it.
    pub per_second: f64,
    /// Microseconds of the VM's CPU time per request, including its devices.
    pub processor: Option<f64>,
}

/// Measures `server` with each kind of request, as the median of `runs`.
///
/// # Errors
///
/// When the server fails.
pub fn rates(
    server: SocketAddr,
    guest: Option<&Guest>,
    exchanges: &[(&str, &dyn Exchange)],
    load: Load,
    runs: usize,
) -> Result<Vec<Rate>> {
    // Warm-up: the first requests allocate memory and translate code.
    for (_, exchange) in exchanges {
        load::run(server, load, *exchange)?;
    }
    let rate = |&(_, exchange): &(&str, &dyn Exchange)| {
        let mut measured = Vec::new();
        for _ in 0..runs {
            let before = guest.map(Guest::processor_time);
            let time = load::run(server, load, exchange)?;
            let spent = guest.map(Guest::processor_time).zip(before);
            measured.push((time, spent.map(|(after, before)| after - before)));
        }
        measured.sort();
        let (time, spent) = measured[runs / 2];
        let requests = load.requests as f64;
        Ok(Rate {
            per_second: requests / time.as_secs_f64(),
            processor: spent.map(|spent| spent.as_secs_f64() * 1e6 / requests),
        })
    };
    exchanges.iter().map(rate).collect()
}

/// An empty table with columns for these kinds of request.
#[must_use]
pub fn new_table(exchanges: &[(&str, &dyn Exchange)]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    let mut header = ["server", "memory", "ready after"]
        .map(str::to_owned)
        .to_vec();
    header.extend(exchanges.iter().map(|(name, _)| format!("{name}/s")));
    header.extend(
        exchanges
            .iter()
            .map(|(name, _)| format!("processor time of a {name}")),
    );
    table.set_header(header);
    table
}

/// Adds a server's row. `guest` is its VM, if it has one, with the RAM size in bytes.
pub fn row(table: &mut Table, name: &str, guest: Option<(&Guest, u64)>, measured: &[Rate]) {
    let memory = guest.map(|(_, bytes)| format!("{} MiB", bytes >> 20));
    let ready = guest.map(|(guest, _)| format!("{:.0} ms", guest.ready_after.as_secs_f64() * 1e3));
    let mut row = vec![
        name.to_owned(),
        memory.unwrap_or_default(),
        ready.unwrap_or_default(),
    ];
    row.extend(
        measured
            .iter()
            .map(|rate| format!("{:.0}", rate.per_second)),
    );
    row.extend(measured.iter().map(|rate| {
        let processor = rate.processor.map(|time| format!("{time:.1} us"));
        processor.unwrap_or_default()
    }));
    table.add_row(row);
}
