//! The directory that `softmetal races --report` wrote for a crash in `sysrq_handle_crash`.

use race_finder::Landmark;
use test_support::require;

use crate::archive::unpack_all;
use crate::output::run;
use crate::tool::softmetal;

const ARCHIVE: &str = "d621f630/race-report.tar.xz";
const NOT_REACHED: i32 = 3;

#[test]
fn positions_are_read() {
    let positions = unpack_all(ARCHIVE).text("race-1/positions");
    let landmarks = Landmark::parse_all(&positions).unwrap();
    let names = Vec::from_iter(landmarks.iter().map(Landmark::to_string));
    assert_eq!(names, ["sysrq_handle_crash"]);
}

#[test]
#[ignore = "long test"]
fn long_check_looks_for_the_positions() {
    require!(program "apt-get");
    let data = unpack_all(ARCHIVE);
    let search = "races --check race-1 --time 1 --run true";
    let ended = run(&mut softmetal(&data, search));
    assert_eq!(ended.status.code(), Some(NOT_REACHED), "{ended:#?}");
    ended.assert_says("sysrq_handle_crash: never reached\n");
}
