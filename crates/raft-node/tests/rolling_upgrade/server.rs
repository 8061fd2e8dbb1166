//! A counter service that compiles against raft-node 0.1.3 and the current crate.
//!
//! It runs as `node ID ADDRESS DIRECTORY` or as `client ADDRESS...`. It answers each line of its
//! standard input with a line that is `ok NUMBER` or `error CAUSE`, and logs to standard error.
//! The files `database` and `leases` in its working directory choose an engine and lease reads.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, fs, io};

use metrics::{Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use raft_node::tls::Tls;
use raft_node::{
    Batch, CheckpointRecords, Client, Config, Context, DataDir, Node, SnapshotReader,
    SnapshotWriter, StateMachine, Tcp,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const CLUSTER: &str = "rolling-upgrade";
/// It makes a snapshot span several blocks. It also makes the state larger than the entries that a
/// stopped follower misses, so that the leader archives them.
static PADDING: [u8; 600 << 10] = [7; 600 << 10];

#[derive(Default)]
struct Counter {
    group: u64,
    count: u64,
    has_applied: bool,
}

impl StateMachine for Counter {
    /// The text only fills the log.
    type Command = String;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: String, _: &Context) -> io::Result<u64> {
        (self.count, self.has_applied) = (self.count + 1, true);
        Ok(self.count)
    }

    fn query(&self, (): ()) -> io::Result<u64> {
        Ok(self.count)
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(&self.count)?;
        output.write_pair(b"padding", &PADDING)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.count = input.read()?;
        if input.read_pair()?.is_none_or(|(_, value)| value != PADDING) {
            return Err(io::Error::other("the padding has changed"));
        }
        if self.count > 0 && !self.has_applied {
            log::info!("group {} starts from a snapshot", self.group);
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.count = 0;
        Ok(())
    }
}

/// A counter in a file, which also holds the node's records.
struct Database {
    counter: Counter,
    records: BTreeMap<u16, Vec<u8>>,
    file: PathBuf,
}

impl Database {
    fn open(directory: &Path, group: u64) -> io::Result<Self> {
        let file = directory.join(format!("counter-{group}"));
        let (count, records) = match file.exists() {
            true => postcard::from_bytes(&fs::read(&file)?).map_err(io::Error::other)?,
            false => Default::default(),
        };
        let counter = Counter {
            group,
            count,
            has_applied: false,
        };
        Ok(Self {
            counter,
            records,
            file,
        })
    }
}

impl StateMachine for Database {
    type Command = String;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    /// The test kills only processes, so the file needs no sync.
    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        let records = batch.apply(|command, context| self.counter.apply(command, context))?;
        self.records.extend(records);
        let bytes = postcard::to_vec(&(self.counter.count, &self.records));
        let new = self.file.with_extension("new");
        fs::write(&new, bytes.map_err(io::Error::other)?)?;
        fs::rename(new, &self.file)
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn query(&self, (): ()) -> io::Result<u64> {
        self.counter.query(())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        self.counter.save(output)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.counter.load(input)
    }

    fn clear(&mut self) -> io::Result<()> {
        self.counter.clear()
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        // A load into this instance is no start from a snapshot.
        let counter = Counter {
            has_applied: true,
            ..Counter::default()
        };
        let file = self.file.with_extension("scratch");
        Ok(Some(Self {
            counter,
            records: BTreeMap::new(),
            file,
        }))
    }
}

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        eprintln!("{} {}", record.level(), record.args());
    }

    fn flush(&self) {}
}

/// The node's counters by name.
static COUNTERS: Mutex<BTreeMap<String, Arc<AtomicU64>>> = Mutex::new(BTreeMap::new());

fn counter(name: &str) -> Arc<AtomicU64> {
    let mut counters = COUNTERS.lock().unwrap();
    counters.entry(name.to_owned()).or_default().clone()
}

