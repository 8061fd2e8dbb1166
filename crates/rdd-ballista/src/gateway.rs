//! The gateway: submits the stages of programs to Ballista, and keeps the blobs of their sessions.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rdd::internal::cluster_protocol::{Blob, ByteBuf, Request, accept, receive, send};
use serde::Serialize;
use tcp_mesh::Stream;
use tcp_mesh::tls::Tls;
use tempfile::{NamedTempFile, TempDir};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::host::{private_directory, random_number};
use crate::plan::Submission;
use crate::scheduler::Scheduler;

struct Gateway {
    scheduler: Arc<Scheduler>,
    tls: Tls,
    runtime: Handle,
    directory: PathBuf,
    sessions: Mutex<HashMap<u64, Arc<Session>>>,
}

struct Session {
    number: u64,
    directory: TempDir,
    /// The partitions of each running submission that have no report yet.
    unreported: watch::Sender<HashMap<u64, HashSet<u64>>>,
    ended: OnceLock<()>,
}

impl Session {
    fn path(&self, blob: Blob) -> PathBuf {
        self.directory.path().join(format!("{blob:?}"))
    }
}

pub(crate) async fn serve(
    listener: TcpListener,
    scheduler: Arc<Scheduler>,
    directory: PathBuf,
    tls: Tls,
) {
    let gateway = Arc::new(Gateway {
        scheduler,
        tls,
        runtime: Handle::current(),
        directory,
        sessions: Mutex::default(),
    });
    loop {
        let started = listener.accept().await.and_then(|(stream, _)| {
            let (gateway, socket) = (gateway.clone(), stream.into_std()?);
            socket.set_nonblocking(false)?;
            thread::Builder::new().spawn(move || {
                let mut client = Client {
                    stream: accept(socket, &gateway.tls)?,
                    gateway,
                    session: None,
                    is_owner: false,
                    executor: None,
                };
                client.serve()
            })
        });
        if let Err(error) = started {
            log::warn!("cannot accept a connection: {error}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

struct Client {
    gateway: Arc<Gateway>,
    stream: Stream,
    session: Option<Arc<Session>>,
    /// Whether the session ends with this connection.
    is_owner: bool,
    /// The ID of the executor that ends with this connection.
    executor: Option<String>,
}

impl Client {
    /// Serves until the peer disconnects or sends an invalid message.
    fn serve(&mut self) -> io::Result<()> {
        loop {
            let request = receive(&mut self.stream)?;
            if let Err(error) = self.handle(request) {
                send(&mut self.stream, &Err::<(), _>(format!("{error:#}")))?;
            }
        }
    }

    fn handle(&mut self, request: Request) -> Result<()> {
        match request {
            Request::Open => {
                ensure!(self.session.is_none(), "the connection has a session");
                let number = random_number();
                let session = Arc::new(Session {
                    number,
                    directory: private_directory(&self.gateway.directory)?,
                    unreported: watch::Sender::default(),
                    ended: OnceLock::new(),
                });
                self.gateway.sessions.lock().insert(number, session.clone());
                (self.session, self.is_owner) = (Some(session), true);
                self.reply(number)
            }
            Request::Attach(number) => {
                ensure!(self.session.is_none(), "the connection has a session");
                self.session = self.gateway.sessions.lock().get(&number).cloned();
                self.session()?;
                self.reply(())
            }
            Request::Status => self.reply(
                self.gateway
                    .runtime
                    .block_on(self.gateway.scheduler.status()),
            ),
            Request::Put(blob, bytes) => {
                let session = self.session()?;
                // Write to a temporary file and rename it, because two attempts of a task may
                // report at the same time.
                let mut file = NamedTempFile::new_in(&session.directory)?;
                file.write_all(&bytes)?;
                file.persist(session.path(blob))?;
                if let Blob::Report(number, partition) = blob {
                    session.unreported.send_if_modified(|all| {
                        all.get_mut(&number)
                            .is_some_and(|partitions| partitions.remove(&partition))
                    });
                }
                self.reply(())
            }
            Request::Get(blob) => {
                let bytes = fs::read(self.session()?.path(blob));
                self.reply(ByteBuf::from(
                    bytes.with_context(|| format!("cannot read {blob:?}"))?,
                ))
            }
            Request::Run(number, partitions) => self.reply(self.run(number, &partitions)?),
            Request::Register(executor) => {
                self.executor = Some(executor);
                self.reply(())
            }
            Request::AwaitTasks(seen) => {
                let wakeups = self
                    .gateway
                    .runtime
                    .block_on(self.gateway.scheduler.await_tasks(seen));
                self.reply(wakeups)
            }
            Request::IsPending(number, partition) => {
                let unreported = self.session()?.unreported.borrow();
                let is_pending = unreported
                    .get(&number)
                    .is_some_and(|all| all.contains(&partition));
                drop(unreported);
                self.reply(is_pending)
            }
            Request::AwaitEnd => {
                match &self.session {
                    Some(session) if !self.is_owner => *session.ended.wait(),
                    // Otherwise block until the peer disconnects. An executor keeps this connection
                    // open to detect when this process exits.
                    _ => _ = self.stream.socket().peek(&mut [0])?,
                }
                self.reply(())
            }
        }
    }

    fn run(&self, number: u64, partitions: &[u64]) -> Result<Vec<Option<ByteBuf>>> {
        ensure!(!partitions.is_empty(), "a stage needs a partition");
        let session = self.session()?;
        let submission = Submission {
            session: session.number,
            number,
        };
        // The driver sends nothing while it waits, so any event means that it is gone.
        let abandoned = || {
            !self
                .stream
                .socket()
                .peek(&mut [0])
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        self.stream.socket().set_nonblocking(true)?;
        let run = self
            .gateway
            .scheduler
            .run(submission, partitions, &abandoned);
        let unreported = &session.unreported;
        unreported.send_modify(|all| _ = all.insert(number, partitions.iter().copied().collect()));
        let mut changes = unreported.subscribe();
        // Finish as soon as all partitions have reported, because Ballista learns that the last
        // task has ended only at its executor's next poll.
        let reported = changes.wait_for(|all| all.get(&number).is_none_or(HashSet::is_empty));
        let result = self.gateway.runtime.block_on(async {
            tokio::select! {
                result = run => result,
                _ = reported => Ok(()),
            }
        });
        unreported.send_modify(|all| _ = all.remove(&number));
        self.stream.socket().set_nonblocking(false)?;
        result?;
        fs::remove_file(session.path(Blob::Stage(number)))?;
        let take_report = |partition: &u64| {
            let path = session.path(Blob::Report(number, *partition));
            let report = fs::read(&path).ok()?;
            fs::remove_file(path).ok().map(|()| report.into())
        };
        Ok(partitions.iter().map(take_report).collect())
    }

    fn session(&self) -> Result<&Session> {
        self.session.as_deref().context("the program has ended")
    }

    fn reply(&mut self, value: impl Serialize) -> Result<()> {
        Ok(send(&mut self.stream, &Ok::<_, String>(value))?)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some(session) = self.session.as_ref().filter(|_| self.is_owner) {
            self.gateway.sessions.lock().remove(&session.number);
            session.ended.get_or_init(|| ());
        }
        if let Some(executor) = self.executor.take() {
            self.gateway
                .runtime
                .block_on(self.gateway.scheduler.remove_executor(executor));
        }
    }
}
