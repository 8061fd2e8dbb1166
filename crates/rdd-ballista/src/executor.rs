//! Starts Ballista's executor. It polls the scheduler for tasks, because the port to which
//! Ballista 56 would push them cannot have TLS.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use arrow_flight::flight_service_server::FlightServiceServer;
use ballista_core::BALLISTA_PROTOCOL_VERSION;
use ballista_core::registry::BallistaFunctionRegistry;
use ballista_core::serde::protobuf::ExecutorRegistration;
use ballista_core::serde::protobuf::scheduler_grpc_client::SchedulerGrpcClient;
use ballista_core::serde::scheduler::{
    ExecutorOperatingSystemSpecification, ExecutorSpecification,
};
use ballista_core::serde::{BallistaCodec, BallistaLogicalExtensionCodec};
use ballista_core::utils::{GrpcServerConfig, create_grpc_server, default_config_producer};
use ballista_executor::execution_loop::poll_loop;
use ballista_executor::executor::Executor;
use ballista_executor::flight_service::BallistaFlightService;
use ballista_executor::health::ExecutorHealth;
use ballista_executor::metrics::LoggingMetricsCollector;
use datafusion::execution::runtime_env::RuntimeEnv;
use rdd::internal::cluster_protocol::{Credentials, Gateway, Request, Status, parse_address};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use crate::flight::BlockFiles;
use crate::grpc;
use crate::host::{listen, slots_per_executor, url_host};
use crate::plan::Codec;
use crate::workers::Workers;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The address that `rdd-ballista cluster` printed.
    #[arg(value_name = "ballista://HOST:PORT")]
    address: String,
    /// Port on which other executors fetch blocks; 0 selects a free one.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Concurrent tasks [default: the number of processors].
    #[arg(long)]
    slots: Option<NonZeroU16>,
}

/// Passes tasks to workers until the scheduler ends.
pub(crate) async fn serve(args: &Args, directory: &Path) -> Result<()> {
    let address = parse_address(&args.address)?;
    let credentials = Credentials::from_env()?;
    let mut gateway = Gateway::connect(address, &credentials)?;
    let status: Status = gateway.call(&Request::Status)?;
    let (own_ip, scheduler_ip) = gateway.addresses()?;
    let listener = listen(SocketAddr::new(own_ip, args.port))?;
    let own = listener.local_addr()?;
    let slots = slots_per_executor(args.slots, 1);
    let executor = new_executor(own, directory, slots)?;
    let files = BlockFiles::new(own, directory, credentials.tls.clone());
    let workers = Workers::new(address, credentials.clone(), files);
    let scheduler = SocketAddr::new(scheduler_ip, status.scheduler_port);
    let channel = grpc::connect(grpc::endpoint(scheduler)?, credentials.tls.clone()).await;
    let channel = channel
        .with_context(|| format!("cannot connect to the scheduler's second port, {scheduler}"))?;
    let service = create_grpc_server(&GrpcServerConfig::default()).add_service(
        FlightServiceServer::new(BallistaFlightService::new(executor.work_dir.clone())),
    );
    let flight = grpc::serve(service, listener, credentials.tls.clone());
    let has_tasks = watch_tasks(Gateway::connect(address, &credentials)?);
    gateway.call::<()>(&Request::Register(executor.metadata.id.clone()))?;
    let codec: BallistaCodec = BallistaCodec::new(
        Arc::new(BallistaLogicalExtensionCodec::default()),
        Arc::new(Codec::new(Some(Arc::new(workers)))),
    );
    let client = SchedulerGrpcClient::new(channel);
    let tasks = poll_loop(
        client,
        Arc::new(executor),
        codec,
        Some(has_tasks),
        None,
        ExecutorHealth::new(),
    );
    let scheduler_ended = spawn_blocking(move || gateway.call::<()>(&Request::AwaitEnd));
    tokio::select! {
        result = tasks => Ok(result?),
        result = flight => Ok(result?),
        _ = scheduler_ended => Ok(()),
    }
}

/// Signals new tasks, which an idle executor would otherwise only find at its next poll.
fn watch_tasks(mut gateway: Gateway) -> Arc<Notify> {
    let receiver = Arc::new(Notify::new());
    let (sender, mut seen) = (receiver.clone(), 0);
    spawn_blocking(move || {
        while let Ok(number) = gateway.call(&Request::AwaitTasks(seen)) {
            seen = number;
            sender.notify_one();
        }
    });
    receiver
}

/// Creates an executor whose Arrow Flight service is at `address`.
fn new_executor(address: SocketAddr, directory: &Path, slots: usize) -> Result<Executor> {
    let registration = ExecutorRegistration {
        id: uuid::Uuid::new_v4().to_string(),
        host: Some(url_host(address.ip())),
        port: address.port().into(),
        // Reuse the Flight port as the gRPC port. The scheduler sends only cancellations to it, and
        // ignores their failure.
        grpc_port: address.port().into(),
        specification: Some(
            ExecutorSpecification::default()
                .with_vcores(slots.try_into()?)
                .into(),
        ),
        os_info: Some(ExecutorOperatingSystemSpecification::default().into()),
        ballista_protocol_version: BALLISTA_PROTOCOL_VERSION,
    };
    // Use an empty function registry, because Ballista copies it for each task and no plan calls a
    // function.
    let mut functions = BallistaFunctionRegistry::default();
    functions.scalar_functions.clear();
    functions.aggregate_functions.clear();
    functions.window_functions.clear();
    let (runtime, config) = (Arc::new(RuntimeEnv::default()), default_config_producer());
    Ok(Executor::with_default_execution_engine(
        registration,
        directory.to_str().context("--directory must be UTF-8")?,
        Arc::new(move |_| Ok(runtime.clone())),
        Arc::new(move || config.clone()),
        Arc::new(functions),
        Arc::new(LoggingMetricsCollector::default()),
        slots,
    ))
}
