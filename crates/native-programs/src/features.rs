//! Instructions that would show the host's features to a native program: CPUID and
//! [XSAVE](crate::saves). Programs run a copy of each page with such code, with an
//! invalid instruction in its place, and the translator executes the original. Where the host
//! can [trap](crate::traps) CPUID, only unmistakable ones are replaced.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use iced_x86::{Decoder, DecoderOptions, Instruction};
use memchr::memmem;
use rustix::fs::{MemfdFlags, memfd_create};
use x86_dbt::Ram;

use crate::code_page::Needs;
use crate::host_number::asks_for_number;
use crate::saves::{Save, saves};
use crate::traps::Trapped;

/// A page of code, and the byte behind it, with which its last instruction may end.
pub(crate) type Code = [u8; PAGE + 1];

/// All copies, in a file that stubs can map.
#[derive(Debug)]
pub(crate) struct Copies {
    file: File,
    /// By guest-physical address.
    pages: BTreeMap<u64, Rc<CopiedPage>>,
    /// Offsets in the file.
    free: Vec<u64>,
    /// The host's processor can trap CPUID.
    traps_cpuid: bool,
    /// The guest's processor has XSAVE.
    has_xsave: bool,
}

#[derive(Debug)]
pub(crate) struct CopiedPage {
    gpa: u64,
    /// Where it is in the file.
    pub(crate) offset: u64,
    /// What it is a copy of.
    code: RefCell<Code>,
}

impl Copies {
    pub(crate) fn new(has_xsave: bool) -> io::Result<Self> {
        let file = File::from(memfd_create("copied-code", MemfdFlags::CLOEXEC)?);
        file.set_len(COPIES_MAX * PAGE as u64)?;
        Ok(Self {
            file,
            pages: BTreeMap::new(),
            free: (0..COPIES_MAX).map(|at| at * PAGE as u64).collect(),
            traps_cpuid: user_stubs::hides_cpuid(),
            has_xsave,
        })
    }

    pub(crate) fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Whether code that programs generate may need a copy. Such code has CPUID, but no XSAVE.
    pub(crate) fn are_needed_for_new_code(&self) -> bool {
        !self.traps_cpuid
    }

    /// The precautions for a page with this code. `around` has the page at `start`.
    pub(crate) fn needs(&self, code: &Code, around: &[u8], start: usize) -> Needs {
        let saves = self.saves(code);
        let replaced = self.replaced(code, &saves);
        let mut traps = Trapped::in_page(around, start, |offset| replaced.contains(&offset));
        traps.cpuid &= self.traps_cpuid;
        Needs {
            copy: !replaced.is_empty(),
            traps,
            translator: asks_for_number(code) || saves.iter().any(|save| !save.is_certain),
        }
    }

    /// The offsets of the instructions that a copy replaces.
    fn replaced(&self, code: &Code, saves: &[Save]) -> Vec<usize> {
        let questions = questions(code).filter(|&at| !self.traps_cpuid || sets_leaf(&code[..at]));
        let saves = saves.iter().filter(|save| save.is_certain);
        questions.chain(saves.map(|save| save.at)).collect()
    }

    fn saves(&self, code: &Code) -> Vec<Save> {
        match self.has_xsave {
            true => saves(code).collect(),
            false => Vec::new(),
        }
    }

    /// The copy of a page that has this code. `None` if there are too many.
    pub(crate) fn copy(&mut self, gpa: u64, code: &Code) -> io::Result<Option<Rc<CopiedPage>>> {
        if self.free.is_empty() {
            self.pages.retain(|_, page| {
                let is_used = Rc::strong_count(page) > 1;
                if !is_used {
                    self.free.push(page.offset);
                }
                is_used
            });
        }
        let page = match self.pages.get(&gpa) {
            Some(page) => Rc::clone(page),
            None => {
                let Some(offset) = self.free.pop() else {
                    return Ok(None);
                };
                let code = RefCell::new([0; PAGE + 1]);
                let page = Rc::new(CopiedPage { gpa, offset, code });
                self.pages.insert(gpa, Rc::clone(&page));
                page
            }
        };
        self.write(&page, code)?;
        Ok(Some(page))
    }

    /// Must come before a program goes on that has the copy: its kernel may have written to the
    /// page.
    pub(crate) fn renew(&self, ram: &Ram, page: &CopiedPage) -> io::Result<()> {
        if ram.page_equals(page.gpa, &page.code.borrow()[..PAGE]) {
            return Ok(());
        }
        let mut code = *page.code.borrow();
        ram.read_page(page.gpa, &mut code[..PAGE]);
        self.write(page, &code)
    }

    fn write(&self, page: &CopiedPage, code: &Code) -> io::Result<()> {
        let mut copy = *code;
        for at in self.replaced(code, &self.saves(code)) {
            copy[at] = INVALID;
        }
        self.file.write_all_at(&copy[..PAGE], page.offset)?;
        *page.code.borrow_mut() = *code;
        Ok(())
    }
}

/// Where CPUID instructions begin, and not only their bytes in the middle of others.
fn questions(code: &Code) -> impl Iterator<Item = usize> {
    memmem::find_iter(code, &CPUID).filter(|&at| is_instruction(code, at))
}

