//! Counters for Prometheus: text format 0.0.4 over HTTP.

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use raft_log::{Raft, StateRole};
use tcp_mesh::{Security, Stream};

/// Maximum length of a request.
const REQUEST_MAX: usize = 8 << 10;

/// A counter that one thread changes and another one reads.
#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct Metrics {
    pub(super) requests: Counter,
    pub(super) commands: Counter,
    pub(super) entries: Counter,
    pub(super) reads: Counter,
    pub(super) syncs: Counter,
    pub(super) messages_sent: Counter,
    pub(super) bad_messages: Counter,
    pub(super) bad_frames: Counter,
    pub(super) elections_won: Counter,
    pub(super) snapshots_taken: Counter,
    pub(super) snapshots_installed: Counter,
    pub(super) entries_reread: Counter,
    term: Counter,
    commit: Counter,
    applied: Counter,
    last: Counter,
    is_leader: Counter,
}

impl Metrics {
    pub(super) fn observe(&self, raft: &Raft, applied: u64) {
        let is_leader = u64::from(raft.role() == StateRole::Leader);
        let last = raft.log().last().index;
        for (gauge, value) in [
            (&self.term, raft.term()),
            (&self.commit, raft.commit()),
            (&self.applied, applied),
            (&self.last, last),
            (&self.is_leader, is_leader),
        ] {
            gauge.0.store(value, Ordering::Relaxed);
        }
    }

    /// Renders all metrics, with the program's name as prefix.
    fn render(&self, program: &str) -> String {
        let program = program.replace('-', "_");
        let counters = [
            ("requests", "Client requests received.", &self.requests),
            (
                "commands",
                "Commands applied to the state machine.",
                &self.commands,
            ),
            ("entries", "Entries proposed.", &self.entries),
            ("reads", "Reads served.", &self.reads),
            ("syncs", "WAL syncs.", &self.syncs),
            ("messages_sent", "Raft messages sent.", &self.messages_sent),
            (
                "bad_messages",
                "Invalid Raft messages received.",
                &self.bad_messages,
            ),
            (
                "bad_frames",
                "Connections closed for invalid or rejected input.",
                &self.bad_frames,
            ),
            ("elections_won", "Elections won.", &self.elections_won),
            (
                "snapshots_taken",
                "Snapshots of the state machine.",
                &self.snapshots_taken,
            ),
            (
                "snapshots_installed",
                "Snapshots from a leader.",
                &self.snapshots_installed,
            ),
            (
                "entries_reread",
                "Entries read from the log for followers that were behind.",
                &self.entries_reread,
            ),
        ];
        let gauges = [
            ("term", "The term.", &self.term),
            (
                "commit_index",
                "The last entry known to be committed.",
                &self.commit,
            ),
            ("applied_index", "The last applied entry.", &self.applied),
            ("last_index", "The last entry of the log.", &self.last),
            ("leader", "1 if this server is the leader.", &self.is_leader),
        ];
        let mut text = String::new();
        let counters =
            counters.map(|(name, help, metric)| (format!("{name}_total"), help, metric, "counter"));
        let gauges = gauges.map(|(name, help, metric)| (name.to_owned(), help, metric, "gauge"));
        for (name, help, metric, kind) in counters.into_iter().chain(gauges) {
            let value = metric.0.load(Ordering::Relaxed);
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "# HELP {program}_{name} {help}\n# TYPE {program}_{name} {kind}\n{program}_{name} {value}"
            );
        }
        text
    }
}

/// Serves `/metrics` on a background thread, one request at a time.
pub(super) fn serve(
    address: SocketAddr,
    security: &Security,
    metrics: Arc<Metrics>,
    program: &'static str,
) -> io::Result<()> {
    let port = security.listen(address)?;
    thread::spawn(move || {
        loop {
            match port.accept() {
                // An I/O error affects only this scrape.
                Ok(stream) => _ = handle_request(stream, &metrics, program).is_err(),
                // Back off: the process may be out of file descriptors.
                Err(_) => thread::sleep(Duration::from_millis(100)),
            }
        }
    });
    Ok(())
}

fn handle_request(mut stream: Stream, metrics: &Metrics, program: &str) -> io::Result<()> {
    stream
        .socket()
        .set_read_timeout(Some(Duration::from_secs(1)))?;
    stream
        .socket()
        .set_write_timeout(Some(Duration::from_secs(1)))?;
    let mut request = Vec::new();
    let mut buffer = [0; 1024];
    let (status, text) = loop {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut parsed = httparse::Request::new(&mut headers);
        match parsed.parse(&request) {
            Ok(status) if status.is_complete() => match (parsed.method, parsed.path) {
                (Some("GET"), Some("/metrics")) => break ("200 OK", metrics.render(program)),
                (Some("GET"), _) => break ("404 Not Found", "only /metrics\n".to_owned()),
                _ => break ("405 Method Not Allowed", "only GET\n".to_owned()),
            },
            Ok(_) if request.len() < REQUEST_MAX => {}
            _ => break ("400 Bad Request", String::new()),
        }
        let bytes = stream.read(&mut buffer)?;
        if bytes == 0 {
            return Ok(());
        }
        request.extend_from_slice(&buffer[..bytes]);
    };
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{text}",
        text.len()
    )
}
