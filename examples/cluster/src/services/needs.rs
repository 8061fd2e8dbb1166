//! `cluster needs`: measures the resource use of four services and the data that survives a power
//! failure, and chooses a kind of host for each.

use anyhow::{Context, Result, ensure};
use linux_guests::output::complain;
use machine::cluster::virtual_lan::{Lan, Link};
use vm_cluster::{Cluster, Guests, Run, Schedule, Software};

/// In the order of the machines in `needs.sh`.
const SERVICES: [&str; 4] = [
    "web (httpd)",
    "inference (awk)",
    "cache (Redis)",
    "database (SQLite)",
];
/// Each kind of host is assigned to the service that uses the most of its resource.
const HOSTS: [&str; 3] = ["fast processors", "much memory", "a fast disk"];

struct Measured {
    /// In the order of [`HOSTS`].
    used: [i64; 3],
    /// Stored items before and after the loss of power.
    stored: i64,
    kept: i64,
}

/// Prints the table. Returns whether the database kept all its rows.
pub(crate) fn show(threads: usize) -> Result<bool> {
    let software = Software {
        packages: ["redis-server", "sqlite3"].map(str::to_owned).to_vec(),
        commands: vec![include_str!("needs.sh").to_owned()],
        disk: Some(16 << 20),
        ..Default::default()
    };
    let guests = Guests::new(&software, SERVICES.len(), 256 << 20)?;
    let mut cluster = Cluster::new(
        guests,
        Lan::new(SERVICES.len(), Link::default(), 0),
        threads,
        true,
    )?;
    complain("each service answers 20 requests; then all lose power, and start again");
    let faults = Schedule::parse("kill n0,n1,n2,n3 @5+0.1")?;
    let run = cluster.run(0, &faults, 60_000_000_000, |_| {})?;
    ensure!(run.passed(), "{}", run.failures.join("\n"));
    let all = (0..SERVICES.len()).map(|node| measured(&run, node).context(SERVICES[node]));
    let all = all.collect::<Result<Vec<_>>>()?;
    let row = |[name, time, memory, flushes, kept, host]: [&str; 6]| {
        complain(format_args!(
            "| {name:17} | {time:>12} | {memory:>10} | {flushes:>7} | {kept:10} | {host:15} |"
        ));
    };
    row([
        "service",
        "processor ms",
        "memory KiB",
        "flushes",
        "items kept",
        "host with",
    ]);
    for (node, one) in all.iter().enumerate() {
        let most = |&kind: &usize| all.iter().all(|other| other.used[kind] <= one.used[kind]);
        let host = (0..HOSTS.len())
            .find(most)
            .map_or("anything", |kind| HOSTS[kind]);
        let kept = match one.stored {
            0 => "stateless".to_owned(),
            stored => format!("{} of {stored}", one.kept),
        };
        let [time, memory, flushes] = one.used.map(|used| used.max(0).to_string());
        row([SERVICES[node], &time, &memory, &flushes, &kept, host]);
    }
    Ok(all
        .last()
        .is_some_and(|database| database.kept == database.stored))
}

fn measured(run: &Run, node: usize) -> Result<Measured> {
    let lines = run.lines.iter().filter(|line| line.node == Some(node));
    let lines: Vec<_> = lines.map(|line| line.text.as_str()).collect();
    let numbers = |start: &str| -> Vec<i64> {
        let rest = lines.iter().find_map(|line| line.strip_prefix(start));
        let words = rest.unwrap_or_default().split_whitespace();
        words.map_while(|word| word.parse().ok()).collect()
    };
    let (used, kept) = (numbers("used "), numbers("kept "));
    ensure!(
        used.len() == 7 && kept.len() == 1,
        "it printed no figures: {lines:?}"
    );
    Ok(Measured {
        used: std::array::from_fn(|kind| used[3 + kind] - used[kind]),
        stored: used[6],
        kept: kept[0],
    })
}
