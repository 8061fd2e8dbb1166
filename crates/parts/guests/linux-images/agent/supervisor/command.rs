//! Manages the command's process: relays its streams, forwards the host's signals, and waits for it
//! to exit.
//!
//! The command has a process group of its own, so that `kill -9 0` spares the supervisor. At a
//! terminal, both stay in the foreground group. The supervisor blocks every signal.

use core::ffi::CStr;

use super::kernel_log::KernelLog;
use super::ports::{self, CONSOLE, Ports};
use super::processes::{self, Leader};
use super::streams::{CLOSED, Input, Output};
use super::terminal::{self, Terminal};
use super::udev::Udev;
use crate::linux::*;

/// The polling interval for processes that are not children of the supervisor.
const POLL_INTERVAL_MS: i64 = 20;
const FILTER_TIMEOUT_MS: i64 = 10_000;
/// How long leftover processes get to exit, after SIGTERM and again after SIGKILL.
const EXIT_TIMEOUT_MS: i64 = 1000;
const PIPE_CAPACITY: usize = 64 << 10;
/// A shell's exit code for a program that it cannot start.
const CANNOT_EXECUTE: i64 = 127;

pub struct Command<'a> {
    ports: &'a Ports,
    /// The control port, until it hangs up.
    requests: Fd,
    /// A signalfd for SIGCHLD, or negative if the kernel lacks `CONFIG_SIGNALFD`.
    children: Fd,
    pub kernel_log: KernelLog,
    terminal: Option<Terminal>,
    udev: Option<Udev>,
    pub input: Input,
    /// The initial position of stdin, if that is a file.
    input_start: Option<i64>,
    outputs: [Output; 2],
    /// The command's stdin, stdout and stderr.
    streams: [Fd; 3],
    buffer: &'static mut [u8],
    leader: Leader,
    code: Option<i32>,
    /// The host has sent a signal, and the grace period has not ended yet.
    is_signalled: bool,
}

impl<'a> Command<'a> {
    pub fn new(ports: &'a Ports) -> Result<Self> {
        let flags = O_NONBLOCK | O_CLOEXEC;
        let (mut outputs, mut streams) = ([Output::NONE; 2], [0, 1, 2]);
        if let Some([_, output, errors]) = ports.streams {
            streams = [
                syscall!(OPENAT, AT_FDCWD, c"/dev/null", O_CLOEXEC)?,
                outputs[0].connect(output)?,
                outputs[1].connect(errors)?,
            ];
        }
        Ok(Self {
            ports,
            requests: ports.control,
            children: syscall!(SIGNALFD4, -1, &(1_u64 << (SIGCHLD - 1)), 8, flags).unwrap_or(-1),
            kernel_log: KernelLog::open()?,
            terminal: None,
            udev: None,
            input: Input::new()?,
            input_start: None,
            outputs,
            streams,
            buffer: allocate(PIPE_CAPACITY)?,
            leader: Leader::default(),
            code: None,
            is_signalled: false,
        })
    }

    pub fn open_terminal(&mut self, modes: &[u8], size: &[u8]) -> Result<()> {
        self.terminal = Some(Terminal::open(modes, size)?);
        Ok(())
    }

    pub fn use_terminal(&mut self, number: usize) -> Result<()> {
        let terminal = self.terminal.as_mut().ok_or(ENODEV)?;
        self.streams[number] = terminal.slave;
        if number > 0 && terminal.output.is_none() {
            terminal.output = Some(core::mem::replace(
                &mut self.outputs[number - 1],
                Output::NONE,
            ));
        }
        Ok(())
    }

    pub fn use_other_terminal(&mut self, number: usize, size: &[u8]) -> Result<()> {
        let output = self.outputs.get_mut(number.wrapping_sub(1)).ok_or(EINVAL)?;
        let [master, slave] = terminal::open_pair(size)?;
        output.read_from(master);
        self.streams[number] = slave;
        // The host's terminal translates the line feeds.
        ports::make_raw(slave)
    }

    /// Opens the host's standard input, unless the path leads to another file here.
    pub fn use_input_file(
        &mut self,
        path: &CStr,
        [size, mtime_ns, position]: [i64; 3],
    ) -> Result<()> {
        let (file, mut stat) = (syscall!(OPENAT, AT_FDCWD, path, O_CLOEXEC)?, [0_i64; 18]);
        syscall!(FSTAT, file, &mut stat)?;
        if (stat[6], stat[12]) == (size, mtime_ns) {
            self.input_start = Some(syscall!(LSEEK, file, position)?);
            self.streams[0] = file;
        }
        Ok(())
    }

