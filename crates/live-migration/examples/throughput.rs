//! Compares the speed of a bulk memory transfer with that of a plain stream between the same
//! buffers. Runs are interleaved. Reports both elapsed time and total CPU time, which is less
//! sensitive to other load on the host.
//!
//! ```console
//! cargo run --release -p live-migration --features linux --example throughput -- \
//!     [MiB] [turns] [pages in a frame]
//! ```
//!
//! With `--features linux,secret` it also measures an encrypted connection.
#![expect(clippy::print_stdout, reason = "its purpose")]

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use live_migration::linux::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use live_migration::linux::{Channel, DestinationVmm, End, GuestRam, Receiver, Sender, SourceVmm};
use live_migration::{Accepts, Config, PageSet, Section};

type Error = Box<dyn std::error::Error>;

/// A guest that only consists of memory.
struct Memory;

impl SourceVmm for Memory {
    fn track_dirty(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn read_dirty(&mut self) -> io::Result<PageSet> {
        Err(io::Error::other("it is moved while it is paused"))
    }

    fn pause(&mut self) -> io::Result<Vec<Section>> {
        Ok(vec![])
    }

    fn resume(&mut self) {}
}

impl DestinationVmm for Memory {
    fn load(&self, _: Vec<Section>) -> bool {
        true
    }

    fn run(&self) {}
}

/// The cost of a run.
#[derive(Clone, Copy)]
struct Cost {
    time: Duration,
    /// Processor time, in hundredths of a second.
    ticks: u64,
}

/// The processor time of this process, in hundredths of a second.
fn cpu_ticks() -> Result<u64, Error> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    // The program's name may have spaces, and ends with the last parenthesis.
    let (_, fields) = stat.rsplit_once(") ").ok_or("no fields")?;
    let fields = fields.split(' ').skip(11).take(2);
    fields.map(|field| Ok(field.parse::<u64>()?)).sum()
}

fn measure(what: impl FnOnce() -> Result<(), Error>) -> Result<Cost, Error> {
    let (began, before) = (Instant::now(), cpu_ticks()?);
    what()?;
    Ok(Cost {
        time: began.elapsed(),
        ticks: cpu_ticks()? - before,
    })
}

fn loopback_connection() -> Result<(TcpStream, TcpStream), Error> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    Ok((near, listener.accept()?.0))
}

/// Copies `here` to `there` over a loopback connection, in chunks of 1 MiB.
fn copy_over_tcp(here: &[u8], there: &mut [u8]) -> Result<(), Error> {
    let (mut near, mut far) = loopback_connection()?;
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| far.read_exact(there));
        here.chunks(1 << 20)
            .try_for_each(|chunk| near.write_all(chunk))?;
        let read = reader.join();
        Ok(read.map_err(|_| io::Error::other("the reader failed"))??)
    })
}

/// Prepares an end of a connection; the flag is `true` for the source.
type Prepare = fn(Channel, bool) -> io::Result<Channel>;

fn unencrypted_channel(channel: Channel, _: bool) -> io::Result<Channel> {
    Ok(channel)
}

#[cfg(feature = "secret")]
fn encrypted(channel: Channel, is_source: bool) -> io::Result<Channel> {
    let secret = live_migration::sealed::Secret::new(b"correct horse battery staple");
    let secret = secret.map_err(io::Error::other)?;
    match is_source {
        true => channel.sealed_by_source(&secret),
        false => channel.sealed_by_destination(&secret),
    }
}

fn migrate(
    here: &GuestRam,
    there: &GuestRam,
    config: &Config,
    turn: u128,
    prepare: Prepare,
) -> Result<(), Error> {
    let receiver = Receiver::new(Accepts::new(there.layout(0)), there, Memory);
    let mut sender = Sender::new(config.clone(), here.clone(), Memory, 0, turn)?;
    let (near, far) = loopback_connection()?;
    let mut far = Some(far);
    let end = std::thread::scope(|scope| {
        scope.spawn(|| {
            receiver.run(|| {
                let far = far.take().ok_or(io::ErrorKind::NotConnected)?;
                prepare(Channel::tcp(far)?, false)
            })
        });
        Ok::<_, Error>(sender.run(vec![prepare(Channel::tcp(near)?, true)?]))
    })?;
    match end {
        End::Finished(Ok(())) => Ok(()),
        end => Err(format!("{end:?}").into()),
    }
}

fn main() -> Result<(), Error> {
    let mut numbers = std::env::args().skip(1).map(|number| number.parse::<u32>());
    let mut next = |otherwise| numbers.next().unwrap_or(Ok(otherwise));
    let (mebibytes, turns) = (next(512)?, next(10)?);
    let config = Config {
        batch_pages: next(Config::STOP_AND_COPY.batch_pages)?,
        ..Config::STOP_AND_COPY
    };
    let bytes = usize::try_from(mebibytes)? << 20;
    let map = || GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), bytes)]);
    let (source, target) = (map()?, map()?);
    let mut word = 1_u64;
    for address in (0..bytes as u64).step_by(8) {
        // Data that no codec can compress.
        word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        source.write_obj(word, GuestAddress(address))?;
    }
    target.write_slice(&vec![1; bytes], GuestAddress(0))?;
    let (mut near, mut far) = (vec![1; bytes], vec![1; bytes]);
    source.read_slice(&mut near, GuestAddress(0))?;
    let ram =
        |memory| GuestRam::new(memory).ok_or("the memory size is not a multiple of the page size");
    let (here, there) = (ram(&source)?, ram(&target)?);
    let ways: &[(&str, Prepare)] = &[
        ("migration", unencrypted_channel),
        #[cfg(feature = "secret")]
        ("encrypted", encrypted),
    ];
    let mut streams = Vec::new();
    let mut moves = vec![Vec::new(); ways.len()];
    for turn in 0..turns {
        streams.push(measure(|| copy_over_tcp(&near, &mut far))?);
        for (costs, (_, prepare)) in moves.iter_mut().zip(ways) {
            let turn = turn.into();
            let cost = measure(|| migrate(&here, &there, &config, turn, *prepare))?;
            costs.push(cost);
        }
    }
    target.read_slice(&mut far, GuestAddress(0))?;
    if far != near {
        return Err("the memories differ".into());
    }
    println!(
        "{mebibytes} MiB in frames of {} pages, medians of {turns} turns",
        config.batch_pages
    );
    let median = |costs: &[Cost]| {
        let middle = costs.len() / 2;
        let mut times: Vec<_> = costs.iter().map(|cost| cost.time).collect();
        let mut ticks: Vec<_> = costs.iter().map(|cost| cost.ticks).collect();
        times.sort_unstable();
        ticks.sort_unstable();
        (times[middle].as_secs_f64(), ticks[middle] as f64 / 100.0)
    };
    println!(
        "{:10} {:>8} {:>14} {:>27}",
        "", "time", "processor time", "of the stream's rate, each"
    );
    let raw = median(&streams);
    let ways = ways.iter().zip(&moves);
    let rows = ways.map(|((name, _), costs)| (*name, median(costs)));
    for (name, (time, processor)) in std::iter::once(("stream", raw)).chain(rows) {
        println!(
            "{name:10} {:>5.0} ms {:>11.0} ms {:>20.2} {:>6.2}",
            time * 1e3,
            processor * 1e3,
            raw.0 / time,
            raw.1 / processor
        );
    }
    Ok(())
}
