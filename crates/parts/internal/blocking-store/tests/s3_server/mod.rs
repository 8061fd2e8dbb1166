//! A loopback server of one S3 bucket that denies requests, and delays or loses answers.
//!
//! It always refuses copies, and bodies of more than 8 MiB in either direction.
#![allow(dead_code, reason = "the tests of each crate use a part")]

mod bucket;
mod http;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Barrier, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use self::bucket::Bucket;
pub(crate) use self::http::Operation;
use self::http::{Request, Response};

const BODY_BYTES_MAX: usize = 8 << 20;

#[derive(Clone)]
pub(crate) enum Fault {
    /// The request has no effect, and gets this status.
    Status(u16),
    /// Like `Status`, with this error code of S3.
    Code(u16, &'static str),
    /// The request takes effect, and the last byte of its answer is lost.
    CutAnswer,
    /// The request takes effect, and gets the status 500.
    ErrorAfterEffect,
    /// The request takes effect, and the connection is closed.
    LostAnswer,
    /// The request takes effect, and nothing is sent until the client gives up.
    Silence,
    /// The answer waits for other requests.
    WaitFor(Arc<Barrier>),
    /// The answer is spread over this time.
    Slow(Duration),
}

struct Rule {
    operation: Operation,
    in_key: String,
    times: usize,
    fault: Fault,
}

#[derive(Default)]
struct State {
    bucket: Bucket,
    rules: Vec<Rule>,
    /// The prefix to which the client's rights are limited.
    prefix: String,
    log: Vec<(Operation, String)>,
    is_stopped: bool,
}

pub(crate) struct Server {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Server {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            state: Arc::default(),
        };
        let state = server.state.clone();
        thread::spawn(move || {
            for stream in listener
                .incoming()
                .take_while(|_| !state.lock().unwrap().is_stopped)
            {
                let state = state.clone();
                thread::spawn(move || serve(&stream?, &state));
            }
        });
        server
    }

    /// A client's settings. With an endpoint and static credentials, it contacts no other host.
    pub(crate) fn variables(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.address);
        let variables = [
            ("AWS_ENDPOINT", &*endpoint),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            // An unused proxy takes the place of any in the environment.
            ("AWS_PROXY_URL", &*endpoint),
            ("AWS_PROXY_EXCLUDES", "127.0.0.1"),
        ];
        variables
            .map(|(name, value)| (name.into(), value.into()))
            .into()
    }

    /// Injects `fault` into the next `times` requests whose key or prefix contains `in_key`.
    pub(crate) fn fail(&self, operation: Operation, in_key: &str, times: usize, fault: Fault) {
        self.state().rules.push(Rule {
            operation,
            in_key: in_key.into(),
            times,
            fault,
        });
    }

    pub(crate) fn limit_rights_to(&self, prefix: &str) {
        self.state().prefix = prefix.into();
    }

    /// Returns each object's key and text.
    pub(crate) fn objects(&self) -> Vec<[String; 2]> {
        let state = self.state();
        let objects = state.bucket.objects.iter();
        objects
            .map(|(key, object)| [key.clone(), String::from_utf8_lossy(&object.bytes).into()])
            .collect()
    }

    pub(crate) fn open_uploads(&self) -> usize {
        self.state().bucket.uploads.len()
    }

    pub(crate) fn requests(&self, operation: Operation, in_key: &str) -> usize {
        let matches = |entry: &&(_, String)| entry.0 == operation && entry.1.contains(in_key);
        self.state().log.iter().filter(matches).count()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.state().is_stopped = true;
        // This wakes the thread that accepts.
        let _ = TcpStream::connect(self.address);
    }
}

impl State {
    fn handle(&mut self, request: &Request) -> (Response, Option<Fault>) {
        self.log.push((request.operation, request.key.clone()));
        let rule = self.rules.iter_mut().find(|rule| {
            rule.times > 0
                && rule.operation == request.operation
                && request.key.contains(&rule.in_key)
        });
        let fault = rule.map(|rule| {
            rule.times -= 1;
            rule.fault.clone()
        });
        let response = match fault {
            Some(Fault::Status(status)) => Response::empty(status),
            Some(Fault::Code(status, code)) => {
                Response::new(status, format!("<Error><Code>{code}</Code></Error>"))
            }
            _ if !request.key.starts_with(&self.prefix) => Response::empty(403),
            _ if request.body.len() > BODY_BYTES_MAX => Response::empty(400),
            _ => self.bucket.handle(request),
        };
        let response = match (request.operation, response.status) {
            // Only a client that may list the whole bucket learns that an object is missing.
            (Operation::Get | Operation::Head, 404) if !self.prefix.is_empty() => {
                Response::empty(403)
            }
            // `DeleteObjects` succeeds, and reports each key's error in its body.
            (Operation::Delete, 403) => Response::ok(format!(
                "<DeleteResult><Error><Key>{}</Key><Code>AccessDenied</Code>\
                 <Message>Access Denied</Message></Error></DeleteResult>",
                http::escape(&request.key)
            )),
            (Operation::Get, _) if response.body.len() > BODY_BYTES_MAX => Response::empty(400),
            _ => response,
        };
        (response, fault)
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let request = Request::read(stream)?;
    let (response, fault) = state.lock().unwrap().handle(&request);
    let answer = response.to_bytes(&request);
    match fault {
        Some(Fault::CutAnswer) => stream.write_all(&answer[..answer.len() - 1]),
        None | Some(Fault::Status(_) | Fault::Code(..)) => stream.write_all(&answer),
        Some(Fault::ErrorAfterEffect) => stream.write_all(&Response::empty(500).to_bytes(&request)),
        Some(Fault::LostAnswer) => Ok(()),
        Some(Fault::Silence) => stream.read(&mut [0]).map(drop),
        Some(Fault::WaitFor(barrier)) => {
            barrier.wait();
            stream.write_all(&answer)
        }
        Some(Fault::Slow(time)) => answer
            .chunks(answer.len().div_ceil(20))
            .try_for_each(|piece| {
                thread::sleep(time / 20);
                stream.write_all(piece)
            }),
    }
}
