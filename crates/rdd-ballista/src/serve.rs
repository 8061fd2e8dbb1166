//! Runs the scheduler and the executors of a cluster in the user's own binary.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use ballista_core::error::Result;
use ballista_executor::executor_process::{ExecutorProcessConfig, start_executor_process};
use ballista_scheduler::cluster::BallistaCluster;
use ballista_scheduler::config::SchedulerConfig;
use ballista_scheduler::scheduler_process::start_server;

use crate::cluster::MESSAGE_BYTES;
use crate::node::Codec;
use crate::registry::Registry;

/// Runs the scheduler until the process is told to stop. Executors connect to it at `address`.
///
/// # Errors
///
/// If it cannot listen on the address.
pub async fn serve_scheduler(registry: Arc<Registry>, address: SocketAddr) -> Result<()> {
    serve_scheduler_as(registry, address, &address.ip().to_string()).await
}

/// Like [`serve_scheduler`], but with a host name that differs from the listen address. In a
/// container it listens on `0.0.0.0`, and others use its host name.
///
/// # Errors
///
/// If it cannot listen on the address.
pub async fn serve_scheduler_as(
    registry: Arc<Registry>,
    address: SocketAddr,
    host: &str,
) -> Result<()> {
    eprintln!("{NO_TLS_WARNING}");
    let message_bytes = u32::try_from(MESSAGE_BYTES).unwrap_or(u32::MAX);
    let config = Arc::new(SchedulerConfig {
        bind_host: address.ip().to_string(),
        bind_port: address.port(),
        external_host: host.to_owned(),
        executor_timeout_seconds: EXECUTOR_TIMEOUT_SECONDS,
        expire_dead_executor_interval_seconds: 1,
        grpc_server_max_decoding_message_size: message_bytes,
        grpc_server_max_encoding_message_size: message_bytes,
        override_physical_codec: Some(Arc::new(Codec::new(registry))),
        ..SchedulerConfig::default()
    });
    let cluster = BallistaCluster::new_from_config(&config).await?;
    start_server(cluster, address, config).await
}

/// The addresses and resources of an executor.
#[derive(Clone, Debug)]
pub struct Executor<'a> {
    /// Address of the scheduler.
    pub scheduler: SocketAddr,
    /// Address where other executors fetch blocks. The scheduler uses the next port.
    pub address: SocketAddr,
    /// Number of concurrent tasks. Avoid 1, because Ballista 55 loses an executor's only slot when
    /// another executor fails.
    pub slots: usize,
    /// Folder for blocks.
    pub folder: &'a Path,
}

/// Runs an executor until the process is told to stop. Other executors connect to it at its
/// address.
///
/// # Errors
///
/// If it cannot listen on the address, or cannot reach the scheduler.
pub async fn serve_executor(registry: Arc<Registry>, executor: &Executor<'_>) -> Result<()> {
    let hosts = [executor.address, executor.scheduler].map(|address| address.ip().to_string());
    serve_executor_as(registry, executor, &hosts[0], &hosts[1]).await
}

/// Like [`serve_executor`], but others connect to the host name `host` instead of the listen
/// address, and the scheduler is also given by its host name.
///
/// # Errors
///
/// If it cannot listen on the address, or cannot reach the scheduler.
pub async fn serve_executor_as(
    registry: Arc<Registry>,
    executor: &Executor<'_>,
    host: &str,
    scheduler_host: &str,
) -> Result<()> {
    eprintln!("{NO_TLS_WARNING}");
    let message_bytes = u32::try_from(MESSAGE_BYTES).unwrap_or(u32::MAX);
    let config = ExecutorProcessConfig {
        bind_host: executor.address.ip().to_string(),
        external_host: Some(host.to_owned()),
        port: executor.address.port(),
        grpc_port: executor.address.port() + 1,
        scheduler_host: scheduler_host.to_owned(),
        scheduler_port: executor.scheduler.port(),
        scheduler_connect_timeout_seconds: 30,
        vcores: executor.slots,
        work_dir: Some(executor.folder.display().to_string()),
        grpc_max_decoding_message_size: message_bytes,
        grpc_max_encoding_message_size: message_bytes,
        executor_heartbeat_interval_seconds: 1,
        override_physical_codec: Some(Arc::new(Codec::new(registry))),
        ..ExecutorProcessConfig::default()
    };
    start_executor_process(Arc::new(config)).await
}

/// An executor that sends no heartbeat for this long is considered dead.
const EXECUTOR_TIMEOUT_SECONDS: u64 = 5;

const NO_TLS_WARNING: &str = "rdd-ballista: warning: servers of named jobs have no TLS, so anyone \
    who reaches their ports can use this user's files: use the command `rdd-ballista cluster`";
