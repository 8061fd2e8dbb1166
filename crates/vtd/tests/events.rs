//! Tests the encoding of descriptors, events and fault records, and the unit's counters.

use crate::common::registers::*;
use crate::common::{Guest, NIC, legacy};
use crate::scalable::{
    PAGE_REQUEST_QUEUE, PASID_7, PGTT_PASS_THROUGH, page_request, pasid_entry, scalable,
    scalable_with, translate_request,
};
use vtd::ats::{DeviceTlbInvalidation, PageRequest, PageResponse, ResponseCode};
use vtd::{
    AccessKind, Capabilities, DomainId, EVENTS_MAX, Event, Features, InvalidPasid, Iova, Pasid,
    Scope, SourceId,
};

fn caching_mode() -> Guest {
    let mut capabilities = Capabilities::scalable();
    capabilities.features |= Features::CACHING_MODE;
    let mut guest = scalable_with(capabilities);
    assert_eq!(guest.events(), [Event::MappingsChanged(Scope::All)]);
    guest
}

fn response(pasid: Option<Pasid>, group: u16, code: ResponseCode) -> Event {
    Event::PageResponse(PageResponse {
        source_id: NIC,
        pasid,
        group,
        code,
    })
}

fn pages(address: u64, bytes: u64) -> Event {
    Event::MappingsChanged(Scope::Pages {
        domain: DomainId(5),
        address: Iova(address),
        bytes,
    })
}

/// The expected values are from VT-d 6.5.2.
#[test]
fn descriptor_fields_reach_the_event() {
    let device_tlb = |pasid, address, inside_bits, global| {
        Event::DeviceTlb(DeviceTlbInvalidation {
            source_id: NIC,
            pasid,
            address: Iova(address),
            inside_bits,
            global,
        })
    };
    let process = Event::MappingsChanged(Scope::Process(DomainId(5), PASID_7));
    let mut guest = caching_mode();
    for (descriptor, event) in [
        (
            [0x10_0000_0003, 0x5000],
            device_tlb(None, 0x5000, 12, false),
        ),
        (
            [0x10_0000_0003, 0x5001],
            device_tlb(None, 0x4000, 14, false),
        ),
        ([0x10_0000_0003, !0xffe], device_tlb(None, 0, 64, false)),
        (
            [0x7_0010_0008, 0x5800],
            device_tlb(Some(PASID_7), 0x4000, 14, false),
        ),
        (
            [0x7_0010_0008, 0x5001],
            device_tlb(Some(PASID_7), 0x5000, 12, true),
        ),
        (
            [0x7_0010_1009, 0xff8],
            response(None, 511, ResponseCode::InvalidRequest),
        ),
        (
            [0x7_0010_f019, 0],
            response(Some(PASID_7), 0, ResponseCode::Failure),
        ),
        ([0x5_0032, 0x7042], pages(0x4000, 0x4000)),
        ([0x7_0005_0026, 0], process),
    ] {
        guest.submit(&[descriptor]);
        assert_eq!(guest.events(), [event], "{descriptor:x?}");
    }
    guest.set_u64(IVA, 0x12_0000_3001);
    guest.set_u64(IOTLB, 3 << 60 | 5 << 32);
    guest.set_u64(CCMD, 1 << 61);
    assert_eq!(guest.events(), [], "IVT and ICC are clear");
    guest.set_u64(IOTLB, IVT | 3 << 60 | 5 << 32);
    assert_eq!(guest.events(), [pages(0x12_0000_2000, 0x2000)]);
}

#[test]
fn reserved_descriptor_fields_stop_the_queue() {
    for descriptor in [
        [0x11, 1],
        [0x51, 0],
        [0x51, 0x40],
        [0x02, 0],
        [0x04, 1],
        [0x16, 0],
        [0x32, 19],
        [0x07, 1],
        [0x27, 0],
        [0x2009, 0],
    ] {
        let mut guest = scalable();
        guest.submit(&[descriptor]);
        guest.save_and_restore();
        assert_eq!(
            [guest.get(FSTS), guest.get(IQERCD)],
            [0x10, 4],
            "{descriptor:x?}"
        );
    }
}

