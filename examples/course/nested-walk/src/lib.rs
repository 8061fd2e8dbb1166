//! Models of what a guest hypervisor costs its host, on x86 and on Arm.
#![forbid(unsafe_code)]

pub mod control;
pub mod el2;
