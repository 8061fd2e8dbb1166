//! Measures how the costs of one `raft-node` grow with its data and with its past clients. Each run
//! has default settings, and prints its CPU time and its resident memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{env, fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use raft_node::{
    Client, Config, Context, DataDir, DiskMap, Group, Node, Rows, Service, SnapshotReader,
    SnapshotWriter, StateMachine, Tcp,
};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

const USAGE: &str = "usage: raft_growth (disk MIB | memory ROWS) (ascending | random) DIRECTORY
       raft_growth clients N DIRECTORY";
const IN_FLIGHT: usize = 256;
const ROW_BYTES: usize = 4 << 10;
const JOBS: u64 = 1_000;
const JOB_BYTES: usize = 100_000;

#[derive(Serialize, Deserialize)]
enum Command {
    Put(u64, ByteBuf),
    Take(u64),
}

struct Table;

impl Service for Table {
    type Command = Command;
    type Reply = Option<ByteBuf>;
    type Query = ();
    type Answer = u64;

    fn apply(rows: &mut Rows<'_>, command: Command, _: &Context) -> io::Result<Option<ByteBuf>> {
        match command {
            Command::Put(key, value) => rows.insert(key.to_be_bytes(), value).map(|()| None),
            Command::Take(key) => {
                let value = rows.get(key.to_be_bytes())?;
                rows.remove(key.to_be_bytes())?;
                Ok(value.map(ByteBuf::from))
            }
        }
    }

    fn query(rows: &Rows<'_>, (): (), _: &Context) -> io::Result<u64> {
        Ok(rows.len())
    }
}

/// The state machine of the README.
#[derive(Default)]
struct Votes(BTreeMap<String, u64>);

impl StateMachine for Votes {
    type Command = String;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, name: String, _: &Context) -> io::Result<u64> {
        Ok(*self.0.entry(name).and_modify(|it| *it += 1).or_insert(1))
    }

    fn query(&self, (): ()) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(&self.0)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        input.read().map(|votes| self.0 = votes)
    }

    fn clear(&mut self) -> io::Result<()> {
        self.0.clear();
        Ok(())
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Ok(Some(Self::default()))
    }
}

struct Server<M: StateMachine> {
    group: Group<M>,
    address: String,
    _node: Node<M>,
}

impl<M: StateMachine<Query = (), Answer = u64>> Server<M> {
    async fn start(
        directory: &Path,
        open: impl Fn(u64) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self> {
        let transport = Tcp::bind("127.0.0.1:0", None)?;
        let address = transport.local_addr().to_string();
        let config = Config::new("bench", 1, &address);
        let node = Node::bootstrap(config, DataDir::open(directory)?, transport, open).await?;
        let group = node.create_group(1, &[(1, address.clone())].into()).await?;
        Ok(Self {
            group,
            address,
            _node: node,
        })
    }

    async fn load(&self, rows: u64, command: impl Fn(u64) -> M::Command) -> Result<()> {
        let propose = async |number| self.group.propose(&command(number)).await.map(drop);
        let replies = stream::iter(0..rows).map(|it| propose(it));
        replies
            .buffer_unordered(IN_FLIGHT)
            .try_collect::<()>()
            .await?;
        ensure!(self.group.query(&()).await? == rows, "rows are missing");
        Ok(())
    }
}

/// Passes jobs through a queue, and has each taken by the next of `clients` workers.
async fn serve_clients(server: &Server<DiskMap<Table>>, clients: u64, backup: &Path) -> Result<()> {
    for worker in 0..clients {
        let client = Client::<DiskMap<Table>>::new("bench", [&server.address], None);
        for job in (worker..JOBS).step_by(clients as usize) {
            let put = Command::Put(job, vec![7; JOB_BYTES].into());
            server.group.propose(&put).await?;
            let taken = client.propose(1, &Command::Take(job)).await?;
            ensure!(taken.is_some(), "a job is missing");
        }
    }
    server.group.backup(backup).await?;
    println!("backup: {} bytes", fs::metadata(backup)?.len());
    Ok(())
}

/// A permutation of the numbers that has no locality.
fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn report() -> Result<()> {
    let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))?;
    println!("CPU time: {:.2} s", cpu.as_secs_f64());
    let status = fs::read_to_string("/proc/self/status")?;
    let is_memory = |line: &&str| line.starts_with("VmRSS") || line.starts_with("VmHWM");
    status
        .lines()
        .filter(is_memory)
        .for_each(|line| println!("{line}"));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [kind, size, order @ .., parent] = &arguments[..] else {
        bail!(USAGE);
    };
    let size: u64 = size.parse().context(USAGE)?;
    let directory = tempfile::tempdir_in(parent)?;
    let directory = directory.path();
    let map = directory.join("map");
    let open_map = move |_| DiskMap::<Table>::open(&map);
    let key = match order {
        [order] if order == "random" => scatter,
        [order] if order == "ascending" => |number| number,
        [] if kind == "clients" => {
            let server = Server::start(directory, open_map).await?;
            serve_clients(&server, size, &directory.join("backup")).await?;
            return report();
        }
        _ => bail!(USAGE),
    };
    match kind.as_str() {
        "memory" => {
            let server = Server::start(directory, |_| Ok(Votes::default())).await?;
            server.load(size, |it| format!("{:064x}", key(it))).await?;
            report()
        }
        "disk" => {
            let server = Server::start(directory, open_map).await?;
            let put = |it| Command::Put(key(it), vec![7; ROW_BYTES].into());
            server.load((size << 20) / ROW_BYTES as u64, put).await?;
            report()
        }
        _ => bail!(USAGE),
    }
}