#[test]
fn mapping_event_requires_translation_enable_change() {
    let mut guest = caching_mode();
    guest.command(IRE);
    assert_eq!(guest.events(), []);
    guest.clear_command(TE);
    assert_eq!(guest.events(), [Event::MappingsChanged(Scope::All)]);
}

#[test]
fn mapping_events_are_merged() {
    let mut guest = caching_mode();
    guest.submit(&[[0x5_0032, 0], [0x5_0032, 0x1000], [0x5_0032, 0]]);
    assert_eq!(guest.events(), [pages(0, 0x1000), pages(0x1000, 0x1000)]);
    for page in (0..).take(EVENTS_MAX + 2) {
        guest.set_u64(IVA, page << 12);
        guest.set_u64(IOTLB, IVT | 3 << 60);
    }
    assert_eq!(guest.events(), [Event::MappingsChanged(Scope::All)]);
}

#[test]
fn completion_is_signalled_only_on_request_and_can_be_cancelled() {
    let (mut guest, _) = legacy();
    guest.submit(&[[5 | 1 << 32, 0]]);
    assert_eq!((guest.get(ICS), guest.read_memory(0)), (0, 0));
    guest.submit(&[[0x15, 0]]);
    for (cleared, control) in [(0, 0xc000_0000), (1, 0x8000_0000)] {
        guest.set(ICS, cleared);
        assert_eq!(guest.get(IECTL), control);
    }
    guest.clear_command(QIE);
    assert_eq!(guest.get(IQH), 0);
}

#[test]
fn page_request_queue_wraps_and_drops_requests_during_overflow() {
    let mut guest = scalable();
    pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
    guest.set_u64(PQA, PAGE_REQUEST_QUEUE | 1);
    let request = PageRequest {
        privileged: true,
        read: false,
        group: 0x205,
        ..page_request(true)
    };
    // Each case sets the queue head, clears some status bits and sends `count` requests. `expected`
    // holds the resulting tail and status.
    for (head, cleared, count, expected) in [
        (0, 0, 256, [0x1fe0, 3]),
        (64, 1, 1, [0x1fe0, 2]),
        (64, 2, 3, [32, 3]),
    ] {
        guest.set(PQH, head);
        guest.set(PRS, cleared);
        let pending = if cleared == 1 { INTERRUPT_PENDING } else { 0 };
        assert_eq!(guest.get(PECTL), INTERRUPT_MASK | pending);
        for _ in 0..count {
            guest.unit.request_page(&guest.memory, &request).unwrap();
        }
        guest.save_and_restore();
        assert_eq!([guest.get(PQT), guest.get(PRS)], expected);
        assert_eq!(
            guest.events(),
            [response(Some(PASID_7), 5, ResponseCode::Success)]
        );
    }
    let last = [0x1fe0, 0x1fe8].map(|offset| guest.read_memory(PAGE_REQUEST_QUEUE + offset));
    assert_eq!(last, [0x0020_0007_0010_0101, 0x102e]);
}

#[test]
fn page_requests_need_scalable_translation() {
    let mut disabled = scalable();
    disabled.clear_command(TE);
    for (mut guest, unrecorded) in [(disabled, true), (legacy().0, false)] {
        for _ in 0..100 {
            let refused = guest.unit.request_page(&guest.memory, &page_request(true));
            let fault = refused.unwrap_err();
            assert_eq!(
                (fault.reason.number(), fault.unrecorded),
                (0x32, unrecorded)
            );
        }
        guest.save_and_restore();
        assert_eq!(guest.events().len(), EVENTS_MAX + 16);
    }
}

