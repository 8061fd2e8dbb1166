//! A client's connection to one node.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tcp_mesh::Security;
use tokio::sync::{mpsc, oneshot};

use crate::host::Response;
use crate::host::request::Operation;
use crate::tcp::listener::Answer;
use crate::tcp::stream::{Connection, Role, SILENCE_MAX, encode, write_frames};
use crate::{Error, GroupId};

/// The open requests of a connection. `None` once it has ended.
type Waiting = Arc<Mutex<Option<FxHashMap<u64, oneshot::Sender<Result<Response, Error>>>>>>;

/// No request with this ID waits for its answer.
const UNANSWERED: u64 = 0;

#[derive(Clone)]
pub(super) struct Link {
    address: Arc<str>,
    /// A frame may have a sender, which is dropped once the frame is written.
    frames: mpsc::UnboundedSender<(Vec<u8>, Option<oneshot::Sender<()>>)>,
    waiting: Waiting,
    next_id: Arc<AtomicU64>,
    /// Whether the node at the other end has shown that it belongs to the client's cluster.
    pub(super) is_checked: Arc<AtomicBool>,
}

impl Link {
    /// Connects in the background. The connection ends when all clones are dropped.
    pub(super) fn open(address: &str, security: &Security, cluster: &Arc<str>) -> Self {
        let (frames, mut unsent) = mpsc::unbounded_channel();
        let link = Self {
            address: address.into(),
            frames,
            waiting: Arc::new(Mutex::new(Some(FxHashMap::default()))),
            next_id: Arc::new(AtomicU64::new(UNANSWERED + 1)),
            is_checked: Arc::default(),
        };
        let address = link.address.clone();
        let security = security.clone();
        let cluster = cluster.clone();
        let requests = OpenRequests(link.waiting.clone());
        tokio::spawn(async move {
            let Connection { mut reader, writer } =
                match Connection::open(&address, &security, &cluster, Role::Client).await {
                    Ok(connection) => connection,
                    Err(error) if needs_credentials(&security, &error) => {
                        return requests.fail(&Error::Refused(error.to_string()));
                    }
                    Err(error) => return requests.fail(&Error::Unavailable(error.to_string())),
                };
            reader.patience = Some(SILENCE_MAX);
            let read = async {
                while let Ok(answer) = reader.decode().await {
                    requests.complete(answer);
                }
            };
            tokio::select! {
                () = read => {}
                _ = write_frames(writer, Vec::new(), &mut unsent) => {}
            }
        });
        link
    }

    pub(super) fn is_closed(&self) -> bool {
        self.frames.is_closed()
    }

    pub(super) async fn send(
        &self,
        group: GroupId,
        operation: &Operation,
    ) -> Result<Response, Error> {
        let address = &self.address;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, result) = oneshot::channel();
        match (&mut *self.waiting.lock(), encode(&(id, group, operation))) {
            (Some(waiting), Ok(frame)) => {
                waiting.insert(id, sender);
                drop(self.frames.send((frame, None)));
            }
            _ => return Err(Error::Unavailable(format!("{address}: cannot connect"))),
        }
        let lost = |_| Error::Unknown(format!("{address}: the connection was lost"));
        result.await.map_err(lost)?
    }

    /// Returns once the request is written, or the connection has ended.
    pub(super) async fn send_without_answer(&self, group: GroupId, operation: &Operation) {
        let (sender, written) = oneshot::channel();
        if let Ok(frame) = encode(&(UNANSWERED, group, operation)) {
            drop(self.frames.send((frame, Some(sender))));
            let _dropped = written.await;
        }
    }
}

/// Another attempt would be refused in the same way.
fn needs_credentials(security: &Security, error: &io::Error) -> bool {
    matches!(security, Security::Loopback) && error.kind() == io::ErrorKind::PermissionDenied
}

/// A guard that fails a connection's open requests when its task ends.
struct OpenRequests(Waiting);

impl OpenRequests {
    fn complete(&self, answer: Answer) {
        if let Some((id, result)) = answer
            && let Some(sender) = self
                .0
                .lock()
                .as_mut()
                .and_then(|waiting| waiting.remove(&id))
        {
            drop(sender.send(result));
        }
    }

    fn fail(&self, error: &Error) {
        let waiting = self.0.lock().take();
        waiting
            .into_iter()
            .flatten()
            .for_each(|(_, sender)| drop(sender.send(Err(error.clone()))));
    }
}

impl Drop for OpenRequests {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}
