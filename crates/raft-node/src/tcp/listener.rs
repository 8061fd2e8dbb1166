//! Serves the connections of peers and clients.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tcp_mesh::Security;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::stream::{Connection, Role, STALL_TIMEOUT, encode, write_frames};
use crate::host::Response;
use crate::node::Responder;
use crate::{Error, Inbox, frame};

/// The limit on a client's open requests, in semaphore permits. Each request takes one permit, and
/// one more for each `PERMIT_BYTES`.
const PERMITS: usize = 4_096;
const PERMIT_BYTES: usize = 16 << 10;

/// The ID of a request and its result, or `None` as a keepalive.
pub(super) type Answer = Option<(u64, Result<Response, Error>)>;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Logs at most one warning in each interval, so that others cannot fill the log.
#[derive(Default)]
struct Warnings(Mutex<Option<Instant>>);

impl Warnings {
    fn warn(&self, text: fmt::Arguments<'_>) {
        let mut warned_at = self.0.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            log::warn!("{text}");
        }
    }
}

/// A health check, or a node that stops, only closes its connection.
fn is_stranger(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::InvalidData | ErrorKind::PermissionDenied
    )
}

pub(super) async fn accept(listener: TcpListener, security: Security, inbox: Inbox) {
    // Limit connections to half of the file descriptors, because the log needs some too. Clients
    // get half of the connections, so that they cannot lock out peers.
    let descriptors = getrlimit(Resource::Nofile)
        .current
        .and_then(|limit| usize::try_from(limit).ok());
    let limit = descriptors.unwrap_or(usize::MAX).min(1 << 16) / 2;
    let [connections, clients] = [limit, limit / 2].map(|limit| Arc::new(Semaphore::new(limit)));
    let mut tasks = tokio::task::JoinSet::new();
    let failures = Warnings::default();
    let rejections = Arc::new(Warnings::default());
    while let Ok(permit) = connections.clone().acquire_owned().await {
        let (socket, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.warn(format_args!("cannot accept connections: {error}"));
                sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let security = security.clone();
        let inbox = inbox.clone();
        let clients = clients.clone();
        let rejections = rejections.clone();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            match Connection::accept(socket, &security, &inbox.cluster).await {
                Ok((connection, role)) => {
                    if let Err(error) = serve(connection, role, &inbox, &clients).await {
                        log::debug!("the connection from {from} has ended: {error}");
                    }
                }
                Err(error) if is_stranger(&error) => {
                    rejections.warn(format_args!("rejected a connection from {from}: {error}"));
                }
                Err(error) => log::debug!("the handshake with {from} has failed: {error}"),
            }
            drop(permit);
        });
    }
}

async fn serve(
    mut connection: Connection,
    role: Result<Role, String>,
    inbox: &Inbox,
    clients: &Semaphore,
) -> io::Result<()> {
    let client = role.and_then(|role| match role {
        Role::Peer => Ok(None),
        Role::Client => clients
            .try_acquire()
            .map(Some)
            .map_err(|_| "too many clients: raise the limit of open files".to_owned()),
    });
    connection.send(&client.as_ref().map(drop)).await?;
    match client.map_err(io::Error::other)? {
        Some(_permit) => serve_client(connection, inbox).await,
        None => loop {
            inbox.deliver(connection.reader.next().await?.to_vec());
        },
    }
}

async fn serve_client(
    Connection { mut reader, writer }: Connection,
    inbox: &Inbox,
) -> io::Result<()> {
    let ((answers, mut unsent), permits) =
        (mpsc::unbounded_channel(), Arc::new(Semaphore::new(PERMITS)));
    let read = async {
        loop {
            let bytes = &reader.next().await?[frame::HEADER_BYTES..];
            let (id, group, operation): (u64, _, _) =
                frame::decode(bytes).map_err(io::Error::other)?;
            let count = u32::try_from(1 + bytes.len() / PERMIT_BYTES).map_err(io::Error::other)?;
            let (permit, answers) = (
                permits.clone().acquire_many_owned(count).await.ok(),
                answers.clone(),
            );
            let respond = move |result| {
                let answer = |result| encode(&Answer::Some((id, result)));
                let frame =
                    answer(result).or_else(|error| answer(Err(Error::Failed(error.to_string()))));
                drop(answers.send((frame.unwrap_or_default(), permit)));
            };
            inbox.submit(group, operation, Responder::Remote(Box::new(respond)));
        }
    };
    // Keepalives let a client wait for a slow query, and still detect a frozen node.
    let keep_alive = async {
        loop {
            sleep(STALL_TIMEOUT / 5).await;
            drop(answers.send((encode(&Answer::None)?, None)));
        }
    };
    tokio::select! {
        result = read => result,
        result = keep_alive => result,
        result = write_frames(writer, Vec::new(), &mut unsent) => result,
    }
}
