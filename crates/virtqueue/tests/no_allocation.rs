//! Uses a counting allocator to check that processing chains does not allocate.

use std::io::Write;
use std::sync::Arc;

use test_support::AllocationCounter;
use virtqueue::vm_memory::{GuestMemory, GuestMemoryMmap};
use virtqueue::{
    Device, Handled, Identity, KeptRequest, Layout, Request, RingFeatures, VirtioDevice,
};

use crate::common::{BUFFERS, all_configs, config, device, indirect_driver, memory, segment};

#[global_allocator]
static ALLOCATIONS: AllocationCounter = AllocationCounter;

#[test]
fn chains_cost_no_allocation() {
    for layout in [Layout::Split, Layout::Packed] {
        let memory = memory();
        let features = RingFeatures {
            event_idx: true,
            indirect: true,
            in_order: true,
        };
        let config = config(layout, 64, features).activate().unwrap();
        let mut driver = indirect_driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        let buffers = [segment(BUFFERS, 64); 40];
        let before = ALLOCATIONS.count();
        for length in (1..=40).cycle().take(1_000) {
            driver.add(&buffers[..length], &[]).unwrap();
            let _ = driver.publish().unwrap();
            let head = device.pop(&mut chain).unwrap().unwrap();
            device.complete(head, 0).unwrap();
            let _ = device.flush().unwrap();
            driver.take_used().unwrap().unwrap();
        }
        let after = ALLOCATIONS.count();
        assert_eq!(after - before, 0, "{layout:?}");
        assert!(before > 0, "the allocator counts");
    }
}

type Memory = Arc<GuestMemoryMmap>;

/// Keeps its requests in a list, because a channel allocates.
struct Keeping(Vec<KeptRequest<Memory>>);

impl VirtioDevice for Keeping {
    fn reset(&mut self) {}
}

impl Device<Memory> for Keeping {
    fn identity(&self) -> Identity {
        unreachable!("there is no transport")
    }

    fn is_ready(&self, _: u16, _: &Memory) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        memory: &mut Memory,
    ) -> Handled {
        request.keep(memory, |request| self.0.push(request))
    }
}

#[test]
fn requests_and_their_views_reuse_their_storage() {
    let memory = memory();
    for config in all_configs(8) {
        let mut driver = crate::common::driver(&config, &memory);
        let mut queue = device(&config, &memory).0;
        let mut keeping = Keeping(Vec::new());
        let mut handle = Arc::new(memory.clone());
        let mut round = || {
            for _ in 0..2 {
                driver.add(&[], &[segment(BUFFERS, 4); 3]).unwrap();
            }
            let _ = driver.publish().unwrap();
            let _ = queue
                .serve(0, &mut keeping, &memory, &mut handle, 0)
                .unwrap();
            while let Some(mut request) = keeping.0.pop() {
                request.writer().write_all(b"in two").unwrap();
                request.map_writable(0..6).unwrap();
                request.complete(6);
            }
            let _ = queue
                .serve(0, &mut keeping, &memory, &mut handle, 0)
                .unwrap();
            while driver.take_used().unwrap().is_some() {}
            ALLOCATIONS.count()
        };
        let before = round();
        assert_eq!([(); 20].map(|()| round()), [before; 20], "{config:?}");
    }
}
