//! An executor's workers: processes of a session's program, one per concurrent task.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use rdd::internal::cluster_protocol::{
    Blob, Credentials, Gateway, Invocation, Location, Request, WORKER_VARIABLE, WorkerRequest,
    WorkerSetup, from_bytes, receive, send, to_bytes,
};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tempfile::NamedTempFile;

use crate::flight::BlockFiles;
use crate::host::{private_directory, random_number};
use crate::plan::Submission;

#[derive(Debug)]
pub(crate) struct Workers {
    gateway: String,
    credentials: Credentials,
    files: BlockFiles,
    /// The sessions by ID. The lock is also held while a program is written or started, because
    /// starting it fails with `ETXTBSY` if another child has inherited the open file.
    sessions: Mutex<HashMap<u64, Arc<Session>>>,
}

#[derive(Debug)]
struct Session {
    number: u64,
    directory: PathBuf,
    invocation: Invocation,
    gateway: Mutex<Gateway>,
    idle: Mutex<Vec<Worker>>,
    /// The connections to all workers, to interrupt their tasks when the session ends.
    streams: Mutex<Vec<Weak<UnixStream>>>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.idle.lock().clear();
        // Ignore errors, because leftover files are deleted together with the executor's directory.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

#[derive(Debug)]
struct Worker {
    process: Process,
    stream: Arc<UnixStream>,
}

/// Waits for as long as the task takes, but not for a stopped worker. Ballista watches only the
/// executor, so it would never repeat that task.
impl Read for &Worker {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match (&*self.stream).read(buffer) {
                Err(error)
                    if error.kind() == ErrorKind::WouldBlock && self.process.is_running() => {}
                result => return result,
            }
        }
    }
}

/// The silence after which the executor checks whether a worker still runs.
const SILENCE_MAX: Duration = Duration::from_secs(10);

impl Workers {
    pub(crate) fn new(gateway: &str, credentials: Credentials, files: BlockFiles) -> Self {
        Self {
            gateway: gateway.to_owned(),
            credentials,
            files,
            sessions: Mutex::default(),
        }
    }

    /// Runs a task. A failure is reported to the driver and not to Ballista, which would abort the
    /// whole stage.
    pub(crate) fn run(self: &Arc<Self>, submission: Submission, partition: u64) {
        let Err(error) = self.try_run(submission, partition) else {
            return;
        };
        let message = format!("executor {}: {error:#}", self.files.address);
        let reported = self.connect().and_then(|gateway| {
            // Skip the report if the session is gone, because its program has then ended.
            let Ok(mut gateway) = gateway.in_session(submission.session) else {
                return Ok(());
            };
            let report = to_bytes(&Err::<(), _>(&message))?;
            gateway.put(Blob::Report(submission.number, partition), report)
        });
        if let Err(error) = reported {
            log::error!("{message} (not reported: {error})");
        }
    }

    fn connect(&self) -> io::Result<Gateway> {
        Gateway::connect(&self.gateway, &self.credentials)
    }

    fn try_run(self: &Arc<Self>, submission: Submission, partition: u64) -> Result<()> {
        let session = self.session(submission.session)?;
        // Skip a task that the driver is not waiting for. Ballista reruns the finished tasks of a
        // lost executor, but only the driver may decide to recompute them.
        if !session
            .gateway
            .lock()
            .call::<bool>(&Request::IsPending(submission.number, partition))?
        {
            return Ok(());
        }
        let idle = std::iter::from_fn(|| session.idle.lock().pop())
            .find(|worker| worker.process.is_running());
        let mut worker = idle.map_or_else(|| self.start_worker(&session), Ok)?;
        let (mut stream, mut downloads) = (&*worker.stream, None);
        let mut sent = send(&mut stream, &(submission.number, partition));
        loop {
            sent = match sent.and_then(|()| receive(&mut &worker)) {
                Ok(WorkerRequest::Create) => {
                    let (executor, file) = (self.files.address.clone(), random_number());
                    let path = self.files.path(session.number, file)?;
                    fs::create_dir_all(path.with_file_name(""))?;
                    send(&mut stream, &(Location { executor, file }, path))
                }
                Ok(WorkerRequest::Fetch(location, range)) => {
                    let fetched = self.fetch(&session, &location, range, &mut downloads);
                    send(&mut stream, &fetched.map_err(|error| format!("{error:#}")))
                }
                Ok(WorkerRequest::Done) => break,
                Err(_) => return Err(worker.process.failure()?),
            };
        }
        session.idle.lock().push(worker);
        Ok(())
    }

    fn fetch(
        &self,
        session: &Session,
        location: &Location,
        range: Range<u64>,
        downloads: &mut Option<NamedTempFile>,
    ) -> Result<(PathBuf, Range<u64>)> {
        if location.executor == self.files.address {
            return Ok((self.files.path(session.number, location.file)?, range));
        }
        let file = match downloads {
            Some(file) => file,
            None => downloads.insert(NamedTempFile::new_in(&session.directory)?),
        };
        let start = file.stream_position()?;
        self.files
            .download(session.number, location, range, file.as_file())?;
        Ok((file.path().to_owned(), start..file.stream_position()?))
    }

