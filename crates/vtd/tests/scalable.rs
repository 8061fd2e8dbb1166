//! Tests of scalable mode, covering PASID tables, first-stage and nested translation, device TLBs
//! and page requests.

use crate::common::registers::*;
use crate::common::{Guest, NIC, ROOT, STATUS};
use vtd::ats::{DeviceTlbInvalidation, PageRequest, PageResponse, ResponseCode};
use vtd::{AccessKind, Capabilities, Event, Iova, Message, Pasid, Request, Translation};

pub(crate) const CONTEXT: u64 = 0x8000;
pub(crate) const DIRECTORY: u64 = 0x9000;
pub(crate) const PASID_TABLE: u64 = 0xa000;
pub(crate) const PAGE_REQUEST_QUEUE: u64 = 0xb000;
/// The context entry of the NIC, 00:02.0.
pub(crate) const NIC_CONTEXT: u64 = CONTEXT + 16 * 32;
pub(crate) const PASID_7: Pasid = Pasid::new(7).unwrap();

/// Values of the PASID entry's translation type (PGTT).
pub(crate) const PGTT_FIRST_STAGE: u64 = 1 << 6;
pub(crate) const PGTT_SECOND_STAGE: u64 = 2 << 6;
pub(crate) const PGTT_NESTED: u64 = 3 << 6;
pub(crate) const PGTT_PASS_THROUGH: u64 = 4 << 6;
/// The address width field for a 48-bit, 4-level second stage.
pub(crate) const AW_48: u64 = 2 << 2;

/// Creates a scalable-mode guest with an empty PASID table. The NIC may use PASIDs, ATS and page
/// requests. Requests without a PASID use PASID 3.
pub(crate) fn scalable() -> Guest {
    scalable_with(Capabilities::scalable())
}

pub(crate) fn scalable_with(capabilities: Capabilities) -> Guest {
    let mut guest = Guest::new(capabilities);
    guest.has_wide_descriptors = true;
    guest.write_memory(ROOT, CONTEXT | 1);
    guest.write_memory(NIC_CONTEXT, DIRECTORY | 0b1_1101);
    guest.write_memory(NIC_CONTEXT + 8, 3);
    guest.write_memory(DIRECTORY, PASID_TABLE | 1);
    guest.set_u64(RTADDR, ROOT | 1 << 10);
    guest.command(SRTP);
    guest.enable_queue();
    guest.command(TE);
    guest
}

pub(crate) fn pasid_entry(guest: &Guest, pasid: u64, words: [u64; 3]) {
    for (offset, word) in (0..).step_by(8).zip(words) {
        guest.write_memory(PASID_TABLE + pasid * 64 + offset, word);
    }
}

/// Maps a page in the 4-level first-stage table at `root`, allocating intermediate tables as
/// needed.
pub(crate) fn map_first(guest: &mut Guest, root: u64, iova: u64, leaf: u64) {
    let mut table = root;
    for level in [4, 3, 2] {
        let at = table + (iova >> (3 + 9 * level) & 0x1ff) * 8;
        if guest.read_memory(at) & 1 == 0 {
            let next = guest.table();
            guest.write_memory(at, next | 7);
        }
        table = guest.read_memory(at) & !0xfff;
    }
    guest.write_memory(table + (iova >> 12 & 0x1ff) * 8, leaf);
}

pub(crate) fn translate_request(
    guest: &mut Guest,
    pasid: Option<Pasid>,
    iova: u64,
    kind: AccessKind,
    privileged: bool,
) -> Result<Translation, u8> {
    let request = Request {
        source_id: NIC,
        pasid,
        address: Iova(iova),
        kind,
        privileged,
    };
    let found = guest.unit.translate(&guest.memory, &request);
    found.map_err(|fault| fault.reason.number())
}

fn read(guest: &mut Guest, iova: u64) -> Result<u64, u8> {
    translate_request(guest, Some(PASID_7), iova, AccessKind::Read, false)
        .map(|found| found.address)
}

