//! The control, debug and descriptor table registers.

use std::ops::Range;

use x86_dbt::{Segment, State, TableRegister};

use super::numbers::System;
use super::{get, put};

// The fields of `uc_x86_mmr`. The flags are laid out as in the upper half of a descriptor.
const SELECTOR: Range<usize> = 0..2;
const BASE: Range<usize> = 8..16;
const LIMIT: Range<usize> = 16..20;
const FLAGS: Range<usize> = 20..24;

pub(super) fn read(state: &State, register: System, bytes: &mut [u8]) {
    match register {
        System::Cr0 => put(bytes, state.cr0),
        System::Cr2 => put(bytes, state.cr2),
        System::Cr3 => put(bytes, state.cr3),
        System::Cr4 => put(bytes, state.cr4),
        System::Debug(index) => put(bytes, state.debug[usize::from(index)]),
        System::Idtr => put_table(bytes, state.idtr),
        System::Gdtr => put_table(bytes, state.gdtr),
        System::Ldtr => put_segment(bytes, state.ldtr),
        System::Tr => put_segment(bytes, state.tr),
    }
}

pub(super) fn write(state: &mut State, register: System, bytes: &[u8]) {
    match register {
        System::Cr0 => state.cr0 = get(bytes),
        System::Cr2 => state.cr2 = get(bytes),
        System::Cr3 => state.cr3 = get(bytes),
        System::Cr4 => state.cr4 = get(bytes),
        System::Debug(index) => state.debug[usize::from(index)] = get(bytes),
        System::Idtr => state.idtr = get_table(bytes),
        System::Gdtr => state.gdtr = get_table(bytes),
        System::Ldtr => state.ldtr = get_segment(bytes),
        System::Tr => state.tr = get_segment(bytes),
    }
}

fn put_table(bytes: &mut [u8], table: TableRegister) {
    put(&mut bytes[BASE], table.base);
    put(&mut bytes[LIMIT], table.limit);
}

fn get_table(bytes: &[u8]) -> TableRegister {
    TableRegister {
        base: get(&bytes[BASE]),
        limit: get(&bytes[LIMIT]) as u16,
    }
}

fn put_segment(bytes: &mut [u8], segment: Segment) {
    put(&mut bytes[SELECTOR], segment.selector);
    put(&mut bytes[BASE], segment.base);
    put(&mut bytes[LIMIT], segment.limit);
    put(&mut bytes[FLAGS], u32::from(segment.attributes) << 8);
}

fn get_segment(bytes: &[u8]) -> Segment {
    Segment {
        selector: get(&bytes[SELECTOR]) as u16,
        base: get(&bytes[BASE]),
        limit: get(&bytes[LIMIT]) as u32,
        attributes: (get(&bytes[FLAGS]) >> 8) as u16 & 0xf0ff,
    }
}
