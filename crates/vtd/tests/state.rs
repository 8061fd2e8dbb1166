//! Saved states.

use crate::common::registers::*;
use crate::common::{Guest, NIC, legacy};
use vtd::ats::{DeviceTlbInvalidation, PageResponse, ResponseCode};
use vtd::{Capabilities, DomainId, Event, InvalidState, Iova, Scope, Unit, UnitState};

#[test]
fn restored_iommu_resumes() {
    let (mut guest, root) = legacy();
    guest.map(root, 4, 0x1000, 0x5000 | 3, 1);
    assert_eq!(guest.read(0x1000), Ok(0x5000));
    assert_eq!(guest.write(0x2000), Err(5));
    let state = guest.unit.state();
    let json = serde_json::to_string(&state).unwrap();
    let read: UnitState = serde_json::from_str(&json).unwrap();
    assert_eq!(read, state);
    guest.unit = Unit::restore(Capabilities::legacy(), &read).unwrap();
    assert_eq!(guest.unit.state(), state);
    assert_eq!(guest.get(FSTS), FSTS_PPF);
    assert_eq!(guest.read(0x1008), Ok(0x5008));
    assert!(guest.wait());
}

#[test]
fn forged_states_are_refused() {
    let good = Guest::new(Capabilities::legacy()).unit.state();
    let refused = |change: fn(&mut UnitState)| {
        let mut state = good.clone();
        change(&mut state);
        let refused = Unit::restore(Capabilities::legacy(), &state).err();
        let InvalidState(field) = refused.expect("a forged state");
        field
    };
    assert_eq!(refused(|s| s.registers[2] ^= 1), "registers", "CAP");
    assert_eq!(refused(|s| s.registers.truncate(3)), "registers");
    assert_eq!(
        refused(|s| s.registers[0x88 / 4] = 0x8_0000),
        "registers",
        "IQT"
    );
    assert_eq!(refused(|s| s.fault_records.truncate(3)), "fault_records");
    assert_eq!(refused(|s| s.next_fault = 8), "fault_records");
    assert_eq!(
        refused(|s| s.fault_records[0][1] = 1 << 20),
        "fault_records"
    );
    assert_eq!(refused(|s| s.root_table = 1), "root_table");
    assert_eq!(refused(|s| s.interrupt_table = 0x10), "interrupt_table");
    assert!(Unit::restore(Capabilities::scalable(), &good).is_err());
}

#[test]
fn events_out_of_range_are_refused() {
    let mut state = Unit::new(Capabilities::scalable()).state();
    let pages = |address, bytes| {
        Event::MappingsChanged(Scope::Pages {
            domain: DomainId(1),
            address: Iova(address),
            bytes,
        })
    };
    let device_tlb = |inside_bits| {
        Event::DeviceTlb(DeviceTlbInvalidation {
            source_id: NIC,
            pasid: None,
            address: Iova(0),
            inside_bits,
            global: false,
        })
    };
    let response = |group| {
        Event::PageResponse(PageResponse {
            source_id: NIC,
            pasid: None,
            group,
            code: ResponseCode::Success,
        })
    };
    let mut error = |event| {
        state.events = vec![event];
        Unit::restore(Capabilities::scalable(), &state).err()
    };
    for (valid, invalid) in [
        (pages(0, 0x1000), pages(0, 0)),
        (pages(!0xfff, 0x1000), pages(!0xfff, 0x2000)),
        (device_tlb(12), device_tlb(11)),
        (device_tlb(64), device_tlb(65)),
        (response(0x1ff), response(0x200)),
    ] {
        assert_eq!(error(valid), None);
        assert_eq!(error(invalid), Some(InvalidState("events")));
    }
}
