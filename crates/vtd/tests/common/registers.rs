//! The crate's registers, and those that only a guest's driver needs, from VT-d chapter 11.

pub(crate) use vtd::registers::*;

pub(crate) const PMEN: u64 = 0x64;
pub(crate) const IEDATA: u64 = 0xa4;
pub(crate) const IEADDR: u64 = 0xa8;
pub(crate) const IEUADDR: u64 = 0xac;
pub(crate) const IQERCD: u64 = 0xb0;
pub(crate) const PEDATA: u64 = 0xe4;
pub(crate) const PEADDR: u64 = 0xe8;
pub(crate) const PEUADDR: u64 = 0xec;
pub(crate) const CFI: u32 = 1 << 23;
pub(crate) const INTERRUPT_PENDING: u32 = 1 << 30;
pub(crate) const ICS_IWC: u32 = 1 << 0;
pub(crate) const PRS_PPR: u32 = 1 << 0;
pub(crate) const PRS_PRO: u32 = 1 << 1;