#[test]
fn invalidation_after_full_event_queue_survives_restore() {
    let mut guest = caching_mode();
    for _ in 0..100 {
        guest
            .unit
            .request_page(&guest.memory, &page_request(true))
            .unwrap_err();
    }
    guest.clear_command(TE);
    guest.save_and_restore();
    assert_eq!(
        guest.events()[EVENTS_MAX + 16..],
        [Event::MappingsChanged(Scope::All)]
    );
}

#[test]
fn fault_record_index_points_to_first_pending_fault() {
    let mut guest = scalable();
    assert_eq!(guest.read(0), Err(0x59));
    for index in 1..4 {
        let record = FRCD + 16 * u64::from(index);
        guest.set(record - 8, !0);
        guest.set(record - 4, !0 >> 1);
        assert_eq!(guest.get(FSTS) & 0xff, 2, "only F clears a record");
        guest.set(record - 4, 1 << 31);
        translate_request(&mut guest, Some(PASID_7), 0, AccessKind::ReadWrite, true).unwrap_err();
        guest.save_and_restore();
        assert_eq!(guest.get(FSTS), index << 8 | 2);
        assert_eq!(guest.get_u64(record + 8), 0xc000_0759_b000_0010);
    }
}

#[test]
fn faults_of_different_requesters_do_not_collapse() {
    let mut capabilities = Capabilities::legacy();
    capabilities.features |= Features::COLLAPSE_FAULTS;
    capabilities.fault_records = 3;
    let mut guest = Guest::new(capabilities);
    guest.enable();
    guest.set(FECTL, 0);
    for (source, recorded) in [(0, 1), (1, 2), (1, 2), (2, 3), (3, 3), (4, 3)] {
        guest
            .translate(SourceId(source), 0, AccessKind::Read)
            .unwrap_err();
        assert_eq!(guest.unit.counters().faults_recorded, recorded);
    }
    let counters = guest.unit.counters();
    assert_eq!((counters.faults_unrecorded, counters.messages), (3, 1));
}

#[test]
fn accesses_and_invalidations_are_counted() {
    let mut guest = scalable();
    pasid_entry(&guest, 3, [PGTT_PASS_THROUGH | 1, 1, 0]);
    guest.save_and_restore();
    guest.submit(&[[0x22, 0], [0x32, 0], [0x26, 0], [0x36, 0]]);
    guest.set_u64(IOTLB, IVT | 1 << 60);
    // The invalidation targets function 4. It only matches the NIC (function 0) when the function
    // mask ignores bit 2.
    for mask in [0, 0, 0, 1, 0] {
        guest.set_u64(CCMD, ICC | 3 << 61 | mask << 32 | 0x14 << 16);
        assert_eq!(guest.read(0), Ok(0));
    }
    let (unit, iotlb) = (guest.unit.counters(), guest.unit.iotlb_counters());
    assert_eq!((unit.reads, unit.writes), (1, 7));
    assert_eq!((unit.descriptors, unit.register_invalidations), (4, 6));
    assert_eq!((unit.context_hits, unit.context_misses), (3, 2));
    assert_eq!(iotlb.global_invalidations, 1);
    assert_eq!(
        (iotlb.space_invalidations, iotlb.page_invalidations),
        (2, 2)
    );
}

#[test]
fn fault_names_the_requester_and_address() {
    let source = SourceId::new(0x12, 0x3d, 0xe);
    let fault = legacy()
        .0
        .translate(source, 0x1234, AccessKind::Read)
        .unwrap_err();
    assert_eq!(
        fault.to_string(),
        "12:1d.6 at 0x1234: the root entry is not present (0x1)"
    );
}

#[test]
fn pasid_has_20_bits() {
    assert_eq!(Pasid::try_from(0xf_ffff).map(Pasid::number), Ok(0xf_ffff));
    assert_eq!(Pasid::try_from(1 << 20), Err(InvalidPasid(1 << 20)));
}
