use live_migration::wire::{FrameReader, FrameWriter};
use live_migration::{
    BATCH_PAGES_MAX, Batch, BatchError, Body, Layout, PageBatch, PageEncoder, PageError, PageRange,
};
use proptest::prelude::*;

const LAYOUT: Layout = Layout {
    pages: 1 << 20,
    page_size: 4096,
    machine: 0,
};

fn range(first: u64, count: u32) -> PageRange {
    PageRange { first, count }
}

fn batch(number: u32, pages: &[PageRange]) -> Batch {
    Batch {
        number,
        pages: pages.to_vec(),
        delta: number > 0,
    }
}

/// Data that no codec can compress.
fn noise(page: u64, version: u64, bytes: &mut [u8]) {
    let mut state = (page + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ version << 17;
    for word in bytes.chunks_mut(8) {
        word.copy_from_slice(&seeded_rng::xorshift64(&mut state).to_le_bytes()[..word.len()]);
    }
}

/// Calls `check` with the batch in `frame`.
fn with_parsed_batch<T>(
    frame: &[u8],
    layout: &Layout,
    check: impl FnOnce(Result<PageBatch<'_>, BatchError>) -> T,
) -> T {
    let mut reader = FrameReader::new();
    assert!(reader.take(&mut &frame[..]).unwrap());
    check(PageBatch::parse(reader.frame().unwrap().payload, layout))
}

#[test]
fn raw_page_overhead_is_small() {
    let mut encoder = PageEncoder::new(&LAYOUT);
    let mut writer = FrameWriter::new(1);
    let pages = [range(5, 32), range(100, 1), range(300, 31)];
    let frame = encoder.encode(&mut writer, &batch(0, &pages), |page, bytes| {
        noise(page, 0, bytes);
    });
    // The overhead is 32 bytes of header, 8 bytes of trailer, and two to three bytes of record for
    // each range.
    assert_eq!(frame.len(), 64 * 4096 + 32 + 8 + 8);
    with_parsed_batch(frame, &LAYOUT, |batch| {
        let batch = batch.unwrap();
        assert_eq!(batch.ranges(), pages);
        for record in batch.records() {
            let mut expected = [0; 4096];
            noise(record.page, 0, &mut expected);
            assert_eq!(record.body, Body::Raw(&expected));
        }
    });
}

#[test]
fn zero_pages_encode_compactly() {
    let mut encoder = PageEncoder::new(&LAYOUT);
    let mut writer = FrameWriter::new(1);
    let frame = encoder.encode(&mut writer, &batch(0, &[range(0, 64)]), |_, bytes| {
        bytes.fill(0);
    });
    assert_eq!(frame.len(), 32 + 8 + 3);
    // Worst case: zero and raw pages alternate, so each needs its own record.
    let alternate = |page: u64, bytes: &mut [u8]| bytes.fill(u8::from(page & 1 == 0));
    let frame = encoder.encode(&mut writer, &batch(0, &[range(0, 64)]), alternate);
    assert_eq!(frame.len(), 32 * 4096 + 32 + 8 + 64 * 2);
}

#[test]
fn resent_page_is_delta_encoded() {
    let mut encoder = PageEncoder::new(&LAYOUT).with_deltas(8);
    let mut writer = FrameWriter::new(1);
    let mut old = vec![0; 4096];
    noise(9, 0, &mut old);
    let first = batch(1, &[range(9, 1)]);
    encoder.encode(&mut writer, &first, |_, bytes| bytes.copy_from_slice(&old));
    let mut new = old.clone();
    new[800] ^= 1;
    new[4095] = !new[4095];
    let frame = encoder.encode(&mut writer, &first, |_, bytes| bytes.copy_from_slice(&new));
    assert_eq!(frame.len(), 32 + 8 + 3 + 8 + (1 + 1 + 8) + (2 + 1 + 8));
    let frame = frame.to_vec();
    let mut reader = FrameReader::new();
    // The delta is the second frame of its channel, so feed the reader a dummy first frame to
    // advance its sequence number.
    let mut before = Vec::new();
    FrameWriter::new(1).message(&live_migration::Message::Switch, &mut before);
    reader.take(&mut &before[..]).unwrap();
    assert!(reader.take(&mut &frame[..]).unwrap());
    let parsed = PageBatch::parse(reader.frame().unwrap().payload, &LAYOUT).unwrap();
    let record = parsed.records().next().unwrap();
    let mut scratch = vec![0; 4096];
    let content = record.content(&mut scratch, |bytes| bytes.copy_from_slice(&old));
    assert_eq!(content.unwrap(), new);
    // Applying the delta to a different version of the page fails.
    let content = record.content(&mut scratch, |bytes| bytes.copy_from_slice(&new));
    assert_eq!(content, Err(PageError::Delta(9)));
    // After a reset, as for a lost connection, the page is sent in full, because the destination's
    // version of it is unknown.
    encoder.reset();
    let frame = encoder.encode(&mut writer, &first, |_, bytes| bytes.copy_from_slice(&new));
    assert!(frame.len() > 4096);
}

#[test]
fn malformed_batches_are_rejected() {
    let check = |payload: &[u8]| PageBatch::parse(payload, &LAYOUT).map(|batch| batch.ranges());
    // Builds a payload from the page data, the records, the batch number and the records' length.
    let payload = |data: &[u8], records: &[u8]| {
        let length = u32::try_from(records.len()).unwrap();
        [data, records, &[0; 4], &length.to_le_bytes()].concat()
    };
    assert_eq!(check(&[0; 7]), Err(BatchError::Short));
    assert_eq!(check(&[0, 0, 0, 0, 1, 0, 0, 0]), Err(BatchError::Short));
    assert_eq!(check(&payload(&[], &[])), Ok(vec![]));
    assert_eq!(check(&payload(&[], &[5, 2 << 2])), Ok(vec![range(5, 2)]));
    assert_eq!(
        check(&payload(&[1], &[5, 2 << 2])),
        Err(BatchError::Long(1))
    );
    assert_eq!(
        check(&payload(&[0; 4095], &[5, 1 << 2 | 1])),
        Err(BatchError::Short)
    );
    assert_eq!(check(&payload(&[], &[5, 0])), Err(BatchError::Count(0)));
    // 4097 zero pages.
    assert_eq!(
        check(&payload(&[], &[0, 0x84, 0x80, 1])),
        Err(BatchError::Count(u64::from(BATCH_PAGES_MAX) + 1))
    );
    // A range that starts at the last page is valid with one page, but not with two.
    let last = [0xff, 0xff, 0x3f];
    assert_eq!(
        check(&payload(&[], &[&last[..], &[4]].concat())),
        Ok(vec![range((1 << 20) - 1, 1)])
    );
    assert_eq!(
        check(&payload(&[], &[&last[..], &[8]].concat())),
        Err(BatchError::Outside((1 << 20) - 1))
    );
}

#[cfg(feature = "zstd")]
#[test]
fn pages_are_compressed_when_smaller() {
    let mut encoder = PageEncoder::new(&LAYOUT).with_zstd(1);
    let mut writer = FrameWriter::new(1);
    let text = |bytes: &mut [u8]| {
        bytes
            .iter_mut()
            .zip(b"pages ".iter().cycle())
            .for_each(|(a, b)| *a = *b);
    };
    let frame = encoder.encode(&mut writer, &batch(0, &[range(0, 2)]), |page, bytes| {
        if page == 0 {
            text(bytes);
        } else {
            noise(page, 0, bytes);
        }
    });
    assert!(frame.len() < 4096 + 200);
    with_parsed_batch(frame, &LAYOUT, |batch| {
        let records: Vec<_> = batch.unwrap().records().collect();
        let (mut scratch, mut expected) = ([0; 4096], [0; 4096]);
        text(&mut expected);
        assert!(matches!(records[0].body, Body::Zstd(_)));
        assert_eq!(records[0].content(&mut scratch, |_| ()), Ok(&expected[..]));
        assert!(matches!(records[1].body, Body::Raw(_)));
    });
}

const SIZE: usize = 64;

fn page_offset(page: u64) -> usize {
    usize::try_from(page).unwrap() * SIZE
}

proptest! {
    /// After each batch, the destination has the source's contents, for any writes in between.
    #[test]
    fn destination_matches_source_after_each_batch(
        rounds in prop::collection::vec(prop::collection::vec((0_u64..20, 0_usize..64, 0_u8..3), 1..12), 1..8),
        room in 0_usize..12,
    ) {
        let layout = Layout { pages: 20, page_size: 64, machine: 0 };
        let mut source = vec![0_u8; 20 * SIZE];
        let mut destination = source.clone();
        let mut encoder = PageEncoder::new(&layout).with_deltas(room);
        let mut writer = FrameWriter::new(1);
        let mut reader = FrameReader::new();
        for writes in rounds {
            let mut ranges = Vec::new();
            for (page, offset, value) in writes {
                let at = page_offset(page);
                source[at + offset] = value;
                // Pages may be repeated, in any order.
                PageRange::append(&mut ranges, page);
            }
            let frame = encoder.encode(&mut writer, &batch(1, &ranges), |page, bytes| {
                bytes.copy_from_slice(&source[page_offset(page)..][..SIZE]);
            });
            prop_assert!(reader.take(&mut &frame[..]).unwrap());
            let batch = PageBatch::parse(reader.frame().unwrap().payload, &layout).unwrap();
            for record in batch.records() {
                let here = &mut destination[page_offset(record.page)..][..SIZE];
                let mut scratch = [0; SIZE];
                let content = record.content(&mut scratch, |old| old.copy_from_slice(here)).unwrap();
                here.copy_from_slice(content);
            }
            prop_assert_eq!(&destination, &source);
        }
    }
}
