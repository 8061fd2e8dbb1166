//! A PIT on its own thread, with eventfds, as in a KVM-based VMM: with `KVM_IRQFD`, a write to the
//! interrupt eventfd would interrupt the guest.
//!
//! `cargo run -p pc-devices --example timer_thread`
#![expect(clippy::print_stdout, reason = "it is a program")]

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pc_devices::I8254;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

/// State shared by the vCPU threads and the timer thread.
struct Shared {
    timer: Mutex<I8254>,
    /// An eventfd that is signalled when the guest programs the timer, because the next deadline
    /// may then be earlier.
    programmed: OwnedFd,
    interrupt: OwnedFd,
    start: Instant,
}

impl Shared {
    /// Advances the timer to now, and interrupts at each rising edge of its output. Returns the
    /// time until the next deadline.
    fn advance(&self) -> io::Result<Option<Duration>> {
        let now = u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let mut timer = self.timer.lock();
        // Step through each deadline, so that a late thread misses no edge.
        while let Some(deadline) = timer.next_deadline().filter(|&at| at <= now) {
            let was_high = timer.irq();
            timer.advance(deadline);
            if timer.irq() && !was_high {
                signal(&self.interrupt)?;
            }
        }
        timer.advance(now);
        let left = timer.next_deadline().map(|at| at - now);
        Ok(left.map(Duration::from_nanos))
    }

    /// Handles a vCPU's exit for a port write.
    fn write_port(&self, port: u16, value: u8) -> io::Result<()> {
        self.advance()?;
        let mut timer = self.timer.lock();
        timer.write(port, &[value]);
        signal(&self.programmed)
    }

    fn run_timer(&self) -> io::Result<()> {
        loop {
            let left = self.advance()?;
            let left = left.and_then(|left| Timespec::try_from(left).ok());
            let mut events = [PollFd::new(&self.programmed, PollFlags::IN)];
            if poll(&mut events, left.as_ref())? > 0 {
                read_eventfd(&self.programmed)?;
            }
        }
    }
}

fn signal(event: &OwnedFd) -> io::Result<()> {
    rustix::io::write(event, &1_u64.to_ne_bytes())?;
    Ok(())
}

/// Waits on an eventfd, and returns its count.
fn read_eventfd(event: &OwnedFd) -> io::Result<u64> {
    let mut count = [0; 8];
    rustix::io::read(event, &mut count)?;
    Ok(u64::from_ne_bytes(count))
}

fn main() -> io::Result<()> {
    let shared = Arc::new(Shared {
        timer: Mutex::new(I8254::new()),
        programmed: eventfd(0, EventfdFlags::CLOEXEC)?,
        interrupt: eventfd(0, EventfdFlags::CLOEXEC)?,
        start: Instant::now(),
    });
    let device = Arc::clone(&shared);
    thread::spawn(move || device.run_timer());

    // Program channel 0 for 100 Hz, as Linux does.
    for (port, value) in [(0x43, 0x34), (0x40, 0x9c), (0x40, 0x2e)] {
        shared.write_port(port, value)?;
    }
    let mut interrupts = 0;
    while interrupts < 10 {
        interrupts += read_eventfd(&shared.interrupt)?;
    }
    println!("{interrupts} interrupts in {:?}", shared.start.elapsed());
    Ok(())
}
