//! The example's reads and writes on `virtio-queue` and the framework's own vring.
//!
//! Like the example, it keeps each request's memory alive, marks dirty pages on completion, and
//! sends one interrupt for each batch. It omits what the bench does not use, such as error replies
//! and waiting for requests when the ring stops.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::{Arc, Mutex};

use io_uring::{IoUring, opcode, types::Fd};
use slab::Slab;
use vhost::vhost_user::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost_user_backend::bitmap::BitmapMmapRegion;
use vhost_user_backend::{VhostUserBackendMut, VhostUserDaemon, VringMutex, VringT};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_T_IN};
use virtio_queue::{DescriptorChain, QueueT};
use virtqueue::features::{EVENT_IDX, VERSION_1};
use virtqueue::vm_memory::bitmap::Bitmap;
use virtqueue::vm_memory::{
    Bytes, GuestAddress, GuestAddressSpace, GuestMemoryAtomic, GuestMemoryBackend, GuestMemoryMmap,
};
use vmm_sys_util::epoll::EventSet;

type Map = GuestMemoryMmap<BitmapMmapRegion>;
type Memory = GuestMemoryAtomic<Map>;

struct Disk {
    uring: IoUring,
    image: File,
    memory: Memory,
    in_flight: Slab<Request>,
    spare_buffers: Vec<Buffers>,
}

struct Request {
    head: u16,
    status: GuestAddress,
    is_read: bool,
    buffers: Buffers,
    _memory: Arc<Map>,
}

/// A request's data buffers: the words of each `struct iovec`, and the guest's addresses.
#[derive(Default)]
struct Buffers {
    iovecs: Vec<[usize; 2]>,
    addresses: Vec<GuestAddress>,
}

pub(crate) fn serve(socket: &Path, image: &Path) {
    let memory = Memory::new(Map::new());
    let disk = Disk {
        uring: IoUring::new(2048).unwrap(),
        image: File::options().read(true).write(true).open(image).unwrap(),
        memory: memory.clone(),
        in_flight: Slab::new(),
        spare_buffers: Vec::new(),
    };
    let uring = disk.uring.as_raw_fd();
    let mut daemon =
        VhostUserDaemon::new("peer".into(), Arc::new(Mutex::new(disk)), memory).unwrap();
    daemon.get_epoll_handlers()[0]
        .register_listener(uring, EventSet::IN, 2)
        .unwrap();
    daemon.serve(socket).unwrap();
}

impl Disk {
    fn start(&mut self, memory: &Arc<Map>, mut chain: DescriptorChain<&Map>) {
        let [kind, sector]: [u64; 2] = memory.read_obj(chain.next().unwrap().addr()).unwrap();
        let mut buffers = self.spare_buffers.pop().unwrap_or_default();
        let status = loop {
            let descriptor = chain.next().unwrap();
            if !descriptor.has_next() {
                break descriptor.addr();
            }
            let slice = memory
                .get_slice(descriptor.addr(), descriptor.len() as usize)
                .unwrap();
            buffers
                .iovecs
                .push([slice.ptr_guard_mut().as_ptr() as usize, slice.len()]);
            buffers.addresses.push(descriptor.addr());
        };
        let (file, list) = (Fd(self.image.as_raw_fd()), buffers.iovecs.as_ptr().cast());
        let count = buffers.iovecs.len().try_into().unwrap();
        let is_read = kind == u64::from(VIRTIO_BLK_T_IN);
        let operation = match is_read {
            true => opcode::Readv::new(file, list, count)
                .offset(sector * 512)
                .build(),
            false => opcode::Writev::new(file, list, count)
                .offset(sector * 512)
                .build(),
        };
        let head = chain.head_index();
        let key = self.in_flight.insert(Request {
            head,
            status,
            is_read,
            buffers,
            _memory: Arc::clone(memory),
        });
        // SAFETY: The list and the memory stay in `in_flight` until the operation completes.
        unsafe {
            self.uring
                .submission()
                .push(&operation.user_data(key as u64))
        }
        .unwrap();
    }
}

impl VhostUserBackendMut for Disk {
    type Bitmap = BitmapMmapRegion;
    type Vring = VringMutex<Memory>;

    fn num_queues(&self) -> usize {
        1
    }

    fn max_queue_size(&self) -> usize {
        1024
    }

    fn features(&self) -> u64 {
        VERSION_1
            | EVENT_IDX
            | 1 << VIRTIO_BLK_F_FLUSH
            | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits()
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        VhostUserProtocolFeatures::empty()
    }

    fn set_event_idx(&mut self, _: bool) {}

    fn update_memory(&mut self, _: Memory) -> io::Result<()> {
        Ok(())
    }

    fn handle_event(
        &mut self,
        event: u16,
        _: EventSet,
        vrings: &[Self::Vring],
        _: usize,
    ) -> io::Result<()> {
        let (mut vring, memory) = (vrings[0].get_mut(), self.memory.memory().into_inner());
        let queue = vring.get_queue_mut();
        let mut has_chains = event == 0;
        while has_chains {
            queue.disable_notification(&*memory).unwrap();
            while let Some(chain) = queue.pop_descriptor_chain(&*memory) {
                self.start(&memory, chain);
            }
            has_chains = queue.enable_notification(&*memory).unwrap();
        }
        if !self.uring.submission().is_empty() {
            self.uring.submit()?;
        }
        let mut has_completed = false;
        for done in self.uring.completion() {
            let mut request = self.in_flight.remove(done.user_data().try_into().unwrap());
            let Buffers { iovecs, addresses } = &mut request.buffers;
            let mut written = 1;
            for ([_, length], address) in iovecs
                .drain(..)
                .zip(addresses.drain(..))
                .filter(|_| request.is_read)
            {
                let (region, offset) = memory.to_region_addr(address).unwrap();
                (**region)
                    .bitmap()
                    .mark_dirty(offset.0.try_into().unwrap(), length);
                written += length;
            }
            memory
                .write_obj(u8::from(done.result() < 0), request.status)
                .unwrap();
            queue
                .add_used(&*memory, request.head, written.try_into().unwrap())
                .unwrap();
            self.spare_buffers.push(request.buffers);
            has_completed = true;
        }
        if has_completed && queue.needs_notification(&*memory).unwrap() {
            vring.signal_used_queue()?;
        }
        Ok(())
    }
}
