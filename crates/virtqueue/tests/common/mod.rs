//! Test fixtures that set up a small guest memory and both sides of one queue.

pub(crate) mod owner;

use virtqueue::driver::IndirectTables;
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{
    ActiveConfig, Chain, Config, DeviceQueue, DriverQueue, HostRing, Layout, RingFeatures, Segment,
};

pub(crate) const DESCRIPTORS: u64 = 0x1_0000;
pub(crate) const DRIVER_AREA: u64 = 0x2_0000;
pub(crate) const DEVICE_AREA: u64 = 0x3_0000;
pub(crate) const TABLES: u64 = 0x4_0000;
pub(crate) const BUFFERS: u64 = 0x8_0000;
pub(crate) const MEMORY_BYTES: usize = 0x20_0000;

pub(crate) type Ring<'m> = HostRing<&'m GuestMemoryMmap>;
pub(crate) type Device<'m> = DeviceQueue<Ring<'m>>;
pub(crate) type Driver<'m> = DriverQueue<Ring<'m>>;

pub(crate) fn memory() -> GuestMemoryMmap {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), MEMORY_BYTES)]).unwrap()
}

pub(crate) fn config(layout: Layout, size: u16, features: RingFeatures) -> Config {
    Config {
        layout,
        size,
        descriptors: DESCRIPTORS,
        driver: DRIVER_AREA,
        device: DEVICE_AREA,
        features,
    }
}

pub(crate) fn basic_config(layout: Layout, size: u16) -> ActiveConfig {
    config(layout, size, RingFeatures::default())
        .activate()
        .unwrap()
}

pub(crate) fn device<'m>(
    config: &ActiveConfig,
    memory: &'m GuestMemoryMmap,
) -> (Device<'m>, Chain) {
    let ring = HostRing::new(config, memory).unwrap();
    (DeviceQueue::new(config, ring), Chain::new(config))
}

pub(crate) fn driver<'m>(config: &ActiveConfig, memory: &'m GuestMemoryMmap) -> Driver<'m> {
    DriverQueue::new(config, HostRing::new(config, memory).unwrap(), None).unwrap()
}

pub(crate) fn indirect_driver<'m>(
    config: &ActiveConfig,
    memory: &'m GuestMemoryMmap,
) -> Driver<'m> {
    let tables = IndirectTables {
        address: TABLES,
        entries: config.config().size,
    };
    let ring = HostRing::new(config, memory).unwrap();
    DriverQueue::new(config, ring, Some(tables)).unwrap()
}

/// Returns a configuration for every combination of layout and ring features.
pub(crate) fn all_configs(size: u16) -> impl Iterator<Item = ActiveConfig> {
    (0..16).map(move |bits| {
        let layout = if bits & 8 == 0 {
            Layout::Split
        } else {
            Layout::Packed
        };
        let features = RingFeatures {
            event_idx: bits & 1 != 0,
            indirect: bits & 2 != 0,
            in_order: bits & 4 != 0,
        };
        config(layout, size, features).activate().unwrap()
    })
}

/// Pops and completes up to `limit` chains without a flush. Returns their number.
pub(crate) fn complete_some(
    device: &mut DeviceQueue<impl virtqueue::Ring>,
    chain: &mut Chain,
    limit: u16,
    mut handle: impl FnMut(&Chain) -> u32,
) -> Result<u16, virtqueue::QueueError> {
    for count in 0..limit {
        let Some(head) = device.pop(chain)? else {
            return Ok(count);
        };
        device.complete(head, handle(chain)).unwrap();
    }
    Ok(limit)
}

/// Takes back all used chains; returns their ids and used lengths.
pub(crate) fn take_all(driver: &mut DriverQueue<impl virtqueue::Ring>) -> Vec<(u16, u32)> {
    let used = std::iter::from_fn(|| driver.take_used().unwrap());
    used.map(|used| (used.id, used.written)).collect()
}

pub(crate) fn segment(address: u64, length: u32) -> Segment {
    Segment {
        address: GuestAddress(address),
        length,
    }
}

/// Writes a descriptor of a split queue, like a malicious driver.
pub(crate) fn split_descriptor(
    memory: &GuestMemoryMmap,
    table: u64,
    index: u16,
    fields: DescriptorFields,
) {
    let word =
        u64::from(fields.length) | u64::from(fields.flags) << 32 | u64::from(fields.next) << 48;
    write_descriptor(memory, table, index, fields.address, word);
}

/// Writes a descriptor of a packed queue, using `fields.next` as the buffer id.
pub(crate) fn packed_descriptor(
    memory: &GuestMemoryMmap,
    table: u64,
    index: u16,
    fields: DescriptorFields,
) {
    let word =
        u64::from(fields.length) | u64::from(fields.next) << 32 | u64::from(fields.flags) << 48;
    write_descriptor(memory, table, index, fields.address, word);
}

fn write_descriptor(memory: &GuestMemoryMmap, table: u64, index: u16, address: u64, word: u64) {
    let at = table + 16 * u64::from(index);
    memory.write_obj(address, GuestAddress(at)).unwrap();
    memory.write_obj(word, GuestAddress(at + 8)).unwrap();
}

#[derive(Clone, Copy)]
pub(crate) struct DescriptorFields {
    pub(crate) address: u64,
    pub(crate) length: u32,
    pub(crate) flags: u16,
    pub(crate) next: u16,
}

pub(crate) fn fields(length: u32, flags: u16, next: u16) -> DescriptorFields {
    DescriptorFields {
        address: BUFFERS,
        length,
        flags,
        next,
    }
}

/// Writes heads to the available ring and sets `avail.idx`.
pub(crate) fn make_available(memory: &GuestMemoryMmap, heads: &[u16], index: u16) {
    for (slot, head) in (0_u64..).zip(heads) {
        let at = GuestAddress(DRIVER_AREA + 4 + 2 * slot);
        memory.write_obj(*head, at).unwrap();
    }
    memory
        .write_obj(index, GuestAddress(DRIVER_AREA + 2))
        .unwrap();
}

pub(crate) const NEXT: u16 = 1;
pub(crate) const WRITE: u16 = 2;
pub(crate) const INDIRECT: u16 = 4;
/// The flags of an available packed descriptor before the ring first wraps.
pub(crate) const AVAIL: u16 = 1 << 7;
