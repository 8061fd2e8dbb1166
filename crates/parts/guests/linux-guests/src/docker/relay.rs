//! Relays Docker's API from a socket on the host. Data passes through unchanged, so that streams
//! and upgraded connections work. There are two exceptions: responses to container start and stop
//! requests are delayed until the host's ports are updated, and advice is added to mount errors.

use std::borrow::Cow;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use super::api::Api;
use super::mounts;
use super::published::PublishedPorts;
use crate::limits;

/// A request that changes which ports are published.
#[derive(Debug, PartialEq, Eq)]
enum PortChange {
    /// Starts the container with this name or ID.
    Start(String),
    Stop,
}

#[derive(Clone, Debug)]
pub(super) struct Relay {
    pub(super) api: Api,
    pub(super) published: Arc<PublishedPorts>,
}

impl Relay {
    pub(super) fn serve(&self, listener: &UnixListener) {
        for client in listener.incoming() {
            let Ok(client) = client.map(Arc::new) else {
                // Back off: file descriptors are exhausted until other connections close.
                thread::sleep(Duration::from_millis(50));
                continue;
            };
            if let Err(error) = self.spawn_relay(&client) {
                send_error_response(
                    &client,
                    &format!("cannot serve another connection: {error}"),
                );
            }
        }
    }

    /// Starts a thread for each direction.
    fn spawn_relay(&self, client: &Arc<UnixStream>) -> io::Result<()> {
        let (client, daemon) = (Arc::clone(client), self.api.connect()?);
        let relay = self.clone();
        limits::spawn(move || {
            let (changes, changed) = mpsc::channel();
            thread::scope(|scope| {
                let started = thread::Builder::new().spawn_scoped(scope, || {
                    let _ = relay.relay_requests(&client, &daemon, &changes);
                    // The input of an attached container has ended; its output continues.
                    let _ = daemon.shutdown(Shutdown::Write);
                });
                match started.map_err(limits::explained) {
                    Ok(_) => drop(relay.relay_responses(&daemon, &client, &changed)),
                    Err(error) => {
                        send_error_response(
                            &client,
                            &format!("cannot serve a connection: {error}"),
                        );
                    }
                }
                // Shut down both sockets, which also ends the thread for the other direction.
                let _ = (
                    daemon.shutdown(Shutdown::Both),
                    client.shutdown(Shutdown::Both),
                );
            });
        })?;
        Ok(())
    }

    fn relay_requests(
        &self,
        client: &UnixStream,
        daemon: &UnixStream,
        changes: &Sender<PortChange>,
    ) -> io::Result<()> {
        copy(client, daemon, |bytes| {
            if let Some(reason) = mounts::copy_request_error(&self.api, bytes) {
                send_error_response(client, &reason);
                // Drain the client's archive. Otherwise the client would report a broken pipe
                // instead of our error.
                let _ = io::copy(&mut &*client, &mut io::sink());
                return None;
            }
            let Some(change) = detect_port_change(bytes) else {
                return Some(bytes.into());
            };
            if let PortChange::Start(name) = &change {
                // Discard any refusal left from an earlier start.
                self.published.take_refusal(name);
            }
            changes.send(change).ok().map(|()| bytes.into())
        })
    }

    fn relay_responses(
        &self,
        daemon: &UnixStream,
        client: &UnixStream,
        changed: &Receiver<PortChange>,
    ) -> io::Result<()> {
        copy(daemon, client, |bytes| {
            match changed.try_recv() {
                Ok(PortChange::Start(name)) if bytes.starts_with(b"HTTP/") => {
                    self.published.update();
                    if let Some(reason) = self.published.take_refusal(&name) {
                        send_error_response(client, &reason);
                        return None;
                    }
                }
                Ok(PortChange::Stop) if self.published.has_ports() => self.published.update(),
                _ => {}
            }
            let advised = mounts::add_mount_advice(bytes);
            Some(advised.map_or_else(|| bytes.into(), |text| text.into_bytes().into()))
        })
    }
}

/// Copies data through `filter` until EOF, or until the filter returns `None`.
fn copy(
    mut from: &UnixStream,
    mut to: &UnixStream,
    mut filter: impl FnMut(&[u8]) -> Option<Cow<'_, [u8]>>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => match filter(&buffer[..count]) {
                Some(bytes) => to.write_all(&bytes)?,
                None => return Ok(()),
            },
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Detects a request that starts or stops a container. Clients send the request line in one write
/// after the previous response, so it starts the buffer. The event stream catches any request
/// missed here.
fn detect_port_change(bytes: &[u8]) -> Option<PortChange> {
    let target = bytes.strip_prefix(b"POST /");
    let target = target.or_else(|| bytes.strip_prefix(b"DELETE /"))?;
    let path = target.split(|byte| b" ?".contains(byte)).next()?;
    let (_, path) = str::from_utf8(path).ok()?.split_once("containers/")?;
    match path.trim_start_matches('/').split_once('/') {
        Some((name, "start" | "restart")) => Some(PortChange::Start(name.to_owned())),
        Some((_, "stop" | "kill")) => Some(PortChange::Stop),
        None if bytes.starts_with(b"DELETE") => Some(PortChange::Stop),
        _ => None,
    }
}

/// Sends an error response in the daemon's format.
fn send_error_response(mut client: &UnixStream, message: &str) {
    let body = serde_json::json!({ "message": message }).to_string();
    let response = format!(
        "HTTP/1.1 500 Internal Server Error\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    let _ = client.write_all(response.as_bytes());
}

const BUFFER: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_change_ports_are_recognized() {
        let of = |line: &str| {
            detect_port_change(format!("{line} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())
        };
        let start = Some(PortChange::Start("web".to_owned()));
        assert_eq!(of("POST /v1.41/containers/web/start"), start);
        assert_eq!(of("POST /containers/web/restart?t=1"), start);
        assert_eq!(
            of("POST /v1.41/containers/web/stop"),
            Some(PortChange::Stop)
        );
        assert_eq!(of("DELETE /containers/web?force=1"), Some(PortChange::Stop));
        assert_eq!(of("POST /v1.41/containers/create?name=a/start"), None);
        assert_eq!(of("POST /v1.41/exec/0f/start"), None);
        assert_eq!(of("GET /containers/web/start"), None);
        assert_eq!(detect_port_change(b"POST /\xff"), None);
    }
}
