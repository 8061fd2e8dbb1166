//! A memory in three files of `vm-snapshot` that build on each other. The second uses LZ4.

use std::fs::File;
use std::io::ErrorKind;

use vm_snapshot::{Limits, Memory, PAGE, Pages, Snapshot};

use crate::archive::unpack;
use crate::output::assert_output;

const PAGES: u64 = 3000;
/// File `round` has every `STRIDES[round]`-th page, from the page `7 * round` on.
const STRIDES: [u64; 3] = [40, 100, 500];

#[test]
fn every_page_comes_from_its_latest_file() {
    let data = unpack("f8814f3/data.tar.xz", &["chain"]);
    let open = |round: u64| File::open(data.path(format!("chain/{round}.part"))).unwrap();
    let limits = Limits {
        section: 1000,
        ..Limits::default()
    };
    let snapshot = Snapshot::open_with(open(2), limits).unwrap();
    assert_eq!(&snapshot.configuration(), b"chain of three  ");
    let left_out = snapshot.accept(&[("cpu", 1)]).unwrap().len();
    let runs = snapshot.runs().len();
    let inherited = snapshot.runs().iter();
    let inherited = inherited.filter(|run| run.pages == Pages::Parent).count();
    assert_eq!(snapshot.section("cpu", 0).unwrap(), [2; 100]);
    assert_eq!(snapshot.section("disk", 1).unwrap(), b"a disk");

    let mut memory = Memory::open(snapshot, |id| {
        let round = (0..3).find(|&round| Snapshot::open(open(round)).unwrap().id() == id);
        Ok(open(round.ok_or(ErrorKind::NotFound)?))
    })
    .unwrap();
    for number in 0..PAGES {
        let mut found = [0; PAGE];
        memory.read(number, &mut found).unwrap();
        let expected = latest_round(number).map_or([0; PAGE], |round| page(number, round));
        assert!(found == expected, "page {number}");
    }
    let summary = format!(
        "{left_out} left out, {runs} runs, {inherited} of the parent's\n\
         all {PAGES} pages are right\n"
    );
    assert_output(&summary, "pages are right", "33e0aa9a64105470");
}

fn latest_round(number: u64) -> Option<u64> {
    let mut latest = None;
    for (round, stride) in (0..).zip(STRIDES) {
        let distance = number.checked_sub(round * 7);
        if distance.is_some_and(|distance| distance.is_multiple_of(stride)) {
            latest = Some(round);
        }
    }
    latest
}

/// Some pages are zero, some repeat a byte, and some are noise.
fn page(number: u64, round: u64) -> [u8; PAGE] {
    let mut state = number * 31 + round * 1_000_003 + 1;
    let noise = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005);
        state = state.wrapping_add(1);
        state.to_be_bytes()[0]
    };
    match number % 3 {
        0 => [0; PAGE],
        1 => [(number + round).to_le_bytes()[0]; PAGE],
        _ => std::array::from_fn(noise),
    }
}