    pub fn listen_for_udev(&mut self, socket: &CStr, program: &CStr) -> Result<()> {
        self.udev = Some(Udev::listen(socket, program)?);
        Ok(())
    }

    pub fn close_stream(&mut self, number: usize) {
        self.streams[number] = CLOSED;
    }

    /// Like `fork`. A signal for the child stays pending until it executes a program.
    pub fn fork(&mut self, [has_input, is_joined, is_counted]: [bool; 3]) -> Result<i64> {
        if let Some([port, ..]) = self
            .ports
            .streams
            .filter(|_| has_input && self.input_start.is_none())
        {
            self.streams[0] = self.input.connect(port, is_counted, self.ports)?;
        }
        if is_joined {
            self.streams[2] = self.streams[1];
        }
        // Only the supervisor writes to the control port, so that its lines stay whole.
        self.ports.report(format_args!("started"));
        self.leader = Leader::fork(self.ports.streams.is_some() && self.terminal.is_none())?;
        if self.leader.pid == 0 {
            set_oom_score(b"0");
            for (number, stream) in (0..).zip(self.streams) {
                match stream {
                    CLOSED => close(number),
                    _ => drop(syscall!(DUP2, stream, number)?),
                }
            }
        }
        Ok(self.leader.pid)
    }

    pub fn wait(&mut self) -> Result<()> {
        if self.leader.pid == 0 {
            return Err(CANNOT_EXECUTE);
        }
        while self.code.is_none() {
            self.serve(if self.children < 0 {
                POLL_INTERVAL_MS
            } else {
                -1
            });
        }
        // The steps up to the exit code's report can hang, so the host learns of it now.
        let code = self.code.unwrap_or_default();
        self.ports.report(format_args!("reaped {code}"));
        self.udev = None;
        if self.is_signalled {
            self.await_cleanup();
        }
        self.await_filters();
        if self.ports.streams.is_none() {
            // Flush the console now, because the host hides console output that arrives after the
            // exit code.
            ports::drain(CONSOLE);
        }
        self.kernel_log.copy(self.ports);
        Ok(())
    }

    pub fn finish(&mut self) -> Result<()> {
        let code = self.code.ok_or(EINVAL)?;
        self.input.report_consumed(self.ports);
        if let Some(start) = self.input_start
            && let Ok(end) = syscall!(LSEEK, self.streams[0], 0, SEEK_CUR)
        {
            self.ports.report(format_args!("moved {}", end - start));
        }
        self.ports.report(format_args!("exit {code}"));
        self.input.close();
        let (started, mut signal) = (now_ms(), SIGTERM);
        while processes::signal_all(self.leader, signal) {
            self.serve_for_poll_interval();
            signal = match (now_ms() - started) / EXIT_TIMEOUT_MS {
                0 => 0,
                // Give up. A process that survives SIGKILL is blocked on a device, and will write
                // no more output.
                2.. if signal == SIGKILL => {
                    processes::for_each(self.leader, |pid, _| {
                        self.kernel_log.report_if_stuck(pid, self.ports)
                    });
                    break;
                }
                _ => SIGKILL,
            };
        }
        for output in &mut self.outputs {
            while output.copy(self.buffer) {}
        }
        while self.copy_terminal() {}
        Ok(())
    }

    /// Waits for the command's remaining processes after a signal, because a shell may exit while
    /// its children are still cleaning up. Processes in other groups did not get the signal, so
    /// they get SIGTERM before the guest powers off.
    fn await_cleanup(&mut self) {
        let own_group = self.leader.group;
        processes::for_each(self.leader, |pid, group| {
            let is_new = group > own_group || pid < self.leader.pid;
            if is_new && group != own_group && group != self.leader.pid {
                signal_and_continue(pid, SIGTERM);
            }
        });
        while self.is_signalled && processes::signal_all(self.leader, 0) {
            self.serve_for_poll_interval();
        }
    }