fn write(guest: &mut Guest, iova: u64) -> Result<u64, u8> {
    translate_request(guest, Some(PASID_7), iova, AccessKind::Write, false)
        .map(|found| found.address)
}

#[test]
fn requests_without_pasid_use_rid_pasid() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 3, [root | PGTT_SECOND_STAGE | AW_48 | 1, 1, 0]);
    guest.map(root, 4, 0x1000, 0x5000 | 3, 1);
    assert_eq!(guest.read(0x1234), Ok(0x5234));
    assert_eq!(read(&mut guest, 0x1234), Err(0x59), "PASID 7 has nothing");
}

#[test]
fn first_stage_uses_cpu_page_tables() {
    let mut guest = scalable();
    let root = guest.table();
    // Enable supervisor requests (SRE) and write protection (WPE).
    pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 1, 1, root | 1 | 1 << 4]);
    map_first(&mut guest, root, 0x1000, 0x5000 | 7);
    map_first(&mut guest, root, 0x2000, 0x6000 | 5);
    map_first(&mut guest, root, 0x3000, 0x7000 | 3);
    map_first(&mut guest, root, 0xffff_ffff_ffff_f000, 0x9000 | 7);
    for _ in 0..2 {
        assert_eq!(read(&mut guest, 0x1004), Ok(0x5004));
        assert_eq!(write(&mut guest, 0x1004), Ok(0x5004));
        assert_eq!(read(&mut guest, 0x2000), Ok(0x6000));
        assert_eq!(write(&mut guest, 0x2000), Err(0x85));
        assert_eq!(read(&mut guest, 0x3000), Err(0x81));
        assert_eq!(write(&mut guest, 0x3000), Err(0x81));
        let privileged =
            translate_request(&mut guest, Some(PASID_7), 0x3000, AccessKind::Write, true);
        assert_eq!(privileged.unwrap().address, 0x7000);
        assert_eq!(read(&mut guest, 0xffff_ffff_ffff_f008), Ok(0x9008));
    }
    assert_eq!(read(&mut guest, 0x4000), Err(0x71));
    assert_eq!(read(&mut guest, 1 << 47), Err(0x80));
}

/// Uses the PASID entry that Linux 6.1 writes for a device without PASID support. The entry sets
/// NXE and an address width, which first-stage translation must ignore.
#[test]
fn nxe_does_not_affect_data_accesses() {
    let mut guest = scalable();
    let root = guest.table();
    map_first(&mut guest, root, 0x40_1000, 1 << 63 | 0x9000 | 7);
    pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 3 << 2 | 1, 3, root | 3 << 5]);
    assert_eq!(read(&mut guest, 0x40_1234), Ok(0x9234));
    assert_eq!(write(&mut guest, 0x40_1234), Ok(0x9234));
    for execute in [1 << 1, 1 << 7] {
        pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 1, 4, root | execute]);
        guest.command(SRTP);
        assert_eq!(read(&mut guest, 0x40_1234), Err(0x5a));
    }
}

#[test]
fn first_stage_sets_accessed_and_dirty() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 1, 1, root]);
    map_first(&mut guest, root, 0x1000, 0x5000 | 7);
    let mut table = root;
    for _ in 0..3 {
        table = guest.read_memory(table) & !0xfff;
    }
    assert_eq!(read(&mut guest, 0x1000), Ok(0x5000));
    assert_eq!(guest.read_memory(table + 8), 0x5027, "accessed");
    assert_eq!(write(&mut guest, 0x1000), Ok(0x5000));
    assert_eq!(guest.read_memory(table + 8), 0x5067, "and dirty");
}

