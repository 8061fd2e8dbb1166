//! The memory balloon under a driver that names any pages.

use ::virtio_balloon::virtqueue::vm_memory::{Bytes, GuestAddress};
use ::virtio_balloon::virtqueue::{Segment, testing};
use ::virtio_balloon::{BalloonFeatures, PAGE, VirtioBalloon};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::config_offset;
use crate::memory::{BYTES, Memory};

const GOALS: &[&str] = &["pages released", "buffer used"];

const QUEUES: u64 = 5;

/// Drives a device with `data`.
pub fn virtio_balloon(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, drive)
}

fn drive(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let memory = &*Memory::zeroed();
    let mut balloon = VirtioBalloon::new(BalloonFeatures::ALL);
    let chosen = BalloonFeatures(u.arbitrary::<u64>()? & BalloonFeatures::ALL.0);
    assert!(balloon.negotiate(chosen.with(BalloonFeatures::VERSION_1)));
    let bases = (1..=QUEUES).map(|number| number * PAGE);
    let ends = bases.map(|base| testing::driver_and_device(memory, balloon.features().0, 8, base));
    let (mut drivers, mut queues): (Vec<_>, Vec<_>) = ends.unzip();
    while !u.is_empty() {
        let numbers: [u8; 8] = u.arbitrary()?;
        let pages = numbers.map(|number| u32::from(number) % 0x11);
        let bytes = pages.map(u32::to_le_bytes);
        let written = memory.write_slice(bytes.as_flattened(), GuestAddress(0x8000));
        written.expect("in memory");
        let index = u.int_in_range(0..=queues.len() - 1)?;
        let address = GuestAddress(u64::from(u.arbitrary::<u32>()?) % (BYTES as u64 + 64));
        let length = 1 + u.arbitrary::<u32>()? % 0x4000;
        let any = [Segment { address, length }];
        let named = [Segment {
            address: GuestAddress(0x8000),
            length: 1 + u.arbitrary::<u32>()? % 40,
        }];
        let _ = match u.int_in_range(0..=2)? {
            0 => drivers[index].add(&named, &[]),
            1 => drivers[index].add(&any, &[]),
            _ => drivers[index].add(&[], &any),
        };
        let _ = drivers[index].publish();
        let mut owner = |GuestAddress(start), length| {
            assert!(start % PAGE == 0 && length % PAGE == 0 && length > 0);
            assert!(start + length <= BYTES as u64, "only memory is given back");
            reached.add("pages released", true);
        };
        let number = u16::try_from(index).expect("five");
        let _ = queues[index].serve(number, &mut balloon, memory, &mut owner, 0);
        while let Ok(Some(used)) = drivers[index].take_used() {
            assert_eq!((used.id < 8, used.written), (true, 0));
            reached.add("buffer used", true);
        }
        balloon.set_target(u.arbitrary()?);
        balloon.ask_statistics();
        let mut config = vec![0; u.int_in_range(0..=20)?];
        let offset = config_offset(u)?;
        balloon.read_config(offset, &mut config);
        balloon.write_config(offset, &config);
        balloon.restore(balloon.state()).expect("its own state");
    }
    Ok(())
}
