//! Decodes host code. The first instruction of each [`Form`] is decoded by `iced-x86`, and the
//! result is cached in a table.
//!
//! The table is keyed by the instruction's head, which is all bytes before the displacement and the
//! immediate. x86 is a prefix code, so instructions with the same head have the same form.
//!
//! The length of the head is guessed, but a form is cached only if `iced-x86` confirms the guess. A
//! wrong guess therefore costs time, but never lets an invalid instruction pass.

use iced_x86::{DecoderOptions, InstructionInfoFactory};

use super::Invariant;
use super::form::Form;

const TABLE_BITS: u32 = 14;
const TABLE_SIZE: usize = 1 << TABLE_BITS;
/// The table is cleared when it reaches this many entries, to bound its memory use.
const ENTRIES_MAX: usize = TABLE_SIZE / 2;
const HEAD_MAX: u32 = 7;
const EMPTY: u16 = u16::MAX;

#[derive(Clone, Copy)]
#[repr(align(32))]
struct Entry {
    head: u64,
    form: Form,
    /// Predicts the next instruction's entry. Emitted code is repetitive, so this usually hits.
    next: u16,
}

impl Entry {
    #[inline(always)]
    fn matches(&self, word: u64) -> bool {
        low_bytes(word, self.form.head.into()) == self.head
    }
}

#[derive(Default)]
pub(super) struct Decoder {
    /// Entries in order of first use, which keeps the common ones close together in the host's
    /// caches.
    entries: Vec<Entry>,
    /// A hash table of indices in `entries`, with linear probing; allocated on first use.
    table: Vec<u16>,
    previous: usize,
    latest: Form,
    factory: Option<InstructionInfoFactory>,
}

impl Decoder {
    /// Decodes the instruction at the start of `code`. Fails if the instruction is truncated or not
    /// allowed.
    #[inline(always)]
    pub(super) fn decode(&mut self, code: &[u8]) -> Result<&Form, Invariant> {
        let word = first_word(code);
        // Try the previous instruction's predicted successor before hashing.
        let index = match self
            .entries
            .get(self.previous)
            .map(|it| usize::from(it.next))
        {
            Some(predicted) if self.entries[predicted].matches(word) => predicted,
            _ => match self.find(word) {
                Ok(index) => {
                    self.entries[self.previous].next = index;
                    index.into()
                }
                Err(slot) => return self.decode_new(code, slot),
            },
        };
        self.previous = index;
        let form = &self.entries[index].form;
        Invariant::Instruction.require(usize::from(form.length) <= code.len())?;
        Ok(form)
    }

    /// Looks up the instruction that begins with `word`. Returns the index of its entry, or a free
    /// hash table slot as the error.
    #[inline(always)]
    fn find(&self, word: u64) -> Result<u16, usize> {
        let hash = low_bytes(word, guess_head(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut slot = (hash >> (64 - TABLE_BITS)) as usize;
        loop {
            let index = *self.table.get(slot).ok_or(slot)?;
            if self
                .entries
                .get(usize::from(index))
                .ok_or(slot)?
                .matches(word)
            {
                return Ok(index);
            }
            slot = (slot + 1) % TABLE_SIZE;
        }
    }

    #[cold]
    #[inline(never)]
    fn decode_new(&mut self, code: &[u8], slot: usize) -> Result<&Form, Invariant> {
        let (form, word) = (self.decode_uncached(code)?, first_word(code));
        if self.table.is_empty() || self.entries.len() == ENTRIES_MAX {
            self.table = vec![EMPTY; TABLE_SIZE];
            self.entries.clear();
        } else if u32::from(form.head) == guess_head(word) {
            let head = low_bytes(word, form.head.into());
            self.previous = self.entries.len();
            self.table[slot] = self.previous as u16;
            self.entries.push(Entry {
                head,
                form,
                next: 0,
            });
        }
        self.latest = form;
        Ok(&self.latest)
    }

    pub(super) fn decode_uncached(&mut self, code: &[u8]) -> Result<Form, Invariant> {
        let mut decoder = iced_x86::Decoder::new(64, code, DecoderOptions::NONE);
        let i = decoder.decode();
        let factory = self.factory.get_or_insert_with(InstructionInfoFactory::new);
        Form::of(
            &i,
            code,
            &decoder.get_constant_offsets(&i),
            factory.info(&i),
        )
    }
}

impl Form {
    /// Returns the displacement of the instruction at the start of `code`.
    #[inline(always)]
    pub(super) fn displacement(&self, code: &[u8]) -> i32 {
        signed(&code[self.head.into()..], self.displacement_size) as i32
    }

    /// Returns the sign-extended immediate, or a branch's distance from the next instruction.
    #[inline(always)]
    pub(super) fn immediate(&self, code: &[u8]) -> i64 {
        signed(
            &code[(self.head + self.displacement_size).into()..],
            self.immediate_size(),
        )
    }
}

#[inline(always)]
fn signed(code: &[u8], size: u8) -> i64 {
    let unused = (64 - 8 * size) % 64;
    ((first_word(code) << unused).cast_signed() >> unused) * i64::from(size != 0)
}

#[inline(always)]
fn low_bytes(word: u64, count: u32) -> u64 {
    word & !(u64::MAX << (8 * count))
}

/// Returns the first eight bytes, padded with zeros.
#[inline(always)]
fn first_word(code: &[u8]) -> u64 {
    match code.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => code
            .iter()
            .rfold(0, |word, &byte| word << 8 | u64::from(byte)),
    }
}

/// Guesses the number of bytes before the displacement and the immediate in the instruction that
/// begins with `word`.
#[inline(always)]
fn guess_head(mut word: u64) -> u32 {
    let mut prefixes = 0;
    while matches!(word as u8, 0x66 | 0x67 | 0xf0 | 0xf2 | 0xf3) {
        word >>= 8;
        prefixes += 1;
    }
    let rex = u32::from(word & 0xf0 == 0x40);
    word >>= 8 * rex;
    let escape = usize::from(word as u8 == 0x0f);
    let (length, has_modrm) = OPCODES[escape][usize::from((word >> (8 * escape)) as u8)];
    let modrm = (word >> (8 * length)) as u8;
    let has_sib = has_modrm & (modrm & 7 == 4) & (modrm < 0xc0);
    (prefixes + rex + u32::from(length) + u32::from(has_modrm) + u32::from(has_sib)).min(HEAD_MAX)
}

/// The length of each opcode, and whether a `ModRM` byte follows it. The first table is indexed by
/// the first byte, and the second by the byte after a 0F escape.
static OPCODES: [[(u8, bool); 256]; 2] = {
    let mut table = [[(0, false); 256]; 2];
    let mut byte = 0;
    while byte < 256 {
        table[0][byte] = match byte {
            0x00..=0x3f => (1, byte & 4 == 0),
            0x90..=0xbf | 0xc3 | 0xe8 | 0xe9 | 0xf5 | 0xf8 | 0xf9 => (1, false),
            0xc4 => (4, true),
            0xc5 => (3, true),
            _ => (1, true),
        };
        table[1][byte] = match byte {
            0x0b | 0x77 | 0x80..=0x8f | 0xc8..=0xcf => (2, false),
            0x38 | 0x3a => (3, true),
            _ => (2, true),
        };
        byte += 1;
    }
    table
};
