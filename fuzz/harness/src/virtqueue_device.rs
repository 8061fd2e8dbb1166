//! The device side of a virtqueue under a driver that submits valid chains and damages them. A
//! resolved ring and a ring that is looked up at each access must agree.

use arbitrary::{Result, Unstructured};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{
    Chain, Config, DeviceQueue, GuestRing, Head, HostRing, Layout, QueueError, QueueState, Ring,
};

use crate::Reached;
use crate::damage::{damaged, rarely_damaged};
use crate::memory::Memory;
use crate::virtqueue_setup::{
    Buffers, DESCRIPTORS, DRIVER, Driver, GOALS, TABLES, chain_goal, config, driver,
};

struct Side<'m, R> {
    memory: &'m GuestMemoryMmap,
    queue: DeviceQueue<R>,
    driver: Driver<'m>,
    chain: Chain,
    heads: Vec<(Head, u64)>,
}

/// Drives both rings with `data`.
pub fn virtqueue_device(data: &[u8]) -> Reached {
    let mut reached = Reached::new(GOALS);
    let mut u = Unstructured::new(data);
    let memories = [Memory::zeroed(), Memory::zeroed()];
    while !u.is_empty() && run_until_error(&mut u, &memories, &mut reached).is_ok() {}
    reached
}

/// Resets the queues, and runs them until they stop or the input ends.
fn run_until_error(
    u: &mut Unstructured<'_>,
    memories: &[Memory; 2],
    reached: &mut Reached,
) -> Result<()> {
    let active = config(u)?;
    let config = active.config();
    let [a, b] = memories.each_ref().map(|memory| &**memory);
    let ring = HostRing::new(&active, a).expect("inside memory");
    let mut host = Side::new(a, DeviceQueue::new(&active, ring));
    let mut guest = Side::new(b, DeviceQueue::new(&active, GuestRing::new(&active, b)));
    while !u.is_empty() && host.queue.error().is_none() {
        match u.int_in_range(0..=15_u8)? {
            0..=3 => {
                let buffers = Buffers::new(u)?;
                host.submit(&buffers);
                guest.submit(&buffers);
            }
            4..=6 => {
                let put_back = u.ratio(1, 8)?;
                let popped = host.pop(config, put_back);
                assert_eq!(popped, guest.pop(config, put_back));
                if let Ok(Some(_)) = popped {
                    let buffers = host.chain.readable().len() + host.chain.writable().len();
                    reached.add(chain_goal(config, buffers), true);
                }
            }
            7..=8 => {
                let (which, written) = (u.arbitrary()?, u.arbitrary()?);
                host.complete(config, which, written);
                guest.complete(config, which, written);
            }
            9 if host.heads.is_empty() || !config.features.in_order => {
                assert_eq!(host.serve(), guest.serve());
            }
            9..=10 => assert_eq!(host.queue.flush(), guest.queue.flush()),
            11..=12 => match u.int_in_range(0..=4_u8)? {
                0 => assert_eq!(host.queue.enable_kicks(), guest.queue.enable_kicks()),
                1 => assert_eq!(host.queue.disable_kicks(), guest.queue.disable_kicks()),
                2 => assert_eq!(
                    host.queue.flush_without_interrupt(),
                    guest.queue.flush_without_interrupt()
                ),
                3 => assert_eq!(host.queue.needs_interrupt(), guest.queue.needs_interrupt()),
                _ => {
                    assert_eq!(host.queue.state(), guest.queue.state());
                    if let Ok(state) = host.queue.state() {
                        assert!(state.activate().is_ok(), "a queue's own state is valid");
                    }
                    restore_forged(u, config, memories)?;
                }
            },
            13 => write_descriptor(u, config, [a, b])?,
            14 => write_anything(u, config, [a, b])?,
            _ => {
                let address = u.choose(&[DESCRIPTORS, TABLES])? + 8 * u.int_in_range(0..=15_u64)?;
                let word = damaged(u, memories[0].word(address))?;
                for memory in memories {
                    memory.set_words(address, [word]);
                }
            }
        }
        assert_eq!(host.queue.counters(), guest.queue.counters());
    }
    reached.add("notification", host.queue.counters().interrupts.sent);
    if let Some(error) = host.queue.error() {
        reached.add("damage detected", true);
        // This may flush used elements, and the two memories must stay equal for the next queue.
        host.assert_stopped(config, error);
        guest.assert_stopped(config, error);
    }
    Ok(())
}

