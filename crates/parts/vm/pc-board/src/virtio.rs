//! Adds virtio devices from other crates to the board.
//!
//! A device implements [`VirtioDevice`](crate::virtio_pci::VirtioDevice) and
//! [`Serve`](crate::virtio_pci::virtqueue::Serve), and knows neither PCI nor the VM. One line plugs
//! it in:
//!
//! ```
//! use pc_board::guest_boot::kernel::allocate_ram;
//! use pc_board::virtio::Backed;
//! use pc_board::virtio_pci::virtqueue::vm_memory::GuestMemory;
//! use pc_board::virtio_pci::virtqueue::{
//!     DeviceQueue, Identity, Notify, QueueError, QueueServer, Ring, Serve, VirtioDevice,
//!     feature_set,
//! };
//! use pc_board::{Board, BoardConfig, PortIo, VirtioSlot};
//!
//! feature_set! {
//!     /// A lamp has no features of its own.
//!     pub struct LampFeatures {}
//! }
//!
//! /// Each buffer says how bright it is.
//! struct Lamp(u8, QueueServer);
//!
//! impl VirtioDevice for Lamp {
//!     fn offered(&self) -> u64 {
//!         LampFeatures::ALL.0
//!     }
//!
//!     fn negotiate(&mut self, chosen: u64) -> bool {
//!         LampFeatures(chosen).is_acceptable(LampFeatures::ALL)
//!     }
//!
//!     fn read_config(&self, _: u64, data: &mut [u8]) {
//!         data.fill(0);
//!     }
//!
//!     fn reset(&mut self) {
//!         self.0 = 0;
//!     }
//! }
//!
//! impl Serve for Lamp {
//!     fn identity(&self) -> Identity {
//!         let (device_type, class) = (0x3f, [0xff, 0, 0]);
//!         Identity { device_type, class, queues: 1, queue_size: 16, config_length: 0 }
//!     }
//!
//!     fn serve<R: Ring, M: GuestMemory + ?Sized>(
//!         &mut self,
//!         _: u16,
//!         queue: &mut DeviceQueue<R>,
//!         memory: &M,
//!         _: &mut (),
//!         _: u64,
//!     ) -> Result<Notify, QueueError> {
//!         self.1.serve(queue, |buffer| {
//!             let mut brightness = [0];
//!             if buffer.read(memory, 0, &mut brightness).is_ok() {
//!                 self.0 = brightness[0];
//!             }
//!             0
//!         })
//!     }
//! }
//!
//! let ram = allocate_ram(1 << 20)?;
//! let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(std::io::sink())));
//! let lamp = Lamp(0, QueueServer::default());
//! board.plug(|socket| VirtioSlot::new(Backed::over("lamp", lamp, ()), &ram, socket))?;
//!
//! // The guest finds it at 00:06.0.
//! board.port_write(0xcf8, &0x8000_3000_u32.to_le_bytes());
//! let mut identity = [0; 4];
//! board.port_read(0xcfc, &mut identity);
//! assert_eq!(identity, [0xf4, 0x1a, 0x7f, 0x10]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A device borrows its backend, such as the disk of `virtio-blk`, for each call. The backend adds
//! snapshot support through [`Backend`].
//!
//! The board serves a device on the vCPU's thread, so that runs repeat. A device whose host I/O
//! must not stop the guest implements `ServeAsync` instead. Wrap it with
//! `AsyncServer::new(device, &*socket.memory(&ram))`, and give it a
//! [poll interval](Backed::with_poll_interval). Such a device cannot be saved or recorded.

pub use crate::devices::{
    Backed, Backend, ConsoleUser, GuestPages, Monitor, PortUsers, RandomNumbers,
};
