//! The crate's registers, and those that only a guest's driver needs, from the manual's table 13-2.

pub(crate) use e1000::registers::*;

pub(crate) const FCAL: u32 = 0x0028;
pub(crate) const FCAH: u32 = 0x002c;
pub(crate) const FCT: u32 = 0x0030;
pub(crate) const VET: u32 = 0x0038;
pub(crate) const LEDCTL: u32 = 0x0e00;
pub(crate) const PBA: u32 = 0x1000;
pub(crate) const FCTTV: u32 = 0x0170;
pub(crate) const TXCW: u32 = 0x0178;
pub(crate) const FCRTL: u32 = 0x2160;
pub(crate) const FCRTH: u32 = 0x2168;
pub(crate) const TIPG: u32 = 0x0410;
pub(crate) const TXDCTL: u32 = 0x3828;
pub(crate) const WUC: u32 = 0x5800;
pub(crate) const IP4AT: u32 = 0x5840;
pub(crate) const WUPM: u32 = 0x5a00;
pub(crate) const SWSM: u32 = 0x5b50;
pub(crate) const RCTL_LBM_SHIFT: u32 = 6;
pub(crate) const RCTL_RDMTS_SHIFT: u32 = 8;
pub(crate) const RCTL_MO_SHIFT: u32 = 12;
pub(crate) const RCTL_BSIZE_SHIFT: u32 = 16;
pub(crate) const FLUSH: u32 = 1 << 31;
pub(crate) const STATISTICS: u32 = 0x4000;
pub(crate) const STATISTICS_END: u32 = 0x4100;