impl<'m, R: Ring> Side<'m, R> {
    fn new(memory: &'m GuestMemoryMmap, queue: DeviceQueue<R>) -> Self {
        Self {
            memory,
            driver: driver(queue.config(), memory),
            chain: Chain::new(queue.config()),
            queue,
            heads: Vec::new(),
        }
    }

    fn assert_stopped(&mut self, config: &Config, error: QueueError) {
        assert_eq!(self.pop(config, false), Err(error));
        assert_eq!(self.serve().0, Err(error));
        assert_eq!(self.queue.enable_kicks(), Err(error));
    }

    fn submit(&mut self, buffers: &Buffers) {
        while let Ok(Some(_)) = self.driver.take_used() {}
        let _ = self.driver.add(buffers.readable(), buffers.writable());
        let _ = self.driver.publish();
        self.queue.count_kick();
    }

    fn pop(
        &mut self,
        config: &Config,
        put_back: bool,
    ) -> std::result::Result<Option<u16>, QueueError> {
        let Some(head) = self.queue.pop(&mut self.chain)? else {
            return Ok(None);
        };
        let chain = &self.chain;
        let buffers = || chain.readable().iter().chain(chain.writable());
        let table = config.size.max(Chain::MAX_TABLE_ENTRIES);
        assert!(buffers().count() < usize::from(config.size) + usize::from(table));
        assert!(buffers().all(|buffer| buffer.length > 0));
        let sum = |segments: &[virtqueue::Segment]| {
            segments.iter().map(|s| u64::from(s.length)).sum::<u64>()
        };
        assert_eq!(chain.readable_bytes(), sum(chain.readable()));
        assert_eq!(chain.writable_bytes(), sum(chain.writable()));
        assert!(chain.readable_bytes() + chain.writable_bytes() <= u64::from(u32::MAX));
        let mut bytes = [0; 64];
        let _ = chain.read(self.memory, 0, &mut bytes);
        let _ = chain.write(self.memory, 16, &bytes);
        let id = head.id();
        assert!(self.heads.iter().all(|(out, _)| out.id() != id));
        if put_back {
            self.queue.put_back(head);
        } else {
            self.heads.push((head, chain.writable_bytes()));
        }
        assert!(self.heads.len() <= usize::from(config.size));
        Ok(Some(id))
    }

    fn serve(&mut self) -> (std::result::Result<virtqueue::Notify, QueueError>, u64) {
        let mut bytes = 0;
        let served = virtqueue::testing::serve(&mut self.queue, |chain| {
            bytes += chain.readable_bytes();
            u32::try_from(chain.writable_bytes()).expect("below 4 GiB")
        });
        (served, bytes)
    }

    fn complete(&mut self, config: &Config, which: u8, written: u32) {
        if self.heads.is_empty() {
            return;
        }
        let which = if config.features.in_order {
            0
        } else {
            usize::from(which) % self.heads.len()
        };
        let (head, writable) = self.heads.remove(which);
        let written = u64::from(written) % (writable + 1);
        let written = u32::try_from(written).expect("a chain has less than 4 GiB");
        self.queue.complete(head, written).expect("it fits");
    }
}

