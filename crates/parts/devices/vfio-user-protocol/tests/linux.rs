//! A function and its client, on a socket.

use std::cell::RefCell;
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};

use vfio_user_protocol::linux::{
    Client, ClientMemory, ConnectionError, DmaMemory, Function, NoDma, Rejected, Session,
};
use vfio_user_protocol::{Device, IrqInfo, RegionInfo, irq, region};
use vm_memory::{Bytes, GuestAddress};

/// A test device that doubles a number in the client's memory. The client writes the number's
/// address to BAR 0, and the device stores the result after the number. The interrupt stays
/// asserted until the client reads BAR 0.
#[derive(Debug, Default)]
struct Doubler {
    address: Option<u64>,
    level: bool,
    rejected: Vec<String>,
}

impl Function for Doubler {
    fn description(&self) -> Device {
        let region = |index| RegionInfo {
            index,
            read: true,
            write: true,
            size: 8,
        };
        let interrupt = |index| IrqInfo {
            index,
            eventfd: true,
            maskable: index == irq::INTX,
            automasked: index == irq::INTX,
            count: u32::from(index <= irq::MSI),
        };
        Device {
            regions: (0..region::COUNT).map(region).collect(),
            irqs: (0..irq::COUNT).map(interrupt).collect(),
            resets: true,
        }
    }

    fn read(&mut self, _: u32, _: u64, data: &mut [u8]) {
        self.level = false;
        data.fill(0);
    }

    fn write(&mut self, _: u32, _: u64, data: &[u8]) {
        self.address = data.try_into().ok().map(u64::from_le_bytes);
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn work(&mut self, memory: &ClientMemory) {
        if let Some(address) = self.address.take() {
            let number = memory.read_obj::<u32>(GuestAddress(address));
            let doubled = number.and_then(|number| {
                let result = GuestAddress(address + 4);
                memory.write_obj(number * 2, result)
            });
            self.level = doubled.is_ok();
        }
    }

    fn level(&self) -> bool {
        self.level
    }

    fn rejected(&mut self, request: &Rejected) {
        self.rejected.push(request.to_string());
    }
}

/// 16 bytes, of which the function may write the second half.
struct Memory(RefCell<[u8; 16]>);

impl DmaMemory for Memory {
    fn read(&self, address: u64, data: &mut [u8]) -> bool {
        let at = usize::try_from(address).unwrap();
        let memory = self.0.borrow();
        let bytes = memory.get(at..at + data.len());
        bytes.map(|bytes| data.copy_from_slice(bytes)).is_some()
    }

    fn write(&self, address: u64, data: &[u8]) -> bool {
        let at = usize::try_from(address).unwrap();
        let mut memory = self.0.borrow_mut();
        let bytes = memory.get_mut(at..at + data.len()).filter(|_| at >= 8);
        bytes.map(|bytes| bytes.copy_from_slice(data)).is_some()
    }
}

type Served = Result<(u64, u64, Vec<String>), ConnectionError>;

/// Runs a server on a new thread. The thread returns the number of failed memory accesses, the
/// number of rejected requests, and the reasons for the rejections.
fn serve(stream: UnixStream) -> JoinHandle<Served> {
    thread::spawn(move || {
        let mut session = Session::new(stream, Doubler::default())?;
        session.run()?;
        let refused = session.dma().refused;
        Ok((refused, session.refused(), session.function.rejected))
    })
}

#[test]
fn device_performs_dma_and_interrupts() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let server = serve(theirs);
    let mut client = Client::new(ours).unwrap();
    client.map_everything().unwrap();
    client.set_interrupts(Some((irq::MSI, 1))).unwrap();
    let memory = Memory(RefCell::new([0; 16]));
    for number in [3_u32, 40, 500] {
        memory.0.borrow_mut()[4..8].copy_from_slice(&number.to_le_bytes());
        client.write(0, 0, &4_u64.to_le_bytes(), &memory).unwrap();
        assert_eq!(memory.0.borrow()[8..12], (2 * number).to_le_bytes());
        let mut vectors = Vec::new();
        client.poll(&mut vectors, &memory).unwrap();
        assert_eq!(vectors, [0], "a message for each result");
        client.read(0, 0, &mut [0; 8], &memory).unwrap();
        client.poll(&mut vectors, &memory).unwrap();
        assert_eq!(vectors, [0], "and none without one");
    }
    // The result would be in the half that the function may not write.
    client.write(0, 0, &0_u64.to_le_bytes(), &memory).unwrap();
    assert_eq!(memory.0.borrow()[4..8], 500_u32.to_le_bytes());
    drop(client);
    let (refused, rejected, reasons) = server.join().unwrap().unwrap();
    assert_eq!((refused, rejected, reasons), (1, 0, Vec::new()));
}

#[test]
fn a_request_outside_a_region_is_rejected_and_the_session_continues() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let server = serve(theirs);
    let mut client = Client::new(ours).unwrap();
    let outside = client.read(0, 6, &mut [0; 4], &NoDma);
    assert!(matches!(outside, Err(ConnectionError::Reply(_))));
    client.read(0, 4, &mut [0; 4], &NoDma).unwrap();
    drop(client);
    let (_, rejected, reasons) = server.join().unwrap().unwrap();
    assert_eq!(rejected, 1);
    assert!(reasons[0].starts_with("rejected: "), "{reasons:?}");
}

#[test]
fn non_pci_device_is_rejected() {
    struct Nothing;
    impl Function for Nothing {
        fn description(&self) -> Device {
            Device::default()
        }
        fn read(&mut self, _: u32, _: u64, _: &mut [u8]) {}
        fn write(&mut self, _: u32, _: u64, _: &[u8]) {}
        fn reset(&mut self) {}
        fn work(&mut self, _: &ClientMemory) {}
        fn level(&self) -> bool {
            false
        }
    }
    let (ours, theirs) = UnixStream::pair().unwrap();
    let server = thread::spawn(|| Session::new(theirs, Nothing)?.run());
    let refused = Client::new(ours);
    assert!(matches!(refused, Err(ConnectionError::NotPci)));
    drop(refused);
    server.join().unwrap().unwrap();
}
