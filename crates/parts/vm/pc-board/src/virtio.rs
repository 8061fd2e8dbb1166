//! Adds virtio devices from other crates to the board.
//!
//! A device implements [`VirtioDevice`](crate::virtio_pci::VirtioDevice) and
//! [`Device`](crate::virtio_pci::virtqueue::Device), and knows neither PCI nor the VM. One line
//! plugs it in:
//!
//! ```
//! use pc_board::guest_boot::kernel::allocate_ram;
//! use pc_board::virtio::Backed;
//! use pc_board::virtio_pci::virtqueue::vm_memory::GuestMemory;
//! use pc_board::virtio_pci::virtqueue::{Device, Handled, Identity, Request, VirtioDevice};
//! use pc_board::{Board, BoardConfig, PortIo, VirtioSlot};
//!
//! /// Each buffer says how bright it is.
//! struct Lamp(u8);
//!
//! impl VirtioDevice for Lamp {
//!     fn reset(&mut self) {
//!         self.0 = 0;
//!     }
//! }
//!
//! impl Device for Lamp {
//!     fn identity(&self) -> Identity {
//!         let (device_type, class) = (0x3f, [0xff, 0, 0]);
//!         Identity { device_type, class, queues: 1, queue_size: 16, config_length: 0 }
//!     }
//!
//!     fn is_ready(&self, _: u16, _: &()) -> bool {
//!         true
//!     }
//!
//!     fn handle<M>(&mut self, request: Request<'_, M>, _: &mut ()) -> Handled
//!     where
//!         M: GuestMemory + ?Sized,
//!     {
//!         let mut brightness = [0];
//!         if request.read(request.memory(), 0, &mut brightness).is_ok() {
//!             self.0 = brightness[0];
//!         }
//!         request.complete(0)
//!     }
//! }
//!
//! let ram = allocate_ram(1 << 20)?;
//! let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(std::io::sink())));
//! board.plug(|socket| VirtioSlot::new(Backed::over("lamp", Lamp(0), ()), &ram, socket))?;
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
//! must not stop the guest keeps its requests, with `&*socket.memory(&ram)` as their memory. The
//! board then polls for their completion. Such a device cannot be saved or recorded.

pub use crate::devices::{
    Backed, Backend, ConsoleUser, GuestPages, Monitor, PortUsers, RandomNumbers,
};
