//! Migrates a continuously writing guest over loopback with each strategy, and compares the cost
//! with the speed of a plain stream. Both sides run as threads of this process.
//!
//! ```console
//! cargo run --release -p live-migration --features linux --example strategies -- \
//!     [MiB] [pages written a second] [strategy]
//! ```
#![expect(clippy::print_stdout, reason = "its purpose")]

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use live_migration::linux::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use live_migration::linux::{
    Channel, DestinationVmm, End, GuestRam, Receiver, Sender, SourceVmm, WriteLog,
};
use live_migration::{Accepts, Config, PageSet, Round, Section};

type Error = Box<dyn std::error::Error>;

/// The guest: a thread that writes pages at a given rate, in order over a tenth of its memory, and
/// measures how long it was not running.
#[derive(Default)]
struct Guest {
    stop: AtomicBool,
    /// The number of page writes so far, which stands in for the vCPU's state.
    written: AtomicU64,
    /// The time of the guest's last step, in microseconds since the program started.
    last: AtomicU64,
    gap: AtomicU64,
    /// How long the guest waited for each missing page at the destination, in microseconds.
    waits: Mutex<Vec<u64>>,
}

/// A write that takes longer than this is assumed to have waited for its page.
const WAIT: Duration = Duration::from_micros(50);

impl Guest {
    fn run(self: &Arc<Self>, memory: &GuestMemoryMmap, pages: u64, rate: u64, clock: Instant) {
        let (guest, memory) = (Arc::clone(self), memory.clone());
        std::thread::spawn(move || {
            let (began, before) = (Instant::now(), guest.written.load(Ordering::Relaxed));
            loop {
                let due = before + rate * saturating_micros(began.elapsed()) / 1_000_000;
                while guest.written.load(Ordering::Relaxed) < due {
                    let number = guest.written.fetch_add(1, Ordering::Relaxed);
                    let page = number % (pages / 10).max(1);
                    let began = Instant::now();
                    let _ = memory.write_obj(number, GuestAddress(page * 4096 + 8));
                    let wait = began.elapsed();
                    if wait > WAIT
                        && let Ok(mut waits) = guest.waits.lock()
                    {
                        waits.push(saturating_micros(wait));
                    }
                }
                let now = saturating_micros(clock.elapsed());
                let last = guest.last.swap(now, Ordering::Relaxed);
                if last > 0 {
                    guest.gap.fetch_max(now - last, Ordering::Relaxed);
                }
                if guest.stop.load(Ordering::Acquire) {
                    break;
                }
                std::thread::sleep(Duration::from_micros(200));
            }
            guest.stop.store(false, Ordering::Release);
        });
    }

    fn pause(&self) {
        self.stop.store(true, Ordering::Release);
        while self.stop.load(Ordering::Acquire) {
            std::thread::yield_now();
        }
    }
}

fn saturating_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

struct SourceSide {
    ram: GuestRam,
    memory: GuestMemoryMmap,
    guest: Arc<Guest>,
    log: Option<WriteLog>,
    rounds: Vec<Round>,
    pages: u64,
    rate: u64,
    clock: Instant,
}

impl SourceVmm for SourceSide {
    fn track_dirty(&mut self) -> io::Result<()> {
        self.log = Some(WriteLog::start(&self.ram)?);
        Ok(())
    }

    fn read_dirty(&mut self) -> io::Result<PageSet> {
        let log = self.log.as_mut();
        log.map_or_else(|| Err(io::Error::other("no log")), WriteLog::take)
    }

    fn pause(&mut self) -> io::Result<Vec<Section>> {
        self.guest.pause();
        Ok(vec![])
    }

    fn resume(&mut self) {
        self.guest
            .run(&self.memory, self.pages, self.rate, self.clock);
    }

    fn report(&mut self, round: Round) {
        self.rounds.push(round);
    }
}

/// The vCPU's state is not transferred, as both sides are in one process.
struct DestinationSide {
    memory: GuestMemoryMmap,
    guest: Arc<Guest>,
    pages: u64,
    rate: u64,
    clock: Instant,
}

impl DestinationVmm for DestinationSide {
    fn load(&self, _: Vec<Section>) -> bool {
        true
    }

    fn run(&self) {
        self.guest
            .run(&self.memory, self.pages, self.rate, self.clock);
    }
}

