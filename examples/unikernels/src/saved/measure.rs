//! Measures the time from process start to the first response of a restored program.

use std::env;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use comfy_table::{Table, presets};

/// Restores `file` in a new process several times, and sends `request` to each.
///
/// # Errors
///
/// When there is no response.
pub fn table(file: &Path, request: &str) -> Result<Table> {
    let waits = (0..RUNS).map(|_| time_first_response(file, request));
    let (mut waits, mut times): (Vec<_>, Vec<_>) =
        waits.collect::<Result<Vec<_>>>()?.into_iter().unzip();
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([format!("medians of {RUNS}"), String::new()]);
    for (what, all) in [
        ("from starting the process to the answer", &mut waits),
        ("processor time of that, of the guest's thread", &mut times),
    ] {
        all.sort();
        let median: Duration = all[RUNS / 2];
        let text = format!("{:.1} ms", median.as_secs_f64() * 1e3);
        table.add_row([what.to_owned(), text]);
    }
    Ok(table)
}

/// Returns the latency, and the CPU time of the guest's thread, which excludes other threads.
fn time_first_response(file: &Path, request: &str) -> Result<(Duration, Duration)> {
    let began = Instant::now();
    let mut program = Command::new(env::current_exe()?)
        .args(["program", "--port", "0", "--restore"])
        .arg(file)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let errors = program.stderr.take();
    let answered = errors.context("no standard error").and_then(|errors| {
        let mut printed = String::new();
        BufReader::new(errors).read_line(&mut printed)?;
        let address = printed.trim().rsplit(' ').next().unwrap_or_default();
        let address = address.parse::<SocketAddr>().ok();
        let address = address.filter(|address| address.ip().is_loopback());
        let mut client = TcpStream::connect(address.with_context(|| printed.clone())?)?;
        client.set_read_timeout(Some(TIMEOUT))?;
        client.write_all(format!("{request}\r\n\r\n").as_bytes())?;
        ensure!(client.read(&mut [0; 512])? > 0, "no answer");
        let waited = began.elapsed();
        let schedule = fs::read_to_string(format!("/proc/{}/schedstat", program.id()))?;
        let time = schedule.split(' ').next().unwrap_or_default().parse()?;
        Ok((waited, Duration::from_nanos(time)))
    });
    program.kill()?;
    program.wait()?;
    answered
}

const RUNS: usize = 21;
const TIMEOUT: Duration = Duration::from_secs(60);