struct Recorder;

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> metrics::Counter {
        metrics::Counter::from_arc(counter(key.name()))
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Loads the credentials in the working directory, if there are any.
fn tls() -> io::Result<Option<Tls>> {
    let [authority, certificate, key] = ["ca.crt", "tls.crt", "tls.key"].map(Path::new);
    let load = || Tls::from_pem(authority, certificate, key);
    key.exists().then(load).transpose()
}

async fn run<M: StateMachine<Query = (), Answer = u64>>(
    id: u64,
    address: &str,
    directory: &str,
    open: impl Fn(u64) -> io::Result<M> + Send + Sync + 'static,
) -> Result<()> {
    let mut config = Config::new(CLUSTER, id, address);
    // The test decides who leads, also on a busy host.
    config.election_timeout = Duration::from_secs(3);
    config.request_timeout = Duration::from_secs(30);
    config.digest_interval = Duration::from_millis(500);
    config.snapshot_bytes = 4 << 10;
    config.segment_bytes = 256 << 10;
    let (disk, transport) = (DataDir::open(directory)?, Tcp::bind(address, tls()?)?);
    #[cfg(feature = "old")]
    let node = Node::start(config, disk, transport, open).await?;
    #[cfg(feature = "new")]
    let node = {
        config.lease_reads = Path::new("leases").exists();
        match id == 1 && !disk.has_log() {
            true => Node::bootstrap(config, disk, transport, open).await?,
            false => Node::join(config, disk, transport, open).await?,
        }
    };
    serve(async |words| operate(&node, words).await).await
}

async fn operate<M: StateMachine<Query = (), Answer = u64>>(
    node: &Node<M>,
    words: &[&str],
) -> Result<u64> {
    let group = |id: &str| id.parse().map(|id| node.group(id));
    match *words {
        ["create", id, ref addresses @ ..] => {
            let members = (1..).zip(addresses.iter().map(|it| it.to_string()));
            node.create_group(id.parse()?, &members.collect()).await?;
        }
        ["transfer", id, to] => group(id)?.transfer_leadership(to.parse()?).await?,
        ["move", id, from, to, address] => {
            let (from, to) = (from.parse()?, to.parse()?);
            group(id)?.move_member(from, to, address).await?;
        }
        ["snapshot", id] => group(id)?.snapshot().await?,
        ["shutdown"] => node.shutdown().await?,
        ["leader", id] => return Ok(group(id)?.status().await?.leadership.leader.unwrap_or(0)),
        ["local-count", id] => {
            let group = group(id)?;
            group.read_index().await?;
            return match group.status().await?.outage {
                Some(outage) => Err(outage.into()),
                None => Ok(group.query_stale(&()).await?),
            };
        }
        #[cfg(feature = "new")]
        ["leased-count", id] => return Ok(group(id)?.query_leased(&()).await?),
        ["metric", name] => return Ok(counter(name).load(Ordering::Relaxed)),
        _ => return Err("unknown request".into()),
    }
    Ok(0)
}

async fn request(client: &Client<Counter>, words: &[&str]) -> Result<u64> {
    match *words {
        ["increment", id] => Ok(client.propose(id.parse()?, &"-".repeat(64)).await?),
        #[cfg(feature = "new")]
        ["read", id] if Path::new("leases").exists() => {
            Ok(client.query_leased(id.parse()?, &()).await?)
        }
        ["read", id] => Ok(client.query(id.parse()?, &()).await?),
        _ => Err("unknown request".into()),
    }
}

async fn serve(answer: impl AsyncFn(&[&str]) -> Result<u64>) -> Result<()> {
    // The client's connections run on this thread, so it must not block on the input.
    while let Some(line) = tokio::task::spawn_blocking(|| io::stdin().lines().next()).await? {
        match answer(&line?.split(' ').collect::<Vec<_>>()).await {
            Ok(number) => println!("ok {number}"),
            Err(error) => println!("error {}", error.to_string().escape_debug()),
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    log::set_logger(&Logger).map_err(|error| error.to_string())?;
    log::set_max_level(log::LevelFilter::Info);
    metrics::set_global_recorder(Recorder)?;
    let arguments: Vec<_> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["node", id, address, directory] if Path::new("database").exists() => {
            let engines = PathBuf::from(directory);
            let open = move |group| Database::open(&engines, group);
            run(id.parse()?, address, directory, open).await
        }
        ["node", id, address, directory] => {
            let open = |group| {
                Ok(Counter {
                    group,
                    ..Counter::default()
                })
            };
            run(id.parse()?, address, directory, open).await
        }
        ["client", ref addresses @ ..] => {
            let client = Client::new(CLUSTER, addresses.iter().copied(), tls()?)
                .with_retry_timeout(Duration::from_secs(90));
            serve(async |words| request(&client, words).await).await
        }
        _ => Err("expected `node ID ADDRESS DIRECTORY` or `client ADDRESS...`".into()),
    }
}