    fn await_filters(&mut self) {
        let deadline = now_ms() + FILTER_TIMEOUT_MS;
        while let Some(filter) = processes::find_filter(self.leader, self.streams[0]) {
            if now_ms() > deadline {
                let name = read(AT_FDCWD, format_args!("/proc/{filter}/comm"));
                let name = name.as_ref().map_or("", Text::as_str).trim_end();
                let line = Text::of(format_args!(
                    "softmetal: ending {name}, whose output may be unfinished: wait for it\n"
                ));
                // Write directly to the port, because the pipe may be full.
                let stream = if self.streams[2] == self.streams[1] {
                    1
                } else {
                    2
                };
                let port = self.ports.streams.map_or(CONSOLE, |ports| ports[stream]);
                let _ = write_all(port, line.as_bytes());
                return;
            }
            self.serve_for_poll_interval();
        }
    }

    fn copy_terminal(&mut self) -> bool {
        let terminal = self.terminal.as_mut();
        terminal.is_some_and(|terminal| terminal.copy(self.ports, self.buffer))
    }

    fn serve_for_poll_interval(&mut self) {
        let end = now_ms() + POLL_INTERVAL_MS;
        while let left @ 1.. = end - now_ms() {
            self.serve(left);
        }
    }

    /// Waits for events, and handles each once.
    fn serve(&mut self, timeout_ms: i64) {
        let [udev_control, udev_events] = Udev::awaited(self.udev.as_ref());
        let mut polled = [
            self.outputs[0].awaited(),
            self.outputs[1].awaited(),
            self.input.awaited(),
            [self.requests as i32, POLLIN],
            [self.children as i32, POLLIN],
            self.terminal
                .as_ref()
                .map_or([CLOSED as i32, 0], Terminal::awaited),
            udev_control,
            udev_events,
            // The log is polled last, so that it is ready if it was written before any output.
            self.kernel_log.awaited(),
        ];
        let timeouts = [
            (timeout_ms >= 0).then_some(timeout_ms),
            self.input.check_interval_ms(),
            self.terminal.as_ref().map(|_| terminal::WATCH_INTERVAL_MS),
        ];
        let timeout_ms = timeouts.into_iter().flatten().min().unwrap_or(-1);
        let _ = syscall!(POLL, &mut polled, 9, timeout_ms);
        let [
            outputs @ ..,
            input,
            request,
            child,
            _,
            udev_client,
            udev_event,
            log,
        ] = polled.map(|[_, events]| events >> 16 != 0);
        if log {
            self.kernel_log.copy(self.ports);
        }
        for (output, is_ready) in self.outputs.iter_mut().zip(outputs) {
            if is_ready {
                output.copy(self.buffer);
            }
        }
        if input {
            self.input.copy();
        }
        self.input.ask_for_more(self.ports);
        if request {
            match ports::read_line(self.requests) {
                Ok(line) => self.handle(line.as_str()),
                Err(_) => self.requests = -1,
            }
        }
        let is_needed = |udev: &mut Udev| udev_client || udev.has_block_event(self.buffer);
        if (udev_client || udev_event)
            && let Some(udev) = self.udev.take_if(is_needed)
        {
            udev.start();
        }
        self.copy_terminal();
        if child || self.children < 0 {
            self.reap();
        }
    }

    fn handle(&mut self, request: &str) {
        match (request, request.strip_prefix("signal ").map(str::parse)) {
            ("out", _) => self.outputs[0].close(),
            ("err", _) => self.outputs[1].close(),
            ("log", _) => self.kernel_log.flush(self.ports),
            ("kill", _) => {
                self.is_signalled = false;
                processes::signal_all(self.leader, SIGKILL);
            }
            (_, Some(Ok(signal))) => {
                self.is_signalled = true;
                signal_and_continue(-self.leader.group, signal);
                // Also signal the command's own process group, in case it has created one, as
                // `timeout` does.
                signal_and_continue(-self.leader.pid, signal);
            }
            _ => {
                if let Some(terminal) = &mut self.terminal {
                    terminal.handle(request, self.ports, self.buffer);
                }
            }
        }
    }

    fn reap(&mut self) {
        let _ = syscall!(READ, self.children, &mut [0_u8; 128], 128);
        let mut status = 0_i32;
        while let Ok(pid @ 1..) = syscall!(WAIT4, -1, &mut status, WNOHANG) {
            match status & 0x7f {
                _ if pid != self.leader.pid => {}
                0 => self.code = Some(status >> 8),
                // The process has not exited. It has only stopped after `PTRACE_TRACEME`.
                0x7f => {}
                signal => self.code = Some(128 + signal),
            }
        }
    }
}

fn signal_and_continue(target: i64, signal: i64) {
    let _ = syscall!(KILL, target, signal);
    let _ = syscall!(KILL, target, SIGCONT);
}