#[test]
fn nested_translation_composes_stages() {
    let mut guest = scalable();
    let (first, second) = (guest.table(), guest.table());
    pasid_entry(&guest, 7, [second | PGTT_NESTED | AW_48 | 1, 1, first]);
    map_first(&mut guest, first, 0x1000, 0x40_0000 | 7);
    map_first(&mut guest, first, 0x2000, 0x40_1000 | 7);
    map_first(&mut guest, first, 0x3000, 0x40_2000 | 7);
    // The second stage identity-maps the first-stage tables, but relocates the data pages.
    guest.map(second, 4, 0, 3, 2);
    guest.map(second, 4, 0x40_0000, 0x80_0000 | 3, 1);
    guest.map(second, 4, 0x40_1000, 0x80_1000 | 1, 1);
    for _ in 0..2 {
        assert_eq!(write(&mut guest, 0x1008), Ok(0x80_0008));
        assert_eq!(read(&mut guest, 0x2000), Ok(0x80_1000));
        assert_eq!(write(&mut guest, 0x2000), Err(0x85));
        assert_eq!(read(&mut guest, 0x3000), Err(0x79));
    }
    // A second-stage page invalidation must also drop nested translations, although they are cached
    // by first-stage address.
    guest.map(second, 4, 0x40_0000, 0x80_5000 | 3, 1);
    assert_eq!(read(&mut guest, 0x1008), Ok(0x80_0008));
    guest.submit(&[[2 | 3 << 4 | 1 << 16, 0x40_0000]]);
    assert_eq!(read(&mut guest, 0x1008), Ok(0x80_5008));
}

#[test]
fn nested_walk_reports_second_stage_fault() {
    let mut guest = scalable();
    let (first, second) = (guest.table(), guest.table());
    pasid_entry(&guest, 7, [second | PGTT_NESTED | AW_48 | 1, 1, first]);
    map_first(&mut guest, first, 0x1000, 0x5000 | 7);
    assert_eq!(
        read(&mut guest, 0x1000),
        Err(0x75),
        "the top table is not mapped"
    );
    guest.map(second, 4, first, first | 3, 1);
    assert_eq!(read(&mut guest, 0x1000), Err(0x76), "nor the next");
    for page in 0..16 {
        let at = crate::common::TABLES + (page << 12);
        guest.map(second, 4, at, at | 1, 1);
    }
    assert_eq!(
        read(&mut guest, 0x1000),
        Err(0x77),
        "the accessed flag cannot be set"
    );
}

#[test]
fn each_table_level_reports_faults() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 7, [root | PGTT_SECOND_STAGE | AW_48 | 1, 1, 0]);
    guest.map(root, 4, 0x1000, 0x5000 | 3, 1);
    let own = PASID_TABLE + 7 * 64;
    let mut expect = |at: u64, value: u64, reason: u8| {
        let before = guest.read_memory(at);
        guest.write_memory(at, value);
        guest.command(SRTP);
        assert_eq!(
            read(&mut guest, 0x1000),
            Err(reason),
            "{value:#x} at {at:#x}"
        );
        guest.write_memory(at, before);
    };
    expect(ROOT, 0, 0x39);
    expect(ROOT, CONTEXT | 3, 0x3a);
    expect(ROOT, 1 << 40 | 1, 0x40);
    expect(NIC_CONTEXT, 0, 0x41);
    expect(NIC_CONTEXT, DIRECTORY | 1 << 5 | 1, 0x42);
    expect(NIC_CONTEXT + 8, 1 << 21, 0x42);
    expect(NIC_CONTEXT + 16, 1, 0x42);
    expect(NIC_CONTEXT, DIRECTORY | 1 << 4 | 1, 0x43);
    expect(NIC_CONTEXT, DIRECTORY | 1, 0x45);
    expect(NIC_CONTEXT, 1 << 40 | 9, 0x50);
    expect(DIRECTORY, 0, 0x51);
    expect(DIRECTORY, PASID_TABLE | 5, 0x52);
    expect(DIRECTORY, 1 << 40 | 1, 0x58);
    expect(own, 0, 0x59);
    expect(own, root | PGTT_SECOND_STAGE | AW_48 | 1 << 10 | 1, 0x5a);
    expect(own + 56, 1, 0x5a);
    expect(own, root | 5 << 6 | AW_48 | 1, 0x5b);
    expect(own, root | PGTT_SECOND_STAGE | 5 << 2 | 1, 0x5b);
    expect(own, 1 << 40 | PGTT_SECOND_STAGE | AW_48 | 1, 0x7b);
    expect(root, 0, 0x79);
    expect(root, 1 << 62 | 3, 0x7a);
    expect(root, 1 << 40 | 3, 0x78);
    let privileged = translate_request(&mut guest, Some(PASID_7), 0x1000, AccessKind::Read, true);
    assert_eq!(privileged, Err(0x5d), "SRE is clear");
    let beyond = translate_request(
        &mut guest,
        Pasid::new(1 << 13),
        0x1000,
        AccessKind::Read,
        false,
    );
    assert_eq!(beyond, Err(0x46), "a directory of 128 entries");
    assert_eq!(read(&mut guest, 1 << 48), Err(0x83));
    guest.set_u64(RTADDR, ROOT);
    guest.command(SRTP);
    assert_eq!(
        read(&mut guest, 0x1000),
        Err(0x31),
        "legacy mode has no PASIDs"
    );
}