    /// Returns a session. The first call downloads its program.
    fn session(self: &Arc<Self>, number: u64) -> Result<Arc<Session>> {
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.get(&number) {
            return Ok(session.clone());
        }
        let mut gateway = self.connect()?.in_session(number)?;
        let session = Arc::new(Session {
            number,
            directory: self.files.directory(number),
            invocation: from_bytes(&gateway.get(Blob::Invocation)?)?,
            gateway: Mutex::new(self.connect()?.in_session(number)?),
            idle: Mutex::default(),
            streams: Mutex::default(),
        });
        let program = session.directory.join(PROGRAM);
        fs::create_dir_all(&session.directory)?;
        fs::write(&program, gateway.get(Blob::Program)?)?;
        fs::set_permissions(program, PermissionsExt::from_mode(0o700))?;
        let (workers, watched) = (self.clone(), session.clone());
        thread::Builder::new().spawn(move || {
            // Wait for the session to end. An error means that the gateway is gone, which also ends
            // the session.
            let _ = gateway.call::<()>(&Request::AwaitEnd);
            workers.sessions.lock().remove(&number);
            for stream in watched.streams.lock().iter().filter_map(Weak::upgrade) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        })?;
        sessions.insert(number, session.clone());
        Ok(session)
    }

    fn start_worker(&self, session: &Session) -> Result<Worker> {
        // Create the socket in a temporary directory, because the session directory's path may be
        // too long for a socket address.
        let directory = private_directory(&std::env::temp_dir())?;
        let socket = directory.path().join("socket");
        let listener = UnixListener::bind(&socket)?;
        listener.set_nonblocking(true)?;
        let mut process = {
            let _sessions = self.sessions.lock();
            Process::start(session, &socket, &self.credentials.directory)?
        };
        loop {
            thread::sleep(Duration::from_millis(2));
            let sessions = self.sessions.lock();
            ensure!(
                sessions.contains_key(&session.number),
                "the program has ended"
            );
            match listener.accept() {
                Ok((mut stream, _)) => {
                    stream.set_nonblocking(false)?;
                    stream.set_read_timeout(Some(SILENCE_MAX))?;
                    let setup = WorkerSetup {
                        gateway: self.gateway.clone(),
                        session: session.number,
                        directory: session.directory.clone(),
                    };
                    send(&mut stream, &setup)?;
                    let stream = Arc::new(stream);
                    session.streams.lock().push(Arc::downgrade(&stream));
                    return Ok(Worker { process, stream });
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error.into()),
                Err(_) if !process.is_running() => {
                    let advice = "the program must connect in a worker too, with only its \
                                  arguments and the variables that begin with RDD_";
                    return Err(process.failure()?.context(advice));
                }
                Err(_) => {}
            }
        }
    }
}

/// The file name of a session's executable.
const PROGRAM: &str = "rdd-worker";

/// A process that is killed on drop.
#[derive(Debug)]
struct Process {
    child: Child,
    stderr: File,
}

impl Process {
    fn start(session: &Session, socket: &Path, credentials: &Path) -> Result<Self> {
        let invocation = &session.invocation;
        let stderr = tempfile::tempfile_in(&session.directory)?;
        let mut command = Command::new(session.directory.join(PROGRAM));
        if let Some((name, arguments)) = invocation.arguments.split_first() {
            command.arg0(name).args(arguments);
        }
        if Path::new(&invocation.directory).is_dir() {
            command.current_dir(&invocation.directory);
        }
        let child = command
            .envs(invocation.variables.iter().cloned())
            .env(tcp_mesh::Security::VARIABLE, credentials)
            .env(WORKER_VARIABLE, socket)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr.try_clone()?)
            .spawn()
            .context("cannot start the program: build it for this host")?;
        Ok(Self { child, stderr })
    }

    /// Returns whether the process has neither exited nor been stopped by a signal.
    fn is_running(&self) -> bool {
        let states = WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
        let options = states | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        matches!(
            waitid(WaitId::Pid(Pid::from_child(&self.child)), options),
            Ok(None)
        )
    }

    /// Describes the end of the process, with the last part of its standard error.
    fn failure(&mut self) -> Result<anyhow::Error> {
        self.child.kill()?;
        let status = self.child.wait()?;
        let start = self.stderr.metadata()?.len().saturating_sub(2_000);
        self.stderr.seek(SeekFrom::Start(start))?;
        let mut text = Vec::new();
        self.stderr.read_to_end(&mut text)?;
        let text = format!(
            "the worker ended ({status}) {}",
            String::from_utf8_lossy(&text)
        );
        Ok(anyhow!("{}", text.trim_end()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
