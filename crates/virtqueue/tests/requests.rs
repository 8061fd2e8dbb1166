//! Requests that own their memory, under a `Runner`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;
use std::task::Wake;
use std::thread;

use virtqueue::testing::{self, Forwarder, segment};
use virtqueue::vm_memory::bitmap::{AtomicBitmap, Bitmap};
use virtqueue::vm_memory::{
    Bytes, GuestAddress, GuestAddressSpace, GuestMemoryAtomic, GuestMemoryBackend, GuestMemoryMmap,
};
use virtqueue::{
    DeviceQueue, DriverQueue, HostRing, KeptRequest, Notify, QueueError, Runner, VirtioDevice,
};

type Map = GuestMemoryMmap<AtomicBitmap>;
type Memory = GuestMemoryAtomic<Map>;

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Setup {
    memory: Memory,
    driver: DriverQueue<HostRing<Arc<Map>>>,
    queue: DeviceQueue<HostRing<Arc<Map>>>,
    server: Runner<Forwarder<Memory>>,
    requests: Receiver<KeptRequest<Memory>>,
    wakes: Arc<Wakes>,
}

fn new_map() -> Map {
    Map::from_ranges(&[(GuestAddress(0), 0x8000), (GuestAddress(0x8000), 0x8000)]).unwrap()
}

impl Setup {
    fn new(features: u64) -> Self {
        let (memory, config) = (Memory::new(new_map()), testing::config(features, 8, 0x1000));
        let ring = || HostRing::new(&config, memory.memory().into_inner()).unwrap();
        let (device, requests) = Forwarder::new(&memory);
        let mut server = Runner::new(device, ());
        let wakes = Arc::<Wakes>::default();
        server.set_waker(&Arc::clone(&wakes).into());
        let driver = DriverQueue::new(&config, ring(), None).unwrap();
        Self {
            driver,
            queue: DeviceQueue::new(&config, ring()),
            memory,
            server,
            requests,
            wakes,
        }
    }

    fn serve(&mut self) -> Result<Notify, QueueError> {
        self.server
            .serve(0, &mut self.queue, &*self.memory.memory(), 0)
    }

    fn drain(&mut self) -> Result<Notify, QueueError> {
        self.server
            .drain(0, &mut self.queue, &*self.memory.memory(), 0)
    }

    fn pop(&self) -> Option<KeptRequest<Memory>> {
        self.requests.try_recv().ok()
    }

    /// Sends a request with a header, and with writable buffers that span both regions.
    fn request(&mut self) -> KeptRequest<Memory> {
        let writable = [segment(0x7ff0, 0x20), segment(0xc000, 1)];
        self.driver.add(&[segment(0x4000, 16)], &writable).unwrap();
        let _ = self.driver.publish().unwrap();
        let _ = self.serve().unwrap();
        self.pop().unwrap()
    }

    fn take_wakes(&self) -> usize {
        self.wakes.0.swap(0, Ordering::Relaxed)
    }
}

#[test]
fn mapped_ranges_are_the_hosts_addresses_of_the_buffers() {
    let mut setup = Setup::new(0);
    let (mut request, memory) = (setup.request(), setup.memory.memory());
    let host = |address| {
        memory
            .get_host_address(GuestAddress(address))
            .unwrap()
            .cast()
    };
    let pairs = |list: &[virtqueue::iovec::IoVec]| -> Vec<_> {
        list.iter()
            .map(|iovec| (iovec.base, iovec.length))
            .collect()
    };
    let expected = [(host(0x7ff4), 12), (host(0x8000), 16), (host(0xc000), 1)];
    assert_eq!(pairs(request.map_writable(4..33).unwrap()), expected);
    assert_eq!(
        pairs(request.map_readable(8..16).unwrap()),
        [(host(0x4008), 8)]
    );
    assert!(request.map_writable(0..34).is_err() && request.map_readable(17..17).is_err());
    request.complete(0);
}

#[test]
fn request_keeps_unplugged_memory_mapped_and_dirties_the_current_map() {
    let mut setup = Setup::new(0);
    let mut request = setup.request();
    setup
        .memory
        .memory()
        .write_obj(7_u8, GuestAddress(0x4000))
        .unwrap();
    request.map_writable(0..32).unwrap();
    setup.memory.lock().unwrap().replace(new_map());
    let dirty_pages = || -> Vec<_> {
        let memory = setup.memory.memory();
        let is_dirty = |page: &u64| {
            let (region, offset) = memory.to_region_addr(GuestAddress(page << 12)).unwrap();
            (**region).bitmap().dirty_at(offset.0.try_into().unwrap())
        };
        (0..16).filter(is_dirty).collect()
    };
    assert!(dirty_pages().is_empty());
    let worker = thread::spawn(move || {
        assert_eq!(
            request
                .memory()
                .read_obj::<u8>(GuestAddress(0x4000))
                .unwrap(),
            7
        );
        request.complete(33);
    });
    worker.join().unwrap();
    assert_eq!(dirty_pages(), [7, 8, 12]);
}