#[test]
fn fault_reports_pasid() {
    let mut guest = scalable();
    assert_eq!(write(&mut guest, 0x1234), Err(0x59));
    assert_eq!(guest.get_u64(FRCD), 0x1000);
    let expected = 1 << 63 | 7 << 40 | 0x59 << 32 | 1 << 31 | u64::from(NIC.0);
    assert_eq!(guest.get_u64(FRCD + 8), expected);
}

#[test]
fn pasid_cache_persists_until_invalidated() {
    let caches: [[u64; 2]; 3] = [[7, 0], [7 | 1 << 4 | 7 << 32, 0], [7 | 3 << 4, 0]];
    for pasid_cache in caches {
        let mut guest = scalable();
        let root = guest.table();
        pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 1, 1, root]);
        map_first(&mut guest, root, 0x1000, 0x5000 | 7);
        assert_eq!(read(&mut guest, 0x1000), Ok(0x5000));
        pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
        assert_eq!(read(&mut guest, 0x1000), Ok(0x5000));
        let domain_one = if pasid_cache[0] >> 4 & 3 == 3 {
            0
        } else {
            1 << 16
        };
        guest.submit(&[[7 | 1 << 4 | 1 << 16 | 9 << 32, 0]]);
        assert_eq!(read(&mut guest, 0x1000), Ok(0x5000), "that was PASID 9");
        guest.submit(&[[pasid_cache[0] | domain_one, 0]]);
        assert_eq!(read(&mut guest, 0x1000), Ok(0x1000));
    }
}

#[test]
fn invalidation_is_pasid_selective() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 1, 1, root]);
    let remap = |guest: &mut Guest, by: u64| {
        for page in [1, 2] {
            map_first(guest, root, page << 12, (page + by) << 12 | 7);
        }
    };
    remap(&mut guest, 4);
    assert_eq!(
        (read(&mut guest, 0x1000), read(&mut guest, 0x2000)),
        (Ok(0x5000), Ok(0x6000))
    );
    remap(&mut guest, 8);
    // None of these invalidations applies. They target a different PASID, a different domain, and a
    // second-stage page.
    guest.submit(&[
        [6 | 2 << 4 | 1 << 16 | 8 << 32, 0],
        [6 | 2 << 4 | 2 << 16 | 7 << 32, 0],
        [2 | 3 << 4 | 1 << 16, 0x1000],
    ]);
    assert_eq!(
        (read(&mut guest, 0x1000), read(&mut guest, 0x2000)),
        (Ok(0x5000), Ok(0x6000))
    );
    guest.submit(&[[6 | 3 << 4 | 1 << 16 | 7 << 32, 0x1000]]);
    assert_eq!(
        (read(&mut guest, 0x1000), read(&mut guest, 0x2000)),
        (Ok(0x9000), Ok(0x6000))
    );
    guest.submit(&[[6 | 2 << 4 | 1 << 16 | 7 << 32, 0]]);
    assert_eq!(read(&mut guest, 0x2000), Ok(0xa000));
}

