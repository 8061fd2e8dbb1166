//! Guest memory: RAM, cached page walk results, and the soft TLB that translated code reads.
//!
//! This module does not depend on `Cpu`. [`layout`] is the interface between translated code and
//! all other code.

pub(crate) mod address_space;
mod atomic_page_set;
pub(crate) mod code_pages;
pub(crate) mod device_pages;
pub(crate) mod entry_point;
pub(crate) mod fetch_pages;
pub(crate) mod frame;
pub(crate) mod kick;
pub(crate) mod layout;
mod page_copy_pool;
pub(crate) mod page_set;
pub(crate) mod pages;
pub(crate) mod ram;
pub(crate) mod range_map;
pub(crate) mod remote_code;
mod run_tracker;
mod table;
pub(crate) mod target;
pub(crate) mod tlb;
pub(crate) mod translations;
pub(crate) mod undo;
pub(crate) mod working_sets;