fn write_descriptor(
    u: &mut Unstructured<'_>,
    config: &Config,
    memories: [&GuestMemoryMmap; 2],
) -> Result<()> {
    let index = u64::from(u.int_in_range(0..=16_u8)?);
    let table = if u.ratio(1, 4)? { TABLES } else { DESCRIPTORS };
    let address = match u.int_in_range(0..=5)? {
        0 => u.arbitrary()?,
        1 => TABLES,
        _ => u64::from(u.arbitrary::<u16>()?) & 0x3fff,
    };
    let length: u32 = match u.int_in_range(0..=5)? {
        0 => u.arbitrary()?,
        1 => 16 * u32::from(u.int_in_range(0..=17_u8)?),
        _ => u32::from(u.arbitrary::<u8>()?),
    };
    let split = config.layout == Layout::Split;
    let low: u16 = u.int_in_range(0..=7)?;
    let wrap: u16 = if split {
        0
    } else {
        *u.choose(&[0x80, 0x8000, 0x8080, 0])?
    };
    let other = u16::from(u.int_in_range(0..=17_u8)?);
    let (flags, other) = (u64::from(low | wrap), u64::from(other));
    let word = if split {
        flags << 32 | other << 48
    } else {
        other << 32 | flags << 48
    } | u64::from(length);
    for memory in memories {
        let at = table + 16 * index;
        memory.write_obj(address, GuestAddress(at)).expect("inside");
        memory
            .write_obj(word, GuestAddress(at + 8))
            .expect("inside");
    }
    Ok(())
}

/// Writes random data, mostly to the driver area: indices, ring entries and event fields.
fn write_anything(
    u: &mut Unstructured<'_>,
    config: &Config,
    memories: [&GuestMemoryMmap; 2],
) -> Result<()> {
    let at = match u.int_in_range(0..=3)? {
        0 => u64::from(u.arbitrary::<u16>()?) & 0x3ffe,
        1 => DRIVER + 2,
        _ => DRIVER + 2 * u.int_in_range(0..=u64::from(config.size.min(64)) + 2)?,
    };
    let value: u16 = if u.arbitrary()? {
        u16::from(u.int_in_range(0..=20_u8)?)
    } else {
        u.arbitrary()?
    };
    for memory in memories {
        memory.write_obj(value, GuestAddress(at)).expect("inside");
    }
    Ok(())
}

/// Checks that a forged state is either refused or yields a usable queue. Both memories get the
/// same writes, so that they stay equal.
fn restore_forged(u: &mut Unstructured<'_>, config: &Config, memories: &[Memory; 2]) -> Result<()> {
    let [descriptors, driver, device] =
        rarely_damaged(u, [config.descriptors, config.driver, config.device])?;
    let size = if u.ratio(7, 8)? {
        config.size
    } else {
        u.arbitrary()?
    };
    let next_used = u.arbitrary::<u16>()? & u.choose(&[0x8003, u16::MAX])?;
    let state = QueueState {
        config: Config {
            size,
            descriptors,
            driver,
            device,
            ..*config
        },
        next_avail: if u.ratio(7, 8)? {
            next_used
        } else {
            u.arbitrary()?
        },
        next_used,
        signalled: u.arbitrary()?,
        kicks_enabled: u.arbitrary()?,
    };
    let is_resolved = u.arbitrary()?;
    for memory in memories {
        let _ = if is_resolved {
            state
                .restore(|config| HostRing::new(config, &**memory))
                .map(serve_once)
        } else {
            state
                .restore(|config| Ok(GuestRing::new(config, &**memory)))
                .map(serve_once)
        };
    }
    Ok(())
}

fn serve_once(mut queue: DeviceQueue<impl Ring>) {
    // Allocating a chain for a huge queue would take most of the fuzzer's time.
    if queue.config().config().size <= 1024 {
        let mut chain = Chain::new(queue.config());
        if let Ok(Some(head)) = queue.pop(&mut chain) {
            let _ = queue.complete(head, 0);
        }
    }
    let _ = queue.flush();
    let _ = queue.enable_kicks();
}
