//! One server process. It answers each line of its standard input, and exits when that ends.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, io, process, thread};

use anyhow::{Result, bail};
use lexopt::prelude::*;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::map::{Map, SNAPSHOTS};
use crate::syncs::SYNCS;
use crate::{OURS, PEERS, open_raft, ours};

pub(crate) const ELECTION_TIMEOUT_MS: u64 = 2_000;

static WRITES: AtomicU64 = AtomicU64::new(0);
static IS_STOPPED: AtomicBool = AtomicBool::new(false);

pub(crate) struct Settings {
    pub(crate) id: u64,
    pub(crate) dir: PathBuf,
    pub(crate) addresses: BTreeMap<u64, String>,
    /// One for each group.
    pub(crate) maps: Vec<Map>,
}

pub(crate) trait Replica: Clone + Send + 'static {
    fn leads(&self) -> impl Future<Output = bool>;
    /// Returns once the put with this number is committed and applied.
    fn put(&self, number: u64) -> impl Future<Output = Result<()>> + Send;
}

pub(crate) fn run(arguments: &mut lexopt::Parser) -> Result<()> {
    let name = arguments.value()?;
    let settings = Settings {
        id: arguments.value()?.parse()?,
        dir: arguments.value()?.into(),
        addresses: (1..=3)
            .map(|id| Ok((id, arguments.value()?.string()?)))
            .collect::<Result<_>>()?,
        maps: (0..arguments.value()?.parse::<u64>()?)
            .map(|_| Map::default())
            .collect(),
    };
    fs::create_dir(&settings.dir)?;
    // On one thread, tasks wake each other without system calls.
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            if name == OURS {
                return serve(ours::start(&settings).await?, &settings.maps).await;
            }
            serve(
                open_raft::start(&settings, name == PEERS[1]).await?,
                &settings.maps,
            )
            .await
        })
}

async fn serve(replica: impl Replica, maps: &[Map]) -> Result<()> {
    let (sender, mut requests) = mpsc::unbounded_channel();
    thread::spawn(move || {
        let _closed = io::stdin().lines().try_for_each(|line| sender.send(line));
        process::exit(0)
    });
    let mut clients = JoinSet::new();
    while let Some(request) = requests.recv().await.transpose()? {
        match request.split(' ').collect::<Vec<_>>()[..] {
            ["leads"] => println!("{}", u8::from(replica.leads().await)),
            ["start", count] => {
                let count = count.parse()?;
                IS_STOPPED.store(false, Relaxed);
                let written = WRITES.load(Relaxed);
                for first in written..written + count {
                    clients.spawn(client(replica.clone(), first, count));
                }
                println!();
            }
            ["counters"] => {
                let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))?.as_micros();
                let [writes, syncs, snapshots] =
                    [&WRITES, &SYNCS, &SNAPSHOTS].map(|count| count.load(Relaxed));
                println!("{cpu} {writes} {syncs} {snapshots}");
            }
            ["stop"] => {
                IS_STOPPED.store(true, Relaxed);
                while let Some(result) = clients.join_next().await {
                    result??;
                }
                println!("{}", WRITES.load(Relaxed));
            }
            ["state"] => {
                let (puts, sum) = maps.iter().map(Map::summary).fold((0, 0), |all, one| {
                    (all.0 + one.0, one.1.wrapping_add(all.1))
                });
                println!("{puts} {sum}");
            }
            _ => bail!("unknown request: {request}"),
        }
    }
    Ok(())
}

async fn client(replica: impl Replica, mut number: u64, step: u64) -> Result<()> {
    while !IS_STOPPED.load(Relaxed) {
        replica.put(number).await?;
        WRITES.fetch_add(1, Relaxed);
        number += step;
    }
    Ok(())
}
