//! Starts Ballista's executor.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use ballista_core::registry::BallistaFunctionRegistry;
use ballista_executor::executor_process::{ExecutorProcessConfig, start_executor_process};
use rdd::cluster_protocol::{Gateway, Request, Status, parse_address};

use crate::flight::BlockFiles;
use crate::plan::Codec;
use crate::workers::Workers;
use crate::{listen, next_port, slots};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The address that `rdd-ballista cluster` printed.
    #[arg(value_name = "ballista://HOST:PORT")]
    address: String,
    /// Port on which other executors fetch blocks. The next is used too; 0 selects free ones.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Concurrent tasks [default: the number of processors].
    #[arg(long)]
    slots: Option<NonZeroU16>,
}

pub(crate) async fn serve(args: &Args, directory: &Path) -> Result<()> {
    let address = parse_address(&args.address)?;
    let mut gateway = Gateway::connect(address)?;
    let status: Status = gateway.call(&Request::Status)?;
    let (own_ip, scheduler_ip) = gateway.addresses()?;
    let port = reserve_port(SocketAddr::new(own_ip, args.port)).await?;
    let grpc_port = reserve_port(SocketAddr::new(own_ip, next_port(args.port)?)).await?;
    let files = BlockFiles::new(SocketAddr::new(own_ip, port), directory);
    let workers = Arc::new(Workers::new(address, files));
    // Ballista copies the registry for each task, and no plan calls a function.
    let mut functions = BallistaFunctionRegistry::default();
    functions.scalar_functions.clear();
    functions.aggregate_functions.clear();
    functions.window_functions.clear();
    let config = ExecutorProcessConfig {
        bind_host: url_host(own_ip),
        external_host: Some(url_host(own_ip)),
        port,
        grpc_port,
        scheduler_host: url_host(scheduler_ip),
        scheduler_port: status.scheduler_port,
        vcores: slots(args.slots, 1),
        work_dir: Some(
            directory
                .to_str()
                .context("--directory must be UTF-8")?
                .to_owned(),
        ),
        executor_heartbeat_interval_seconds: 1,
        override_function_registry: Some(Arc::new(functions)),
        override_physical_codec: Some(Arc::new(Codec::new(Some(workers)))),
        ..ExecutorProcessConfig::default()
    };
    let scheduler_ended =
        tokio::task::spawn_blocking(move || gateway.call::<()>(&Request::AwaitEnd));
    tokio::select! {
        result = start_executor_process(Arc::new(config)) => Ok(result?),
        _ = scheduler_ended => Ok(()),
    }
}

/// Ballista binds its ports itself, and cannot use port 0. A closed connection leaves the port in
/// `TIME_WAIT`, so that the kernel assigns it to no other socket in the meantime.
async fn reserve_port(address: SocketAddr) -> Result<u16> {
    let listener = listen(address)?;
    let address = listener.local_addr()?;
    let _client = tokio::net::TcpStream::connect(address).await?;
    listener.accept().await?;
    Ok(address.port())
}

pub(crate) fn url_host(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    }
}
