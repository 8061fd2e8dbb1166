//! The offsets of the registers (virtio 1.3, 4.2.2). Each has 32 bits.

/// Reads as "virt".
pub const MAGIC_VALUE: u64 = 0x000;
/// Reads as 2.
pub const VERSION: u64 = 0x004;
/// The device type.
pub const DEVICE_ID: u64 = 0x008;
/// The vendor of the device.
pub const VENDOR_ID: u64 = 0x00c;
/// The selected 32 bits of the offered features.
pub const DEVICE_FEATURES: u64 = 0x010;
/// Selects the bits of [`DEVICE_FEATURES`].
pub const DEVICE_FEATURES_SEL: u64 = 0x014;
/// The selected 32 bits of the driver's features.
pub const DRIVER_FEATURES: u64 = 0x020;
/// Selects the bits of [`DRIVER_FEATURES`].
pub const DRIVER_FEATURES_SEL: u64 = 0x024;
/// Selects the queue to which the other queue registers refer.
pub const QUEUE_SEL: u64 = 0x030;
/// The queue's maximum size, or 0 if there is no such queue.
pub const QUEUE_SIZE_MAX: u64 = 0x034;
/// The queue's size.
pub const QUEUE_SIZE: u64 = 0x038;
/// Enables the queue, or stops it.
pub const QUEUE_READY: u64 = 0x044;
/// Kicks the queue whose index is written. A VMM can attach an ioeventfd to it.
pub const QUEUE_NOTIFY: u64 = 0x050;
/// The causes of the interrupt: bit 0 for used buffers, and bit 1 for a configuration change.
pub const INTERRUPT_STATUS: u64 = 0x060;
/// Clears the written bits in [`INTERRUPT_STATUS`].
pub const INTERRUPT_ACK: u64 = 0x064;
/// The device status.
pub const STATUS: u64 = 0x070;
/// The low half of the descriptor area's address. The high half follows it.
pub const QUEUE_DESC: u64 = 0x080;
/// The low half of the driver area's address. The high half follows it.
pub const QUEUE_DRIVER: u64 = 0x090;
/// The low half of the device area's address. The high half follows it.
pub const QUEUE_DEVICE: u64 = 0x0a0;
/// The length of a shared memory region, in two halves. The region's address follows it.
pub const SHM_LEN: u64 = 0x0b0;
/// Resets the queue, and reads as 1 until that has finished.
pub const QUEUE_RESET: u64 = 0x0c0;
/// Changes whenever the device configuration has changed.
pub const CONFIG_GENERATION: u64 = 0x0fc;
/// The start of the device configuration.
pub const CONFIG: u64 = 0x100;