#[test]
fn second_stage_sets_accessed_and_dirty_when_enabled() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(
        &guest,
        7,
        [root | PGTT_SECOND_STAGE | AW_48 | 1 << 9 | 1, 1, 0],
    );
    guest.map(root, 4, 0x1000, 0x5000 | 3, 1);
    assert_eq!(read(&mut guest, 0x1000), Ok(0x5000));
    assert_ne!(guest.read_memory(root) & 1 << 8, 0, "accessed");
    let found =
        translate_request(&mut guest, Some(PASID_7), 0x1000, AccessKind::Read, false).unwrap();
    assert!(!found.write, "its dirty flag is not set");
    assert_eq!(write(&mut guest, 0x1000), Ok(0x5000));
    let found =
        translate_request(&mut guest, Some(PASID_7), 0x1000, AccessKind::Read, false).unwrap();
    assert!(found.write);
}

#[test]
fn ats_translation_requests_are_served() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 3, [root | PGTT_SECOND_STAGE | AW_48 | 1, 1, 0]);
    guest.map(root, 4, 0x1000, 0x5000 | 1, 1);
    let translate_ats = |guest: &mut Guest, iova| {
        let request = Request::new(NIC, Iova(iova), AccessKind::ReadWrite);
        guest.unit.translate_ats(&guest.memory, &request)
    };
    let found = translate_ats(&mut guest, 0x1000).unwrap();
    assert_eq!(
        (found.address, found.read, found.write),
        (0x5000, true, false)
    );
    guest.map(root, 4, 0x20_0000, 0x60_0000 | 1 << 7 | 1, 2);
    let large = translate_ats(&mut guest, 0x20_3000).unwrap();
    assert_eq!((large.address, large.inside_bits), (0x60_0000, 21));
    let found = translate_ats(&mut guest, 0x2000).unwrap();
    assert_eq!((found.read, found.write), (false, false));
    assert_eq!(guest.get(FSTS), 0, "a page that is not there is no fault");
    let translated = guest
        .unit
        .check_translated(&guest.memory, NIC, 0x5000, AccessKind::Write);
    assert_eq!(translated, Ok(()));
    guest.write_memory(NIC_CONTEXT, DIRECTORY | 0b1001);
    guest.submit(&[[1 | 1 << 4, 0]]);
    assert_eq!(
        translate_ats(&mut guest, 0x1000)
            .unwrap_err()
            .reason
            .number(),
        0x44
    );
    let translated = guest
        .unit
        .check_translated(&guest.memory, NIC, 0x5000, AccessKind::Write);
    assert_eq!(translated.unwrap_err().reason.number(), 0x44);
}

#[test]
fn wait_completes_after_device_tlb_invalidation() {
    let mut guest = scalable();
    let source = u64::from(NIC.0);
    guest.submit(&[
        [3 | source << 32, 0x7000 | 1],
        [8 | source << 16 | 7 << 32, 0x1000],
        [5 | 1 << 5 | 1 << 32, STATUS],
    ]);
    assert_eq!(guest.read_memory(STATUS), 0);
    let reported = |pasid, address, inside_bits| {
        Event::DeviceTlb(DeviceTlbInvalidation {
            source_id: NIC,
            pasid,
            address: Iova(address),
            inside_bits,
            global: false,
        })
    };
    // The size bit and three trailing ones in the address encode 16 pages.
    let expected = [reported(None, 0, 16), reported(Some(PASID_7), 0x1000, 12)];
    assert_eq!(guest.events(), expected);
    guest.unit.process(&guest.memory);
    assert_eq!(guest.read_memory(STATUS), 1);
}

