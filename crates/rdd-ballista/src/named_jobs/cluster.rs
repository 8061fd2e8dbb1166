//! The driver of a named job: submits its stages to the gateway, one after the other.

use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use datafusion::error::DataFusionError;
use rdd::Data;
use rdd::internal::block::Block;
use rdd::internal::cluster_protocol::{Blob, ByteBuf, Connection, Request, Status, from_bytes, receive, send, to_bytes};
use rdd::internal::runner::Job;
use serde::de::DeserializeOwned;
use tonic::transport::Uri;

use super::error::Error;
use super::registry::Registry;
use super::work::{Report, Work};
use super::{NO_CREDENTIALS, on_thread};

/// A scheduler, with timeouts and retries.
///
/// The stages of a job run one after the other, and no stage is rolled back, so operators must
/// repeat their order. There is no `sorted_by`, and a task's blocks must fit in memory. Shuffle
/// blocks stay in the scheduler's temporary directory until the job ends.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// URL of the scheduler, for example `http://localhost:50050`.
    pub scheduler: String,
    /// URL of a folder in an object store that the driver and the executors can access, used only
    /// by this run. Persisted partitions are stored there. They are not deleted.
    pub store: String,
    /// If a stage takes longer than this, the job is submitted again.
    pub hung_after: Duration,
    /// Maximum number of times that a job is submitted before it fails.
    pub submissions_max: u32,
}

impl Cluster {
    /// Runs a registered job that returns elements, such as one of `rdd::internal::runner::collect_job`.
    /// Returns all elements, partition by partition.
    ///
    /// # Errors
    ///
    /// [`Error`] if the job failed.
    pub async fn collect<T: Data>(
        &self,
        registry: &Arc<Registry>,
        name: &str,
        arguments: &[u8],
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        for block in self.run(registry, name, arguments).await? {
            let values = block.values::<T>().map_err(|error| Error::Rows {
                what: error.to_string(),
            })?;
            all.extend(values.iter().cloned());
        }
        Ok(all)
    }

    /// Runs a registered job. Returns the block of each partition.
    ///
    /// # Errors
    ///
    /// [`Error`] if the job failed.
    pub async fn run(
        &self,
        registry: &Arc<Registry>,
        name: &str,
        arguments: &[u8],
    ) -> Result<Vec<Block>, Error> {
        let job = registry.job(name, arguments)?;
        let work = Work {
            job: name.to_owned(),
            arguments: arguments.to_vec(),
            fingerprint: job.fingerprint(),
            stage: 0,
            store: self.store.clone(),
        };
        for submission in 1..=self.submissions_max {
            let cluster = self.clone();
            let job = job.clone();
            let work = work.clone();
            let result = on_thread(move || cluster.submit(&job, work)).await;
            match result.and_then(|submitted| submitted) {
                Ok(blocks) => return Ok(blocks),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    log::warn!("{name}: submission {submission} hangs");
                }
                Err(error) if submission == self.submissions_max => {
                    return Err(DataFusionError::Execution(error.to_string()).into());
                }
                Err(error) => log::warn!("{name}: submission {submission} failed: {error}"),
            }
        }
        Err(Error::Hung {
            submissions: self.submissions_max,
        })
    }

    /// Runs all stages in one session, which ends with its connection. Fails with `WouldBlock`
    /// after `hung_after` without progress.
    fn submit(&self, job: &Job, mut work: Work) -> io::Result<Vec<Block>> {
        let gateway = &mut self.connect().map_err(|error| {
            io::Error::other(format!("cannot connect to {}: {error}", self.scheduler))
        })?;
        call::<u64>(gateway, &Request::Open)?;
        // The gateway would give up on a cluster without executors sooner than `hung_after`.
        let start = Instant::now();
        while call::<Status>(gateway, &Request::Status)?.slots == 0 {
            if start.elapsed() >= self.hung_after {
                return Err(ErrorKind::WouldBlock.into());
            }
            thread::sleep(Duration::from_millis(20));
        }
        // A job lists each stage after its parents, and ends with the stage of the results.
        let mut results = Vec::new();
        for (stage, plan) in job.plan().iter().enumerate() {
            work.stage = stage;
            results = run_stage(gateway, &work, plan.tasks)?;
        }
        Ok(results)
    }

    fn connect(&self) -> io::Result<Connection> {
        let url: Uri = self.scheduler.parse().map_err(io::Error::other)?;
        let host = url.host().ok_or(ErrorKind::InvalidInput)?;
        let socket = TcpStream::connect(format!("{host}:{}", url.port_u16().unwrap_or(80)))?;
        let (connection, _) = Connection::open(socket, &NO_CREDENTIALS)?;
        // A socket's timeout cannot be zero.
        let timeout = self.hung_after.max(Duration::from_nanos(1));
        connection.socket().set_read_timeout(Some(timeout))?;
        Ok(connection)
    }
}

/// Returns the result of each task.
fn run_stage(gateway: &mut Connection, work: &Work, tasks: usize) -> io::Result<Vec<Block>> {
    if tasks == 0 {
        return Ok(Vec::new());
    }
    let number = work.stage as u64;
    let description = to_bytes(work)?.into();
    call::<()>(gateway, &Request::Put(Blob::Stage(number), description))?;
    let partitions = (0..tasks as u64).collect();
    let reports: Vec<Option<ByteBuf>> = call(gateway, &Request::Run(number, partitions))?;
    let read_report = |report: Option<ByteBuf>| {
        let missing = || io::Error::other("an executor sent no report: see its output");
        let report: Report = from_bytes(&report.ok_or_else(missing)?)?;
        let result = report.map_err(io::Error::other)?;
        Ok(Block::Bytes(result.into_vec().into()))
    };
    reports.into_iter().map(read_report).collect()
}

/// Like `Gateway::call`, whose connection cannot have a timeout.
fn call<T: DeserializeOwned>(gateway: &mut Connection, request: &Request) -> io::Result<T> {
    send(gateway, request)?;
    receive::<Result<T, String>>(gateway)?.map_err(io::Error::other)
}