#[test]
fn returned_request_wakes_the_transport() {
    let mut setup = Setup::new(0);
    let request = setup.request();
    assert_eq!((setup.take_wakes(), setup.server.wants()), (0, 0));
    request.complete(1);
    assert_eq!((setup.take_wakes(), setup.server.wants()), (1, 1));
    assert_eq!(setup.serve(), Ok(Notify::Send));
    assert_eq!((setup.queue.outstanding(), setup.server.wants()), (0, 0));
}

#[test]
fn dropped_or_overlong_request_stops_the_queue_after_earlier_completions() {
    for finish in [drop, |request: KeptRequest<Memory>| request.complete(34)] {
        let mut setup = Setup::new(0);
        let (good, bad) = (setup.request(), setup.request());
        let head = bad.id();
        good.complete(33);
        finish(bad);
        assert_eq!(setup.serve(), Err(QueueError::HeadInFlight { head }));
        assert_eq!(setup.server.wants(), 0);
        assert_eq!(setup.driver.take_used().unwrap().unwrap().written, 33);
        assert_eq!(setup.driver.take_used().unwrap(), None);
    }
}

#[test]
fn reset_lasts_until_cancelled_requests_are_returned() {
    let mut setup = Setup::new(0);
    let (first, second) = (setup.request(), setup.request());
    setup.server.reset_queue(0);
    assert!(first.is_cancelled());
    first.complete(1);
    assert_eq!(
        (setup.server.resetting_queues(), setup.take_wakes()),
        (1, 1)
    );
    second.put_back();
    assert_eq!(
        (setup.server.resetting_queues(), setup.take_wakes()),
        (0, 1)
    );
    assert_eq!(
        (setup.server.wants(), setup.driver.take_used().unwrap()),
        (0, None)
    );
}

#[test]
fn failed_queue_is_drained_when_the_device_holds_no_request() {
    let mut setup = Setup::new(0);
    let (dropped, slow) = (setup.request(), setup.request());
    drop(dropped);
    assert!(setup.drain().is_ok());
    assert_eq!(setup.queue.outstanding(), 2);
    slow.complete(1);
    assert!(setup.drain().is_err());
    assert_eq!(setup.driver.take_used().unwrap().unwrap().written, 1);
    assert_eq!(setup.queue.outstanding(), 0);
    assert!(setup.queue.state().is_err() && setup.serve().is_err());
}

#[test]
fn restoring_over_a_running_queue_cancels_its_requests() {
    let mut setup = Setup::new(0);
    let (saved, request) = (setup.queue.state().unwrap(), setup.request());
    let memory = setup.memory.memory().into_inner();
    setup.queue = saved
        .restore(|config| HostRing::new(config, memory))
        .unwrap();
    request.complete(1);
    let _ = setup.serve().unwrap();
    setup.pop().unwrap().complete(2);
    let _ = setup.serve().unwrap();
    assert_eq!(setup.driver.take_used().unwrap().unwrap().written, 2);
}

#[test]
fn dropping_the_server_cancels_its_requests() {
    let request = Setup::new(0).request();
    assert!(request.is_cancelled());
}

#[test]
fn requests_that_are_put_back_in_any_order_return_to_the_ring() {
    let mut setup = Setup::new(0);
    let requests = [setup.request(), setup.request()];
    let id = requests[0].id();
    requests.into_iter().for_each(KeptRequest::put_back);
    assert_eq!(setup.drain(), Ok(Notify::Idle));
    assert_eq!(setup.queue.state().unwrap().next_avail, 0);
    // The driver does not kick again if the VM continues after its snapshot.
    assert_eq!(setup.server.wants(), 1);
    let _ = setup.serve().unwrap();
    assert_eq!(setup.pop().unwrap().id(), id);
}

#[test]
fn overtaken_request_that_is_put_back_is_offered_again_or_returned_empty_at_a_stop() {
    let mut setup = Setup::new(0);
    let first = setup.request();
    setup.request().complete(2);
    first.put_back();
    let _ = setup.serve().unwrap();
    setup.pop().unwrap().put_back();
    let _ = setup.drain().unwrap();
    let used = crate::common::take_all(&mut setup.driver);
    assert!(used.iter().map(|(_, written)| *written).eq([2, 0]));
    assert!(setup.queue.state().is_ok());
}
