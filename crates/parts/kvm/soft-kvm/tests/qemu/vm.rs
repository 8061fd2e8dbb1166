//! A running QEMU with its monitor and serial console.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Child;
use std::time::Duration;
use std::{fs, thread};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::server;

/// A generous timeout, which only ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(120);
const COMMON: &str = "-nodefaults -display none -chardev socket,id=qmp,fd=0 -mon qmp,mode=control \
    -chardev socket,id=console,fd=1 -serial chardev:console";

pub(super) struct Vm {
    process: Child,
    monitor: BufReader<UnixStream>,
    console: BufReader<UnixStream>,
    errors: NamedTempFile,
    events: Vec<Value>,
}

fn channel() -> (BufReader<UnixStream>, OwnedFd) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_read_timeout(Some(TIMEOUT)).unwrap();
    (BufReader::new(ours), theirs.into())
}

fn read_line(channel: &mut impl BufRead) -> Option<String> {
    let mut line = Vec::new();
    let length = channel.read_until(b'\n', &mut line).ok()?;
    (length > 0).then(|| String::from_utf8_lossy(&line).trim().to_owned())
}

impl Vm {
    /// Starts `qemu` in `directory`. Its arguments are `options`, split at whitespace, and `more`.
    /// If QEMU refuses to start, returns its error message.
    pub(super) fn start(
        qemu: &str,
        directory: &Path,
        options: &str,
        more: &[&str],
    ) -> Result<Self, String> {
        eprintln!("{qemu} {options}");
        let ((monitor, input), (console, output)) = (channel(), channel());
        let errors = NamedTempFile::new().unwrap();
        let accelerator = if options.contains("-accel") {
            ""
        } else {
            "-accel kvm"
        };
        let process = super::command(qemu, more)
            .args(
                [COMMON, accelerator, options]
                    .into_iter()
                    .flat_map(str::split_whitespace),
            )
            .current_dir(directory)
            .stdin(input)
            .stdout(output)
            .stderr(errors.reopen().unwrap())
            .spawn()
            .unwrap();
        let mut vm = Self {
            process,
            monitor,
            console,
            errors,
            events: Vec::new(),
        };
        vm.request("qmp_capabilities", &json!({}))
            .ok_or_else(|| vm.errors())?;
        assert_eq!(vm.qmp("query-kvm", &json!({}))["enabled"], true);
        Ok(vm)
    }

    fn errors(&self) -> String {
        fs::read_to_string(&self.errors).unwrap()
    }

    fn message(&mut self) -> Option<Value> {
        serde_json::from_str(&read_line(&mut self.monitor)?).ok()
    }

    /// The response to a QMP command; `None` if QEMU has exited.
    pub(super) fn request(&mut self, command: &str, arguments: &Value) -> Option<Value> {
        let request = json!({"execute": command, "arguments": arguments}).to_string();
        self.monitor.get_mut().write_all(request.as_bytes()).ok()?;
        loop {
            let message = self.message()?;
            if message.get("return").is_some() || message.get("error").is_some() {
                return Some(message);
            }
            self.events.push(message);
        }
    }

    /// The result of a QMP command that must succeed.
    pub(super) fn qmp(&mut self, command: &str, arguments: &Value) -> Value {
        let mut answer = self.request(command, arguments).expect(command);
        assert!(answer["error"].is_null(), "{command}: {answer}");
        answer["return"].take()
    }

    /// Runs a command of the human monitor, which prints nothing on success.
    pub(super) fn monitor(&mut self, line: &str) {
        assert_eq!(
            self.qmp("human-monitor-command", &json!({"command-line": line})),
            "",
            "{line}"
        );
    }

    /// The data of the next event called `name`.
    pub(super) fn event(&mut self, name: &str) -> Value {
        loop {
            if let Some(at) = self.events.iter().position(|event| event["event"] == name) {
                return self.events.remove(at)["data"].take();
            }
            let event = self.message().expect(name);
            self.events.push(event);
        }
    }

    /// Reads the console up to a line that ends with `mark`; returns the lines before it.
    pub(super) fn expect(&mut self, mark: &str) -> String {
        let mut lines = Vec::new();
        while let Some(line) = read_line(&mut self.console) {
            if line.ends_with(mark) {
                return lines.join("\n");
            }
            lines.push(line);
        }
        panic!("no {mark:?} on the console: {lines:#?}");
    }

    pub(super) fn send(&mut self, line: &str) {
        eprintln!("# {line}");
        writeln!(self.console.get_mut(), "{line}").unwrap();
    }

    /// The output of a command in a guest that runs `init.sh`.
    pub(super) fn shell(&mut self, line: &str) -> String {
        self.send(line);
        self.expect("DONE")
    }

    /// The resident memory of the process that executes the guest.
    pub(super) fn resident_mib(&self) -> u64 {
        let qemu = self.process.id().to_string();
        let broker = server::status(&qemu, "TracerPid").filter(|id| id != "0");
        let process = broker.map_or(qemu, |broker| server::children(&broker).remove(0));
        let pages = fs::read_to_string(format!("/proc/{process}/statm")).unwrap();
        pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap() / 256
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        // Ignore errors, because QEMU may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if thread::panicking() {
            eprintln!("QEMU's messages: {}", self.errors());
        }
    }
}
