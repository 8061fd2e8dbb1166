//! Runs the scheduler and the executors of a cluster in the user's own binary.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use ballista_core::error::{BallistaError, Result};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::channel::oneshot;
use rdd::internal::cluster_protocol::Gateway;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::registry::Registry;
use super::work::NamedTasks;
use super::{NO_CREDENTIALS, on_thread};
use crate::host::{listen, private_directory};
use crate::scheduler::Scheduler;
use crate::{executor, gateway};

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
    // Only drivers and executors build jobs.
    drop(registry);
    let host = host.to_owned();
    run_server(async move {
        let listener = listen(address)?;
        let directory = private_directory(&env::temp_dir())?;
        let (to_ballista, ballista_sockets) = unbounded();
        let (to_gateway, gateway_sockets) = unbounded();
        let address = listener.local_addr()?;
        let scheduler = Scheduler::start(address, host, ballista_sockets, None).await?;
        let path = directory.path().to_owned();
        tokio::spawn(gateway::serve(gateway_sockets, scheduler, path, None));
        loop {
            let Ok((socket, _)) = listener.accept().await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            tokio::spawn(route(socket, to_ballista.clone(), to_gateway.clone()));
        }
    })
    .await
}

type Sockets = UnboundedSender<io::Result<TcpStream>>;

/// Passes a connection to its server. This interface has one port for both, and only gRPC begins
/// with the `P` of HTTP/2's preface.
async fn route(socket: TcpStream, to_ballista: Sockets, to_gateway: Sockets) {
    let mut first = [0];
    let server = match socket.peek(&mut first).await {
        Ok(1) if first == *b"P" => to_ballista,
        Ok(1) => to_gateway,
        _ => return,
    };
    // This fails only if the server has ended, which should close the connection too.
    let _ = server.unbounded_send(Ok(socket));
}

/// The addresses and resources of an executor.
#[derive(Clone, Debug)]
pub struct Executor<'a> {
    /// Address of the scheduler.
    pub scheduler: SocketAddr,
    /// Address at which the executor listens.
    pub address: SocketAddr,
    /// Number of concurrent tasks. With 0, it is the number of processors.
    pub slots: usize,
    /// Folder for Ballista's files.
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
    let Executor {
        address,
        scheduler,
        slots,
        ..
    } = *executor;
    let folder = executor.folder.to_owned();
    let host = host.to_owned();
    let gateway_address = format!("{scheduler_host}:{}", scheduler.port());
    let tasks = Arc::new(NamedTasks {
        registry,
        gateway: gateway_address.clone(),
    });
    let serve = async move {
        let slots = NonZeroUsize::new(slots).map_or_else(thread::available_parallelism, Ok)?;
        let mut deadline = Some(Instant::now() + CONNECT_TIMEOUT);
        loop {
            let listener = listen(address)?;
            // Only the first connection has a deadline, so that the scheduler may restart.
            let gateway = connect(&gateway_address, deadline.take()).await?;
            let (_, scheduler_ip) = gateway.addresses()?;
            let scheduler = SocketAddr::new(scheduler_ip, scheduler.port());
            let port = listener.local_addr()?.port();
            let own = executor::new_executor(host.clone(), port, &folder, slots.get())?;
            executor::run(
                own,
                listener,
                tasks.clone(),
                gateway,
                &gateway_address,
                scheduler,
            )
            .await?;
        }
    };
    run_server(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            result = serve => result,
            _ = tokio::signal::ctrl_c() => Ok(()),
            _ = terminate.recv() => Ok(()),
        }
    })
    .await
}

async fn connect(address: &str, deadline: Option<Instant>) -> io::Result<Gateway> {
    loop {
        let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
        match Gateway::connect_with(address, &NO_CREDENTIALS) {
            Err(_) if !is_late => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Runs `server` until it ends, or until the returned future is dropped.
async fn run_server(
    server: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> Result<()> {
    // The servers make blocking calls, and their threads use the runtime for as long as a peer
    // stays connected. The caller's runtime may have one thread, or end sooner.
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(Runtime::new);
    eprintln!("{NO_TLS_WARNING}");
    let runtime = RUNTIME
        .as_ref()
        .map_err(|error| BallistaError::General(error.to_string()))?;
    let (_stop_on_drop, stopped) = oneshot::channel::<()>();
    let until_stopped = async {
        tokio::select! {
            result = server => result,
            _ = stopped => Ok(()),
        }
    };
    let result = on_thread(|| runtime.block_on(until_stopped)).await?;
    result.map_err(|error| BallistaError::General(format!("{error:#}")))
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

const NO_TLS_WARNING: &str = "rdd-ballista: warning: servers of named jobs have no TLS, so anyone \
    who reaches their ports can use this user's files: use the command `rdd-ballista cluster`";