/// Whether `code` ends with an instruction that chooses a leaf of CPUID: with CPUID's own two bytes
/// that hardly occurs in data or inside other instructions.
fn sets_leaf(code: &[u8]) -> bool {
    // xor eax, eax; xor ecx, ecx; mov eax, leaf; mov ecx, leaf
    matches!(
        code,
        [.., 0x31, 0xc0 | 0xc9] | [.., 0xb8 | 0xb9, _, 0, 0, 0 | 0x40 | 0x80]
    )
}

/// Whether an instruction begins at `at`. Nobody says where the first one in a page does, but
/// wherever one begins to decode, it soon goes on with the same ones.
pub(crate) fn is_instruction(code: &[u8], at: usize) -> bool {
    const LONGEST: usize = 15;
    let first = at.saturating_sub(BEFORE);
    (first..=at.min(first + LONGEST)).any(|start| {
        let mut decoder = Decoder::new(64, &code[start..], DecoderOptions::NONE);
        let mut instruction = Instruction::default();
        while decoder.position() < at - start {
            decoder.decode_out(&mut instruction);
        }
        decoder.position() == at - start
    })
}

pub(crate) const PAGE: usize = 4096;
pub(crate) const CPUID: [u8; 2] = [0x0f, 0xa2];
/// Bytes that [`is_instruction`] decodes before an offset.
pub(crate) const BEFORE: usize = 64;
/// Pages with CPUID that programs have executed: `rustc` has some hundred.
const COPIES_MAX: u64 = 4096;
/// In 64-bit code an invalid instruction, whatever follows.
const INVALID: u8 = 0x06;

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

    use super::*;

    fn code(before: usize, bytes: &[u8]) -> Code {
        let mut code = [0x90; PAGE + 1];
        code[before..before + bytes.len()].copy_from_slice(bytes);
        code
    }

    #[test]
    fn questions_are_told_from_other_code_with_the_same_bytes() {
        // mov eax, 7; cpuid
        let asks = [0xb8, 7, 0, 0, 0, 0x0f, 0xa2];
        // mov eax, [rip + 0xa20f]; mov eax, 0xa20f
        let others = [0x8b, 0x05, 0x0f, 0xa2, 0, 0, 0xb8, 0x0f, 0xa2, 0, 0];
        for before in [0, 1, 9, 2000, PAGE - 6] {
            let found: Vec<_> = questions(&code(before, &asks)).collect();
            assert_eq!(found, [before + 5]);
        }
        assert_eq!(questions(&code(100, &others)).count(), 0);
    }

    #[test]
    fn an_unmistakable_question_is_replaced_and_others_need_the_trap() {
        let mut copies = Copies::new(false).unwrap();
        copies.traps_cpuid = true;
        let ways = |code: &Code| {
            let needs = copies.needs(code, code, 0);
            (needs.copy, needs.traps.cpuid)
        };
        // xor eax, eax; cpuid
        assert_eq!(ways(&code(9, &[0x31, 0xc0, 0x0f, 0xa2])), (true, false));
        // mov eax, edi; cpuid
        assert_eq!(ways(&code(9, &[0x89, 0xf8, 0x0f, 0xa2])), (false, true));
        let both = [0x31, 0xc0, 0x0f, 0xa2, 0x89, 0xf8, 0x0f, 0xa2];
        assert_eq!(ways(&code(9, &both)), (true, true));
    }

    #[test]
    fn a_copy_is_what_its_page_is_but_for_the_questions() {
        let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 1 << 20)]).unwrap();
        let ram = Ram::new(memory.clone()).unwrap();
        let mut copies = Copies::new(false).unwrap();
        copies.traps_cpuid = false;
        let found = |copies: &Copies, page: &CopiedPage| {
            let mut found = vec![0; PAGE];
            let read = copies.file.read_exact_at(&mut found, page.offset);
            read.map(|()| found).unwrap()
        };
        let mut first = code(7, &[0x0f, 0xa2, 0xc3]);
        memory
            .write_slice(&first[..PAGE], GuestAddress(0x3000))
            .unwrap();
        let page = copies.copy(0x3000, &first).unwrap().unwrap();
        first[7] = INVALID;
        assert!(found(&copies, &page) == first[..PAGE]);

        // mov ebx, eax: its kernel has written there.
        memory
            .write_slice(&[0x89, 0xc3], GuestAddress(0x3007))
            .unwrap();
        copies.renew(&ram, &page).unwrap();
        assert!(found(&copies, &page) == code(7, &[0x89, 0xc3, 0xc3])[..PAGE]);
    }

    #[test]
    fn places_of_pages_that_nobody_has_are_used_again() {
        let mut copies = Copies::new(false).unwrap();
        let code = code(0, &[0x0f, 0xa2]);
        let mut copy = |at: u64| copies.copy(at * PAGE as u64, &code).unwrap();
        let used: Vec<_> = (0..COPIES_MAX - 1).map(|at| copy(at).unwrap()).collect();
        assert!(copy(COPIES_MAX).is_some());
        assert!(copy(COPIES_MAX + 1).is_some(), "the one before has gone");
        let _last = copy(COPIES_MAX + 2).unwrap();
        assert!(copy(COPIES_MAX + 3).is_none());
        drop(used);
        assert!(copy(COPIES_MAX + 3).is_some());
    }
}
