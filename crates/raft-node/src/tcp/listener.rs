//! Serves the connections of peers and clients.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tcp_mesh::Security;
use tokio::net::TcpListener;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::sleep;

use super::stream::{Connection, Role, SILENCE_MAX, encode, write_frames};
use crate::backup::PinnedSnapshot;
use crate::descriptors::User;
use crate::host::Response;
use crate::host::request::Operation;
use crate::node::Responder;
use crate::{Error, Inbox, frame};

/// The limit on a client's open requests, in semaphore permits. Each request takes one permit, and
/// one more for each `PERMIT_BYTES`.
const PERMITS: usize = 4_096;
const PERMIT_BYTES: usize = 16 << 10;
/// The limits for all clients together.
const CLIENTS_MAX: usize = 16_384;
const REQUEST_BYTES_MAX: usize = 256 << 20;
const UNSENT_BYTES_MAX: usize = 512 << 20;
/// Beyond the limit for unsent answers, a client that holds this much of them is disconnected.
const SLOW_CLIENT_BYTES: usize = 1 << 20;

const TOO_MANY_CLIENTS: &str = "too many clients: raise the node's limit of open files";

/// What all clients of a node share.
struct Budget {
    clients: Semaphore,
    request_bytes: Arc<Semaphore>,
    unsent_bytes: AtomicUsize,
}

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
    let budget = Arc::new(Budget {
        clients: Semaphore::new(CLIENTS_MAX),
        request_bytes: Arc::new(Semaphore::new(REQUEST_BYTES_MAX)),
        unsent_bytes: AtomicUsize::new(0),
    });
    let mut tasks = tokio::task::JoinSet::new();
    let failures = Warnings::default();
    let rejections = Arc::new(Warnings::default());
    loop {
        let (socket, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.warn(format_args!("cannot accept connections: {error}"));
                sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        if !User::Peer.may_keep(&socket) {
            failures.warn(format_args!(
                "cannot accept connections: raise the limit of open files"
            ));
            continue;
        }
        let has_room_for_client = User::Client.may_keep(&socket);
        let security = security.clone();
        let inbox = inbox.clone();
        let budget = budget.clone();
        let rejections = rejections.clone();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            match Connection::accept(socket, &security, &inbox.cluster).await {
                Ok((connection, role)) => {
                    let role = role.and_then(|role| match role {
                        Role::Client if !has_room_for_client => Err(TOO_MANY_CLIENTS.to_owned()),
                        role => Ok(role),
                    });
                    if let Err(error) = serve(connection, role, &inbox, &budget).await {
                        log::debug!("the connection from {from} has ended: {error}");
                    }
                }
                Err(error) if is_stranger(&error) => {
                    rejections.warn(format_args!("rejected a connection from {from}: {error}"));
                }
                Err(error) => log::debug!("the handshake with {from} has failed: {error}"),
            }
        });
    }
}

async fn serve(
    mut connection: Connection,
    role: Result<Role, String>,
    inbox: &Inbox,
    budget: &Arc<Budget>,
) -> io::Result<()> {
    let client = role.and_then(|role| match role {
        Role::Peer => Ok(None),
        Role::Client => budget
            .clients
            .try_acquire()
            .map(Some)
            .map_err(|_| format!("a node accepts {CLIENTS_MAX} clients: share a `Client`")),
    });
    connection.send(&client.as_ref().map(drop)).await?;
    match client.map_err(io::Error::other)? {
        Some(_permit) => serve_client(connection, inbox, budget).await,
        None => loop {
            inbox.deliver(connection.reader.next().await?.to_vec());
        },
    }
}

/// What the answers to one client need.
struct Answers {
    frames: mpsc::UnboundedSender<(Vec<u8>, Option<Unsent>)>,
    budget: Arc<Budget>,
    unsent_bytes: Arc<AtomicUsize>,
    is_too_slow: Notify,
    /// The snapshot that the client downloads as a backup.
    backup: Mutex<Option<Arc<PinnedSnapshot>>>,
}