#[test]
fn full_event_queue_stalls_invalidations_without_loss() {
    let mut guest = scalable();
    let descriptor = [3 | u64::from(NIC.0) << 32, 0x1000];
    guest.submit(&[descriptor; 100]);
    let mut taken = 0;
    while guest.get_u64(IQH) != guest.get_u64(IQT) || taken == 0 {
        let events = guest.events().len();
        assert!(events <= vtd::EVENTS_MAX);
        taken += events;
        guest.unit.process(&guest.memory);
    }
    taken += guest.events().len();
    assert_eq!(taken, 100);
}

pub(crate) fn page_request(last: bool) -> PageRequest {
    PageRequest {
        source_id: NIC,
        pasid: Some(PASID_7),
        address: Iova(0x1234),
        read: true,
        write: true,
        privileged: false,
        group: 5,
        last,
    }
}

#[test]
fn page_request_gets_response() {
    let mut guest = scalable();
    pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
    guest.set_u64(PQA, PAGE_REQUEST_QUEUE);
    guest.set(PEDATA, 0x61);
    guest.set(PEADDR, 0xfee0_0000);
    guest.set(PECTL, 0);
    guest
        .unit
        .request_page(&guest.memory, &page_request(false))
        .unwrap();
    assert_eq!((guest.get(PRS), guest.get_u64(PQT)), (0, 32));
    guest
        .unit
        .request_page(&guest.memory, &page_request(true))
        .unwrap();
    assert_eq!((guest.get(PRS), guest.get_u64(PQT)), (PRS_PPR, 64));
    assert_eq!(
        guest.events(),
        [Event::Message(Message {
            address: 0xfee0_0000,
            data: 0x61
        })]
    );
    let first = 1 | 1 << 8 | u64::from(NIC.0) << 16 | 7 << 32;
    assert_eq!(guest.read_memory(PAGE_REQUEST_QUEUE + 32), first);
    assert_eq!(
        guest.read_memory(PAGE_REQUEST_QUEUE + 40),
        0x1000 | 5 << 3 | 7
    );
    guest.set(PQT, 0);
    assert_eq!(
        guest.get_u64(PQT),
        0,
        "Linux resets the tail when it enables the queue"
    );
    guest.set(PRS, PRS_PPR);
    guest.submit(&[[9 | 1 << 4 | u64::from(NIC.0) << 16 | 7 << 32, 5 << 3 | 4]]);
    let response = PageResponse {
        source_id: NIC,
        pasid: Some(PASID_7),
        group: 5,
        code: ResponseCode::Success,
    };
    assert_eq!(guest.events(), [Event::PageResponse(response)]);
}

#[test]
fn full_page_request_queue_auto_responds() {
    let mut guest = scalable();
    pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
    guest.set_u64(PQA, PAGE_REQUEST_QUEUE);
    for _ in 0..127 {
        guest
            .unit
            .request_page(&guest.memory, &page_request(false))
            .unwrap();
    }
    assert_eq!(guest.get(PRS), 0);
    guest
        .unit
        .request_page(&guest.memory, &page_request(true))
        .unwrap();
    assert_eq!(guest.get(PRS), PRS_PRO);
    assert!(matches!(
        guest.events()[..],
        [Event::PageResponse(PageResponse {
            code: ResponseCode::Success,
            ..
        })]
    ));
    assert_eq!(guest.unit.counters().page_requests, 127);
}

