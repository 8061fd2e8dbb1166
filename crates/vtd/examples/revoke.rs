//! Revokes a device's access to a page, and shows why the driver must also invalidate the IOTLB.
//!
//! `cargo run -p vtd --example revoke`
#![expect(clippy::print_stdout, reason = "it is a program")]

use vtd::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use vtd::{AccessKind, Capabilities, Iova, Request, SourceId, Unit, registers};

const PAGE_TABLE_ENTRY: u64 = 0x5008;
const GLOBAL_INVALIDATION: u64 = registers::IVT | 1 << 60;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x10_0000)])?;
    let root_and_context = [(0x1000, 0x2001), (0x2100, 0x3001), (0x2108, 0x101)];
    let page_tables = [
        (0x3000, 0x4003),
        (0x4000, 0x5003),
        (PAGE_TABLE_ENTRY, 0x9003),
    ];
    for (at, word) in [root_and_context, page_tables].concat() {
        memory.write_obj::<u64>(word, GuestAddress(at))?;
    }
    let mut unit = Unit::new(Capabilities::legacy());
    unit.write(&memory, registers::RTADDR, &0x1000_u64.to_le_bytes());
    for command in [registers::SRTP, registers::TE] {
        unit.write(&memory, registers::GCMD, &command.to_le_bytes());
    }

    let request = Request::new(SourceId::new(0, 2, 0), Iova(0x1234), AccessKind::Write);
    let dma = |unit: &mut Unit, step: &str| {
        let result = unit.translate(&memory, &request);
        match &result {
            Ok(page) => println!("{step:12} DMA to 0x1234 reaches {:#x}", page.address),
            Err(fault) => println!("{step:12} DMA to 0x1234 faults: {:?}", fault.reason),
        }
        result.is_ok()
    };
    assert!(dma(&mut unit, "mapped"));
    memory.write_obj(0_u64, GuestAddress(PAGE_TABLE_ENTRY))?;
    assert!(dma(&mut unit, "unmapped"));
    unit.write(
        &memory,
        registers::IOTLB,
        &GLOBAL_INVALIDATION.to_le_bytes(),
    );
    assert!(!dma(&mut unit, "invalidated"));
    Ok(())
}
