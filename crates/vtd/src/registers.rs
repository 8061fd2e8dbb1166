//! Offsets and bits of the registers (VT-d 11.4), with the manual's names.

/// Length of the register window in bytes.
pub const LENGTH: u64 = 0x1000;

/// Version register.
pub const VER: u64 = 0x00;
/// Capability register.
pub const CAP: u64 = 0x08;
/// Extended capability register.
pub const ECAP: u64 = 0x10;
/// Global command register.
pub const GCMD: u64 = 0x18;
/// Global status register.
pub const GSTS: u64 = 0x1c;
/// Root table address register.
pub const RTADDR: u64 = 0x20;
/// Context command register.
pub const CCMD: u64 = 0x28;
/// Fault status register.
pub const FSTS: u64 = 0x34;
/// Fault event control register.
pub const FECTL: u64 = 0x38;
/// Fault event data register.
pub const FEDATA: u64 = 0x3c;
/// Fault event address register.
pub const FEADDR: u64 = 0x40;
/// Fault event upper address register.
pub const FEUADDR: u64 = 0x44;
/// Invalidation queue head register.
pub const IQH: u64 = 0x80;
/// Invalidation queue tail register.
pub const IQT: u64 = 0x88;
/// Invalidation queue address register.
pub const IQA: u64 = 0x90;
/// Invalidation completion status register.
pub const ICS: u64 = 0x9c;
/// Invalidation event control register.
pub const IECTL: u64 = 0xa0;
/// Invalidation event data register.
pub(crate) const IEDATA: u64 = 0xa4;
/// Invalidation event address register.
pub(crate) const IEADDR: u64 = 0xa8;
/// Invalidation event upper address register.
pub(crate) const IEUADDR: u64 = 0xac;
/// Invalidation queue error record register.
pub(crate) const IQERCD: u64 = 0xb0;
/// Interrupt remapping table address register.
pub const IRTA: u64 = 0xb8;
/// Page request queue head register.
pub const PQH: u64 = 0xc0;
/// Page request queue tail register.
pub const PQT: u64 = 0xc8;
/// Page request queue address register.
pub const PQA: u64 = 0xd0;
/// Page request status register.
pub const PRS: u64 = 0xdc;
/// Page request event control register.
pub const PECTL: u64 = 0xe0;
/// Page request event data register.
pub(crate) const PEDATA: u64 = 0xe4;
/// Page request event address register.
pub(crate) const PEADDR: u64 = 0xe8;
/// Page request event upper address register.
pub(crate) const PEUADDR: u64 = 0xec;
/// Invalidate address register, at the offset that ECAP.IRO reports.
pub const IVA: u64 = 0xf0;
/// IOTLB invalidate register.
pub const IOTLB: u64 = 0xf8;
/// The first fault recording register, at the offset that CAP.FRO reports. Each register is 16
/// bytes long.
pub const FRCD: u64 = 0x220;

/// GCMD and GSTS: translation enable.
pub const TE: u32 = 1 << 31;
/// GCMD and GSTS: set the root table pointer.
pub const SRTP: u32 = 1 << 30;
/// GCMD and GSTS: queued invalidation enable.
pub const QIE: u32 = 1 << 26;
/// GCMD and GSTS: interrupt remapping enable.
pub const IRE: u32 = 1 << 25;
/// GCMD and GSTS: set the interrupt remapping table pointer.
pub const SIRTP: u32 = 1 << 24;
/// GCMD and GSTS: allow compatibility-format interrupts.
pub(crate) const CFI: u32 = 1 << 23;

/// CCMD: invalidate the context cache.
pub const ICC: u64 = 1 << 63;
/// IOTLB: invalidate the IOTLB.
pub const IVT: u64 = 1 << 63;

/// Primary fault overflow.
pub const FSTS_PFO: u32 = 1 << 0;
/// Primary pending fault.
pub const FSTS_PPF: u32 = 1 << 1;
/// Invalidation queue error.
pub const FSTS_IQE: u32 = 1 << 4;
/// Invalidation completion error.
pub(crate) const FSTS_ICE: u32 = 1 << 5;
/// Invalidation time-out error.
pub(crate) const FSTS_ITE: u32 = 1 << 6;
/// Bit position of the 8-bit fault record index (FSTS.FRI).
pub(crate) const FSTS_FRI_SHIFT: u32 = 8;

/// FECTL, IECTL and PECTL: the message is masked.
pub const INTERRUPT_MASK: u32 = 1 << 31;
/// FECTL, IECTL and PECTL: a message is pending.
pub(crate) const INTERRUPT_PENDING: u32 = 1 << 30;

/// Invalidation wait descriptor complete.
pub(crate) const ICS_IWC: u32 = 1 << 0;
/// Pending page request.
pub(crate) const PRS_PPR: u32 = 1 << 0;
/// Page request overflow.
pub(crate) const PRS_PRO: u32 = 1 << 1;

/// IQA.DW: descriptors of 256 bits.
pub const IQA_DW: u64 = 1 << 11;
/// IRTA: extended interrupt mode, with 32-bit x2APIC destinations.
pub const IRTA_EIME: u64 = 1 << 11;