#[test]
fn page_requests_interrupt_once_until_the_status_is_cleared() {
    let mut guest = scalable();
    pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
    guest.set_u64(PQA, PAGE_REQUEST_QUEUE);
    guest.set(PECTL, 0);
    // The queue overflows in the second round.
    for status in [PRS_PPR, PRS_PPR | PRS_PRO, PRS_PRO] {
        for index in 0..100 {
            let request = page_request(true);
            guest.unit.request_page(&guest.memory, &request).unwrap();
            let events = guest.events();
            let interrupts = events.iter().any(|it| matches!(it, Event::Message(_)));
            assert_eq!(interrupts, index == 0, "status {status}, request {index}");
        }
        assert_eq!(guest.get(PRS), status);
        guest.set(PRS, status);
    }
}

#[test]
fn page_requests_require_enable_bit() {
    let mut guest = scalable();
    pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
    guest.write_memory(NIC_CONTEXT, DIRECTORY | 0b1101);
    let fault = guest
        .unit
        .request_page(&guest.memory, &page_request(true))
        .unwrap_err();
    assert_eq!(fault.reason.number(), 0x47);
    assert!(matches!(
        guest.events()[..],
        [Event::PageResponse(PageResponse {
            code: ResponseCode::Failure,
            ..
        })]
    ));
}

#[test]
fn wide_descriptors_are_enforced() {
    let mut guest = scalable();
    guest.write_memory(crate::common::QUEUE + 16, 1);
    guest.write_memory(crate::common::QUEUE, 5);
    guest.set_u64(IQT, 32);
    assert_eq!(
        (guest.get(FSTS), guest.get(IQERCD)),
        (FSTS_IQE, 4),
        "the upper half is reserved"
    );
    let mut guest = scalable();
    guest.set_u64(IQT, 16);
    assert_eq!(
        (guest.get(FSTS), guest.get(IQERCD)),
        (FSTS_IQE, 6),
        "a tail in the middle"
    );
    let mut guest = scalable();
    guest.has_wide_descriptors = false;
    guest.clear_command(QIE);
    guest.enable_queue();
    guest.submit(&[[9, 0]]);
    assert_eq!(
        (guest.get(FSTS), guest.get(IQERCD)),
        (FSTS_IQE, 5),
        "a page response is wide"
    );
}

#[test]
fn pass_through_with_pasid_cannot_reach_interrupt_range() {
    let mut guest = scalable();
    pasid_entry(&guest, 7, [PGTT_PASS_THROUGH | 1, 1, 0]);
    assert_eq!(write(&mut guest, 0xfedf_ffff), Ok(0xfedf_ffff));
    assert_eq!(write(&mut guest, 0xfee0_0000), Err(0x87));
    assert_eq!(read(&mut guest, 0xfeef_ffff), Err(0x87));
}

#[test]
fn request_without_pasid_is_never_privileged() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 3, [PGTT_FIRST_STAGE | 1, 1, root]);
    map_first(&mut guest, root, 0x1000, 0x5000 | 3);
    map_first(&mut guest, root, 0x2000, 0x6000 | 5);
    let mut privileged = |iova, kind| translate_request(&mut guest, None, iova, kind, true);
    assert_eq!(privileged(0x1000, AccessKind::Read), Err(0x81));
    assert_eq!(privileged(0x2000, AccessKind::Write), Err(0x85));
}

/// Linux invalidates an unaligned range with a single descriptor. Two pages that straddle the 1 GiB
/// boundary therefore need an address mask of 19.
#[test]
fn pasid_invalidation_ignores_maximum_address_mask() {
    for mask in [19, 52, 63] {
        let mut guest = scalable();
        let root = guest.table();
        pasid_entry(&guest, 3, [PGTT_FIRST_STAGE | 1, 1, root]);
        map_first(&mut guest, root, 1 << 30, 0xc007);
        assert_eq!(guest.read(1 << 30), Ok(0xc000));
        map_first(&mut guest, root, 1 << 30, 0xd007);
        guest.submit(&[[3 << 32 | 1 << 16 | 0x36, mask]]);
        assert!(guest.wait());
        assert_eq!(guest.read(1 << 30), Ok(0xd000));
    }
}
