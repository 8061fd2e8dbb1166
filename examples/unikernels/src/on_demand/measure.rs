//! Measures the cold-start latency of on-demand guests, sequentially and concurrently.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use comfy_table::{Table, presets};

use super::Front;

/// Sends `request` to a front end that starts one guest per client: first from one client at a
/// time, then from `guests` clients concurrently.
///
/// # Errors
///
/// When a client gets no response, or a client beyond the limit is not refused.
pub fn table(front: &Front, request: &str, guests: usize) -> Result<Table> {
    let server = front.addresses[0];
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let began = Instant::now();
        let client = wait_for_response(connect_and_send(server, request)?)?;
        times.push(began.elapsed());
        drop(client);
        // Wait until the guest has shut down, so that its shutdown does not affect the next
        // measurement.
        while front.counts()[0] > 0 {
            std::thread::yield_now();
        }
    }
    let first = times[0];
    times.sort();
    let began = Instant::now();
    let clients = (0..guests).map(|_| connect_and_send(server, request));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let clients = clients
        .into_iter()
        .map(wait_for_response)
        .collect::<Result<Vec<_>>>()?;
    let all = began.elapsed();
    let memory = proportional_set_size()?;
    // The next refusal is intended, so it needs no warning.
    log::set_max_level(log::LevelFilter::Error);
    let began = Instant::now();
    let refused = connect_and_send(server, request).and_then(wait_for_response);
    ensure!(refused.is_err(), "there are more guests than {guests}");
    let refused = began.elapsed();
    drop(clients);

    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["", "from connecting to the answer"]);
    let ms = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);
    table.add_row(["the first client".to_owned(), ms(first)]);
    let median = format!("the median of {ROUNDS}, each with a guest of its own");
    table.add_row([median, ms(times[ROUNDS / 2])]);
    let together = format!("{guests} clients at once, until the last has its answer");
    table.add_row([together, ms(all)]);
    table.add_row(["one more: refused".to_owned(), ms(refused)]);
    let each = memory as f64 / guests as f64 / f64::from(1 << 20);
    table.add_row([
        format!("memory of {guests} guests"),
        format!("{} MiB, {each:.1} each", memory >> 20),
    ]);
    Ok(table)
}

fn connect_and_send(server: SocketAddr, request: &str) -> Result<TcpStream> {
    let mut client = TcpStream::connect(server)?;
    client.set_read_timeout(Some(TIMEOUT))?;
    // Append an empty line, which ends an HTTP request and which Redis ignores.
    client.write_all(format!("{request}\r\n\r\n").as_bytes())?;
    Ok(client)
}

fn wait_for_response(mut client: TcpStream) -> Result<TcpStream> {
    let count = client.read(&mut [0; 512]).context("no answer")?;
    ensure!(count > 0, "the server has closed the connection");
    Ok(client)
}

/// This process's proportional set size (PSS) in bytes, which counts shared pages once.
fn proportional_set_size() -> Result<u64> {
    let text = fs::read_to_string("/proc/self/smaps_rollup")?;
    let line = text.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    Ok(kib
        .context("/proc/self/smaps_rollup has no Pss line")?
        .parse::<u64>()?
        << 10)
}

const ROUNDS: usize = 101;
const TIMEOUT: Duration = Duration::from_secs(300);
