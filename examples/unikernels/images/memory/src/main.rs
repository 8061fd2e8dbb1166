//! Checks the compiler's memory intrinsics against bytewise loops, for all small lengths and
//! offsets.
#![no_std]
#![no_main]

use core::cmp::Ordering;
use core::ffi::c_int;

use unikernel::println;

unikernel::image!(main);

unsafe extern "C" {
    fn memmove(to: *mut u8, from: *const u8, length: usize) -> *mut u8;
    fn memset(to: *mut u8, value: c_int, length: usize) -> *mut u8;
    fn memcmp(one: *const u8, other: *const u8, length: usize) -> c_int;
}

const PLACE: usize = 40;
const ROOM: usize = 700;

fn main() {
    let mut checked = 0_u32;
    for length in (0..100).chain([255, 256, 511, 512, 513, 600]) {
        for distance in [0, 1, 2, 7, 8, 15, 16, 17, 31, 33, 40, 80] {
            checked += u32::from(check_memmove(
                PLACE,
                PLACE + distance.min(ROOM - PLACE - length),
                length,
            ));
            checked += u32::from(check_memmove(
                PLACE + distance.min(ROOM - PLACE - length),
                PLACE,
                length,
            ));
        }
        checked += u32::from(check_memset(length)) + u32::from(check_memcmp(length));
    }
    println!("{checked} as byte by byte");
}

fn pattern() -> [u8; ROOM] {
    core::array::from_fn(|at| (at * 7 % 251) as u8)
}

fn check_memmove(to: usize, from: usize, length: usize) -> bool {
    let (old, mut new) = (pattern(), pattern());
    let start = new.as_mut_ptr();
    // SAFETY: both ranges are within the array.
    let answer = unsafe { memmove(start.add(to), start.add(from), length) };
    let expected = |at: usize| {
        if (to..to + length).contains(&at) {
            old[at - to + from]
        } else {
            old[at]
        }
    };
    let is_right = (0..ROOM).all(|at| new[at] == expected(at));
    assert!(
        is_right && answer.addr() == start.addr() + to,
        "memmove {length} from {from} to {to}"
    );
    is_right
}

fn check_memset(length: usize) -> bool {
    let (old, mut new) = (pattern(), pattern());
    // SAFETY: the range is within the array.
    unsafe { memset(new.as_mut_ptr().add(PLACE), 0x1ee, length) };
    let expected = |at: usize| {
        if (PLACE..PLACE + length).contains(&at) {
            0xee
        } else {
            old[at]
        }
    };
    let is_right = (0..ROOM).all(|at| new[at] == expected(at));
    assert!(is_right, "memset {length}");
    is_right
}

fn check_memcmp(length: usize) -> bool {
    let one = pattern();
    for at in 0..=length.min(40) {
        for change in [-1_i8, 0, 1, 100] {
            let mut other = one;
            other[PLACE + at] = one[PLACE + at].wrapping_add_signed(change);
            // SAFETY: both ranges are within their arrays.
            let answer =
                unsafe { memcmp(one.as_ptr().add(PLACE), other.as_ptr().add(PLACE), length) };
            let expected = if at < length {
                one[PLACE + at].cmp(&other[PLACE + at])
            } else {
                Ordering::Equal
            };
            assert!(
                answer.cmp(&0) == expected,
                "memcmp {length}, byte {at} changed by {change}"
            );
        }
    }
    true
}