/// Counts an answer until it is written.
struct Unsent {
    bytes: usize,
    budget: Arc<Budget>,
    of_client: Arc<AtomicUsize>,
    _request: OwnedSemaphorePermit,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.budget.unsent_bytes.fetch_sub(self.bytes, Relaxed);
        self.of_client.fetch_sub(self.bytes, Relaxed);
    }
}

impl Answers {
    fn send(&self, id: u64, result: Result<Response, Error>, request: OwnedSemaphorePermit) {
        let answer = |result| encode(&Answer::Some((id, result)));
        let frame = answer(result).or_else(|error| answer(Err(Error::Failed(error.to_string()))));
        let frame = frame.unwrap_or_default();
        let of_all = self.budget.unsent_bytes.fetch_add(frame.len(), Relaxed);
        let of_client = self.unsent_bytes.fetch_add(frame.len(), Relaxed);
        let unsent = Unsent {
            bytes: frame.len(),
            budget: self.budget.clone(),
            of_client: self.unsent_bytes.clone(),
            _request: request,
        };
        if of_all > UNSENT_BYTES_MAX && of_client > SLOW_CLIENT_BYTES {
            return self.is_too_slow.notify_one();
        }
        drop(self.frames.send((frame, Some(unsent))));
    }

    fn backup_part(&self, number: u64) -> Result<Response, Error> {
        let snapshot = self.backup.lock().clone();
        let snapshot = snapshot.ok_or_else(|| Error::Refused("no backup was begun".to_owned()))?;
        let part = snapshot.backup_part(number);
        let part = part.map_err(|error| Error::Failed(error.to_string()))?;
        Ok(Response::new(0, part.into()))
    }
}

async fn serve_client(
    Connection { mut reader, writer }: Connection,
    inbox: &Inbox,
    budget: &Arc<Budget>,
) -> io::Result<()> {
    let (frames, mut unsent) = mpsc::unbounded_channel();
    let answers = Arc::new(Answers {
        frames,
        budget: budget.clone(),
        unsent_bytes: Arc::default(),
        is_too_slow: Notify::new(),
        backup: Mutex::default(),
    });
    let permits = Arc::new(Semaphore::new(PERMITS));
    let read = async {
        loop {
            let bytes = &reader.next().await?[frame::HEADER_BYTES..];
            let (id, group, operation): (u64, _, _) =
                frame::decode(bytes).map_err(io::Error::other)?;
            let permit = acquire(&permits, 1 + bytes.len() / PERMIT_BYTES).await?;
            let share = acquire(&budget.request_bytes, bytes.len()).await?;
            let answers = answers.clone();
            if let Operation::BackupPart(number) = operation {
                tokio::task::spawn_blocking(move || {
                    answers.send(id, answers.backup_part(number), permit);
                });
                continue;
            }
            let is_backup = matches!(operation, Operation::Backup);
            let respond = move |mut result: Result<Response, Error>| {
                drop(share);
                if is_backup && let Ok(response) = &mut result {
                    *answers.backup.lock() = response.snapshot.take().map(Arc::from);
                }
                answers.send(id, result, permit);
            };
            let operation = if is_backup {
                Operation::Snapshot
            } else {
                operation
            };
            inbox.submit(group, operation, Responder::Remote(Box::new(respond)));
        }
    };
    // Keepalives let a client wait for a slow query, and still detect a frozen node.
    let keep_alive = async {
        loop {
            sleep(SILENCE_MAX / 4).await;
            drop(answers.frames.send((encode(&Answer::None)?, None)));
        }
    };
    tokio::select! {
        result = read => result,
        result = keep_alive => result,
        result = write_frames(writer, Vec::new(), &mut unsent) => result,
        () = answers.is_too_slow.notified() => Err(io::Error::other("the client reads too slowly")),
    }
}

async fn acquire(semaphore: &Arc<Semaphore>, count: usize) -> io::Result<OwnedSemaphorePermit> {
    let count = u32::try_from(count).map_err(io::Error::other)?;
    let permit = semaphore.clone().acquire_many_owned(count).await;
    permit.map_err(io::Error::other)
}