fn main() -> Result<(), Error> {
    let mut arguments = std::env::args().skip(1);
    let mebibytes = arguments.next().map_or(Ok(256), |number| number.parse())?;
    let rate = arguments.next().map_or(Ok(5000), |number| number.parse())?;
    let only = arguments.next();
    println!("{mebibytes} MiB, {rate} pages written a second in a tenth of them");
    println!(
        "{:14} {:>8} {:>8} {:>7} {:>10} {:>10} {:>7} {:>11} {:>6} {:>8}",
        "strategy",
        "total ms",
        "GiB/s",
        "of raw",
        "down ms",
        "guessed",
        "rounds",
        "sent twice",
        "waits",
        "middle us"
    );
    for (name, config) in [
        ("stop-and-copy", Config::STOP_AND_COPY),
        ("pre-copy", Config::PRE_COPY),
        ("post-copy", Config::POST_COPY),
        ("hybrid", Config::HYBRID),
        ("automatic", Config::AUTOMATIC),
    ] {
        if only.as_ref().is_some_and(|only| only != name) {
            continue;
        }
        // Interleave the runs and take each one's best, because host load slows both.
        let (mut raw, mut rows) = (0.0, Vec::new());
        for _ in 0..TURNS {
            raw = raw_stream(usize::try_from(mebibytes << 20)?)?.max(raw);
            rows.push(migrate(config.clone(), mebibytes, rate)?);
        }
        let row = rows.into_iter().min_by_key(|row| row.total);
        let row = row.ok_or("no turn")?;
        let speed = gibibytes_per_second(mebibytes << 20, row.total);
        println!(
            "{name:14} {:>8.0} {speed:>8.2} {:>7.2} {:>10.1} {:>10} {:>7} {:>11} {:>6} {:>8}",
            row.total.as_secs_f64() * 1e3,
            speed / raw,
            row.down as f64 / 1e3,
            row.guess
                .map_or_else(String::new, |time| format!("{:.1}", time as f64 / 1e6)),
            row.rounds,
            row.twice,
            row.waits.len(),
            row.waits.get(row.waits.len() / 2).unwrap_or(&0),
        );
    }
    Ok(())
}

fn gibibytes_per_second(bytes: u64, time: Duration) -> f64 {
    bytes as f64 / (1_u64 << 30) as f64 / time.as_secs_f64()
}

/// The speed of a stream between populated memories, in GiB/s.
fn raw_stream(bytes: usize) -> Result<f64, Error> {
    let (here, mut there) = (vec![1; bytes], vec![1; bytes]);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (mut far, _) = listener.accept()?;
    let began = Instant::now();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| far.read_exact(&mut there));
        here.chunks(1 << 20)
            .try_for_each(|chunk| near.write_all(chunk))?;
        reader
            .join()
            .map_err(|_| io::Error::other("the reader failed"))?
    })?;
    Ok(gibibytes_per_second(bytes as u64, began.elapsed()))
}

/// Number of runs of each strategy and of the stream.
const TURNS: usize = 5;

struct Row {
    total: Duration,
    /// The longest time for which the guest did not run, in microseconds.
    down: u64,
    /// The downtime predicted by the source, in nanoseconds.
    guess: Option<u64>,
    rounds: usize,
    twice: u64,
    waits: Vec<u64>,
}

fn migrate(config: Config, mebibytes: u64, rate: u64) -> Result<Row, Error> {
    let bytes = usize::try_from(mebibytes << 20)?;
    let map = || GuestMemoryMmap::from_ranges(&[(GuestAddress(0), bytes)]);
    let (here, there) = (map()?, map()?);
    let pages = mebibytes << 8;
    for page in 0..pages {
        // Data that no codec can compress.
        let noise: Vec<u8> = (0..512_u64)
            .flat_map(|word| {
                (page * 512 + word)
                    .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                    .to_le_bytes()
            })
            .collect();
        here.write_slice(&noise, GuestAddress(page * 4096))?;
    }
    // Populate the destination's memory in advance, so that page allocation is not measured.
    // Post-copy is the exception, because its missing pages must stay unallocated.
    let populated = if config == Config::POST_COPY {
        0
    } else {
        pages
    };
    for page in 0..populated {
        there.write_obj(1_u64, GuestAddress(page * 4096))?;
    }
    let ram = GuestRam::new(&here).ok_or("the memory size is not a multiple of the page size")?;
    let target =
        GuestRam::new(&there).ok_or("the memory size is not a multiple of the page size")?;
    let (guest, clock) = (Arc::new(Guest::default()), Instant::now());
    guest.run(&here, pages, rate, clock);
    let place = DestinationSide {
        memory: there.clone(),
        guest: Arc::clone(&guest),
        pages,
        rate,
        clock,
    };
    let receiver = Receiver::new(Accepts::new(ram.layout(0)), &target, place);
    let vmm = SourceSide {
        ram: ram.clone(),
        memory: here,
        guest: Arc::clone(&guest),
        log: None,
        rounds: vec![],
        pages,
        rate,
        clock,
    };
    let mut sender = Sender::new(config, ram, vmm, 0, u128::from(pages))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = Channel::tcp(TcpStream::connect(listener.local_addr()?)?)?;
    guest.gap.store(0, Ordering::Relaxed);
    let began = Instant::now();
    let end = std::thread::scope(|scope| {
        scope.spawn(|| receiver.run(|| Channel::tcp(listener.accept()?.0)));
        sender.run(vec![near])
    });
    let total = began.elapsed();
    if end != End::Finished(Ok(())) {
        return Err(format!("{end:?}").into());
    }
    guest.pause();
    let rounds = sender.into_vmm().rounds;
    let mut waits = guest.waits.lock().map_err(|_| "the guest failed")?.clone();
    waits.sort_unstable();
    Ok(Row {
        waits,
        total,
        down: guest.gap.load(Ordering::Relaxed),
        guess: match &rounds[..] {
            [.., before, last] if last.pages > 0 => Some(before.downtime),
            // Either no earlier round made a prediction, or the last round sent no pages.
            _ => None,
        },
        rounds: rounds.len(),
        twice: rounds.iter().rev().skip(1).map(|round| round.left).sum(),
    })
}
