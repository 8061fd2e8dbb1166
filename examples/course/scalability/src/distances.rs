//! The latency to other workers, and how much work there must be to make them worthwhile.

use std::hint::black_box;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

/// A location that a number may have to be sent from.
pub(crate) struct Distance {
    pub(crate) name: &'static str,
    pub(crate) latency: Duration,
    /// The usual figure for today's machines.
    pub(crate) usual: Duration,
    /// Whether the value was measured on this host, not taken from a publication.
    pub(crate) is_measured: bool,
    /// Why the latency here may be much shorter than the usual one, and why much longer, if it can.
    pub(crate) reasons: [Option<&'static str>; 2],
}

impl Distance {
    /// The reason for a latency below half, or above twice, of the usual one.
    pub(crate) fn explained(&self) -> Option<String> {
        let (name, latency, usual) = (self.name, self.latency, self.usual);
        let [shorter, longer] = self.reasons;
        let shorter = shorter.filter(|_| latency * 2 < usual);
        let longer = longer.filter(|_| latency > usual * 2);
        let reason = shorter.or(longer)?;
        Some(format!(
            "{name}: {latency:.1?}, usually {usual:?}: {reason}"
        ))
    }
}

/// All locations, from the nearest to the farthest.
pub(crate) fn all() -> Result<Vec<Distance>> {
    let measured = |name, latency, usual, reasons| Distance {
        name,
        latency,
        usual,
        is_measured: true,
        reasons,
    };
    let known = |name, milliseconds| Distance {
        name,
        latency: Duration::from_millis(milliseconds),
        usual: Duration::from_millis(milliseconds),
        is_measured: false,
        reasons: [None; 2],
    };
    Ok(vec![
        measured(
            "this processor's cache",
            chase(NEAR),
            Duration::from_nanos(1),
            [None, Some(BUSY)],
        ),
        measured(
            "memory",
            chase(FAR),
            Duration::from_nanos(100),
            [None, Some(TLB)],
        ),
        measured(
            "another process, by TCP",
            message()?,
            Duration::from_micros(50),
            [Some(LOOPBACK), Some(BUSY)],
        ),
        known("another data centre, near", 5),
        known("another continent", 200),
    ])
}

/// Latency of a load that depends on the previous one, in an array of this size.
fn chase(bytes: usize) -> Duration {
    let lines = bytes / LINE;
    let mut places = vec![0_usize; bytes / size_of::<usize>()];
    let words = LINE / size_of::<usize>();
    // A cycle through all cache lines, in an order that hardware prefetchers cannot predict
    // (Sattolo's algorithm).
    let mut ring: Vec<_> = (0..lines).collect();
    let mut drawn = 1_usize;
    for last in (1..lines).rev() {
        drawn = drawn
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        ring.swap(last, (drawn >> 33) % last);
    }
    for (line, next) in ring.into_iter().enumerate() {
        places[line * words] = next * words;
    }
    let mut at = 0;
    let mut walk = |steps: u32| {
        let began = Instant::now();
        for _ in 0..steps {
            at = places[at];
        }
        black_box(at);
        began.elapsed() / steps
    };
    // The best of several runs: other programs interrupt some.
    let runs = (0..RUNS).map(|_| walk(STEPS));
    runs.min().unwrap_or_default()
}

/// Half of the round-trip time of a byte to another thread over the loopback interface; the median
/// of many.
fn message() -> Result<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut here = TcpStream::connect(listener.local_addr()?)?;
    let (mut there, _) = listener.accept()?;
    for end in [&here, &there] {
        end.set_nodelay(true)?;
    }
    let answers = thread::spawn(move || {
        let mut byte = [0];
        while there.read_exact(&mut byte).is_ok() && there.write_all(&byte).is_ok() {}
    });
    let mut times = Vec::new();
    for _ in 0..MESSAGES {
        let began = Instant::now();
        here.write_all(&[1])?;
        here.read_exact(&mut [0])?;
        times.push(began.elapsed() / 2);
    }
    drop(here);
    answers
        .join()
        .map_err(|_| anyhow!("the other end failed"))?;
    times.sort_unstable();
    Ok(times[MESSAGES / 2])
}

const BUSY: &str = "other programs use this machine, too";
const TLB: &str = "each load also misses the TLB, so the processor reads page tables first, and other programs use the same memory";
const LOOPBACK: &str = "both ends are on this machine, without a network between them";
const LINE: usize = 64;
/// Sizes that fit into the first-level cache, and into no cache.
const NEAR: usize = 16 << 10;
const FAR: usize = 128 << 20;
const STEPS: u32 = 1 << 17;
const RUNS: u32 = 5;
const MESSAGES: usize = 1_001;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unusual_latency_is_explained() {
        let told = |latency| {
            let memory = Distance {
                name: "memory",
                latency: Duration::from_nanos(latency),
                usual: Duration::from_nanos(100),
                is_measured: true,
                reasons: [Some("a large cache"), Some("page tables")],
            };
            memory.explained().unwrap_or_default()
        };
        assert_eq!(told(49), "memory: 49.0ns, usually 100ns: a large cache");
        assert_eq!((told(50), told(200)), (String::new(), String::new()));
        assert_eq!(told(201), "memory: 201.0ns, usually 100ns: page tables");
    }
}
