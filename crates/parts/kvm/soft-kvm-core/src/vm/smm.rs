//! Recognizes firmware that needs System Management Mode.
//!
//! Without `KVM_CAP_X86_SMM`, QEMU silently omits SMM, and such firmware then spins without output.
//! It is recognized by its query to the Q35 host bridge for the size of TSEG, the memory reserved
//! for SMM. Only OVMF builds with SMM make that query.

use std::ffi::c_int;

use x86_dbt::Cpu;

const PCI_ADDRESS: u16 = 0xcf8;
const PCI_DATA: u16 = 0xcfc;
/// The PCI configuration address of the extended TSEG register (offset 0x50 of device 00:00.0).
/// Firmware writes `QUERY` to it to request the size.
const EXTENDED_TSEG: [u8; 4] = 0x8000_0050_u32.to_le_bytes();
const QUERY: [u8; 2] = [0xff; 2];

#[derive(Debug, Default)]
pub(crate) struct SmmProbe {
    is_selected: bool,
    is_queried: bool,
}

impl SmmProbe {
    pub(crate) fn observe_port_write(&mut self, port: u16, data: &[u8]) {
        match port {
            PCI_ADDRESS => self.is_selected = data == EXTENDED_TSEG,
            PCI_DATA => self.is_queried |= self.is_selected && data == QUERY,
            _ => {}
        }
    }

    /// Returns an error, once, if firmware has queried the TSEG size. Queries from above 4 GiB come
    /// from a 64-bit kernel, and are ignored.
    pub(crate) fn check(&mut self, cpu: &Cpu) -> Result<(), c_int> {
        if !std::mem::take(&mut self.is_queried) || cpu.registers().rip >> 32 != 0 {
            return Ok(());
        }
        // Log the cause, because VMMs report only the errno.
        log::error!(
            "the firmware needs System Management Mode (SMM), which is not supported: \
             use a build without Secure Boot, such as OVMF_CODE_4M.fd"
        );
        Err(libc::EOPNOTSUPP)
    }
}
