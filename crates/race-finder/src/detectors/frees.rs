//! Freed memory: objects, pages, and unmapped addresses.

use machine::DbtEngine;
use machine::x86_dbt::Cpu;

use super::Detectors;
use super::hooks::{NEAR, caller};
use crate::finding::{Certainty, Fault, Finding};
use crate::freed::{Kind, Object, PAGE};
use crate::stack::Stack;

impl Detectors {
    /// Handles calls that free `objects`. They belong to the code on the stack, or to the code that
    /// earlier requested a delayed free.
    pub(super) fn free(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        objects: &[u64],
        cache: Option<u64>,
    ) -> Option<Finding> {
        let slabs = self.kernel.slabs?;
        let mut stack = None;
        for &start in objects {
            self.known.bounds.remove(engine, start, 1);
            let cpu = &*engine.all_processors().nth(number)?;
            let by = match self.known.freed.take_later(start) {
                Some(by) => by,
                None => {
                    let stack = stack.get_or_insert_with(|| caller(cpu, &cpu.registers(), NEAR));
                    if !self.is_for_watched(stack) {
                        continue;
                    }
                    (number, stack.clone())
                }
            };
            let Some(size) = self.sizes.of(&slabs, cpu, start, cache) else {
                continue;
            };
            let before = self.known.freed.find(start, 1);
            if let Some(before) = before.filter(|before| before.start == start) {
                // An interrupt arrived before the call, which is now repeated.
                if before.by.0 == by.0 && !before.is_listed {
                    continue;
                }
                let symbols = &self.kernel.symbols;
                return Some(Finding {
                    fault: Fault::DoubleFree { size },
                    certainty: Certainty::Certain,
                    processor: by.0,
                    stack: by.1.frames(cpu, symbols),
                    origin: Some((before.by.0, before.by.1.frames(cpu, symbols))),
                });
            }
            let object = Object {
                kind: Kind::Object,
                start,
                size,
                by,
                is_listed: false,
            };
            self.known.freed.add(engine, object);
        }
        None
    }

    /// Returns whether watched code is on the call stack.
    pub(super) fn is_for_watched(&self, stack: &Stack) -> bool {
        stack.words().any(|word| self.kernel.is_watched(word))
    }

    /// Handles the release of pages that nobody uses any more.
    pub(super) fn free_pages(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        page: u64,
        order: u64,
    ) -> Option<Finding> {
        let slabs = self.kernel.slabs?;
        let cpu = &*engine.all_processors().nth(number)?;
        let stack = caller(cpu, &cpu.registers(), NEAR);
        if !self.is_for_watched(&stack) || self.is_unmapped(&stack) {
            return None;
        }
        let start = self.sizes.memory_of(&slabs, cpu, page)?;
        // Page-freeing functions call each other, so this free may be recorded already.
        let before = self.known.freed.find(start, 1);
        if before.is_none_or(|before| before.kind != Kind::Pages) {
            let object = Object {
                kind: Kind::Pages,
                start,
                size: PAGE << if order > ORDER_MAX { 0 } else { order },
                by: (number, stack),
                is_listed: false,
            };
            self.known.freed.add(engine, object);
        }
        None
    }

    /// Handles a call that drops a reference to pages: others may remain, but the pages must not be
    /// free.
    pub(super) fn put_pages(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        page: u64,
    ) -> Option<Finding> {
        let slabs = self.kernel.slabs?;
        if !self.known.freed.has(Kind::Pages) {
            return None;
        }
        let cpu = &*engine.all_processors().nth(number)?;
        let start = self.sizes.memory_of(&slabs, cpu, page)?;
        let before = self.known.freed.find(start, 1)?;
        if before.kind != Kind::Pages || before.start != start {
            return None;
        }
        let symbols = &self.kernel.symbols;
        Some(Finding {
            fault: Fault::DoubleFree { size: before.size },
            certainty: Certainty::Certain,
            processor: number,
            stack: caller(cpu, &cpu.registers(), NEAR).frames(cpu, symbols),
            origin: Some((before.by.0, before.by.1.frames(cpu, symbols))),
        })
    }

    /// Handles the unmapping of addresses.
    pub(super) fn unmap(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        start: u64,
        end: u64,
    ) -> Option<Finding> {
        self.kernel.slabs?;
        let length = end.saturating_sub(start);
        let by = self.known.freed.take_later(start).or_else(|| {
            let cpu = &*engine.all_processors().nth(number)?;
            let stack = caller(cpu, &cpu.registers(), NEAR);
            self.is_for_watched(&stack).then_some((number, stack))
        })?;
        // An interrupt may have arrived before the call, which is now repeated.
        self.known.freed.remove(engine, start, length);
        let object = Object {
            kind: Kind::Addresses,
            start,
            // The last page is an unmapped guard page.
            size: length.saturating_sub(PAGE).max(PAGE),
            by,
            is_listed: false,
        };
        self.known.freed.add(engine, object);
        None
    }

    /// Returns the fault for an access to an unmapped address that was mapped before.
    pub(super) fn unmapped_fault(
        &self,
        cpu: &Cpu,
        number: usize,
        address: u64,
        write: bool,
        stack: &Stack,
    ) -> Option<Finding> {
        let object = self.known.freed.find(address, 1)?;
        let symbols = &self.kernel.symbols;
        Some(Finding {
            fault: Fault::UseAfterFree {
                write,
                offset: address - object.start,
                size: object.size,
            },
            certainty: Certainty::Certain,
            processor: number,
            stack: stack.frames(cpu, symbols),
            origin: Some((object.by.0, object.by.1.frames(cpu, symbols))),
        })
    }

    /// Returns whether the pages are freed by an unmapping, in which case their addresses are
    /// watched instead.
    fn is_unmapped(&self, stack: &Stack) -> bool {
        let unmappers = &self.kernel.unmappers;
        let mut nearest = stack.words().take(NEAREST);
        nearest.any(|word| unmappers.iter().any(|code| code.contains(&word)))
    }
}

/// Maximum order of an allocation. Before 5.14, one of the functions freed single pages and had no
/// order argument.
const ORDER_MAX: u64 = 10;
/// Number of stack words between a function that frees a page and its caller.
const NEAREST: usize = 16;
