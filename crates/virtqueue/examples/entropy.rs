//! A device with one queue, and a driver that sends it one request.
#![expect(clippy::print_stdout, reason = "an example reports")]

use std::io::Write;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Runner, VirtioDevice, testing};

/// An entropy device whose numbers are all 4.
struct Fours;

impl VirtioDevice for Fours {
    fn reset(&mut self) {}
}

impl Device for Fours {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 8,
            config_length: 0,
        }
    }

    fn is_ready(&self, _queue: u16, (): &()) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        let written = request.writer().write_all(&[4; 8]).map_or(0, |()| 8);
        request.complete(written)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let memory = testing::memory(0x10000);
    let (mut driver, mut queue) = testing::driver_and_device(&memory, 0, 8, 0x1000);
    driver.add(&[], &[testing::segment(0x8000, 8)])?;
    assert!(driver.publish()?.is_due());

    // A transport makes this call after the driver's kick.
    let interrupt = Runner::new(Fours, ()).serve(0, &mut queue, &memory, 0)?;

    assert!(interrupt.is_due());
    println!("{:?}", driver.take_used()?);
    Ok(())
}
