//! Handles the kernel calls that free slab objects, free pages or unmap addresses.

use machine::engines::DbtEngine;
use machine::x86_dbt::Cpu;

use super::Detectors;
use super::hooks::{SHORT_STACK_WORDS, caller_stack};
use crate::finding::{Certainty, Fault, Finding};
use crate::freed::{FreedObject, Kind, PAGE};
use crate::stack::Stack;

impl Detectors {
    /// Handles a call that frees `objects`: reports a double free, or else starts watching the
    /// objects. A deferred free is attributed to the code that requested it.
    pub(super) fn free_objects(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        objects: &[u64],
        cache: Option<u64>,
    ) -> Option<Finding> {
        let slabs = self.kernel.slabs?;
        let mut stack = None;
        for &start in objects {
            self.state.bounds.remove(engine, start, 1);
            let cpu = &*engine.all_processors().nth(vcpu)?;
            let call_site = match self.state.freed.take_deferred(start) {
                Some(call_site) => call_site,
                None => {
                    let stack = stack.get_or_insert_with(|| {
                        caller_stack(cpu, &cpu.registers(), SHORT_STACK_WORDS)
                    });
                    if !self.has_watched_caller(stack) {
                        continue;
                    }
                    (vcpu, stack.clone())
                }
            };
            let Some(size) = self.sizes.object_size(&slabs, cpu, start, cache) else {
                continue;
            };
            let previous = self.state.freed.find(start, 1);
            if let Some(previous) = previous.filter(|previous| previous.start == start) {
                // If the same vCPU has freed the object and it is not on a free list yet, this is
                // not a double free. The breakpoint was merely hit again after an interrupt.
                if previous.call_site.0 == call_site.0 && !previous.is_on_free_list {
                    continue;
                }
                let symbols = &self.kernel.symbols;
                return Some(Finding {
                    fault: Fault::DoubleFree { size },
                    certainty: Certainty::Certain,
                    processor: call_site.0,
                    stack: call_site.1.frames(cpu, symbols),
                    origin: Some((
                        previous.call_site.0,
                        previous.call_site.1.frames(cpu, symbols),
                    )),
                });
            }
            let object = FreedObject {
                kind: Kind::Object,
                start,
                size,
                call_site,
                is_on_free_list: false,
            };
            self.state.freed.add(engine, object);
        }
        None
    }

    /// Returns whether watched code is on the call stack.
    pub(super) fn has_watched_caller(&self, stack: &Stack) -> bool {
        stack.words().any(|word| self.kernel.is_watched(word))
    }

    /// Starts to watch pages that are returned to the page allocator.
    pub(super) fn free_pages(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        page: u64,
        order: u64,
    ) -> Option<Finding> {
        let slabs = self.kernel.slabs?;
        let cpu = &*engine.all_processors().nth(vcpu)?;
        let stack = caller_stack(cpu, &cpu.registers(), SHORT_STACK_WORDS);
        if !self.has_watched_caller(&stack) || self.is_called_by_vfree(&stack) {
            return None;
        }
        let start = self.sizes.page_address(&slabs, cpu, page)?;
        // Page-freeing functions call each other, so this free may be recorded already.
        let previous = self.state.freed.find(start, 1);
        if previous.is_none_or(|previous| previous.kind != Kind::Pages) {
            let object = FreedObject {
                kind: Kind::Pages,
                start,
                size: PAGE << if order > ORDER_MAX { 0 } else { order },
                call_site: (vcpu, stack),
                is_on_free_list: false,
            };
            self.state.freed.add(engine, object);
        }
        None
    }

    /// Reports a double free if `__free_pages` is called for pages that are already free.
    pub(super) fn check_page_double_free(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        page: u64,
    ) -> Option<Finding> {
        let slabs = self.kernel.slabs?;
        if !self.state.freed.contains_kind(Kind::Pages) {
            return None;
        }
        let cpu = &*engine.all_processors().nth(vcpu)?;
        let start = self.sizes.page_address(&slabs, cpu, page)?;
        let previous = self.state.freed.find(start, 1)?;
        if previous.kind != Kind::Pages || previous.start != start {
            return None;
        }
        let symbols = &self.kernel.symbols;
        Some(Finding {
            fault: Fault::DoubleFree {
                size: previous.size,
            },
            certainty: Certainty::Certain,
            processor: vcpu,
            stack: caller_stack(cpu, &cpu.registers(), SHORT_STACK_WORDS).frames(cpu, symbols),
            origin: Some((
                previous.call_site.0,
                previous.call_site.1.frames(cpu, symbols),
            )),
        })
    }

    /// Starts to watch an address range that the kernel unmaps.
    pub(super) fn watch_unmapped_range(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        start: u64,
        end: u64,
    ) -> Option<Finding> {
        self.kernel.slabs?;
        let length = end.saturating_sub(start);
        let call_site = self.state.freed.take_deferred(start).or_else(|| {
            let cpu = &*engine.all_processors().nth(vcpu)?;
            let stack = caller_stack(cpu, &cpu.registers(), SHORT_STACK_WORDS);
            self.has_watched_caller(&stack).then_some((vcpu, stack))
        })?;
        // The breakpoint may be hit again after an interrupt, so replace any existing entry.
        self.state.freed.remove(engine, start, length);
        let object = FreedObject {
            kind: Kind::Unmapped,
            start,
            // The last page is an unmapped guard page.
            size: length.saturating_sub(PAGE).max(PAGE),
            call_site,
            is_on_free_list: false,
        };
        self.state.freed.add(engine, object);
        None
    }

    /// Returns a use-after-free finding if `address` lies in a watched range that the kernel has
    /// unmapped.
    pub(super) fn unmapped_fault(
        &self,
        cpu: &Cpu,
        vcpu: usize,
        address: u64,
        write: bool,
        stack: &Stack,
    ) -> Option<Finding> {
        let object = self.state.freed.find(address, 1)?;
        let symbols = &self.kernel.symbols;
        Some(Finding {
            fault: Fault::UseAfterFree {
                write,
                offset: address - object.start,
                size: object.size,
            },
            certainty: Certainty::Certain,
            processor: vcpu,
            stack: stack.frames(cpu, symbols),
            origin: Some((object.call_site.0, object.call_site.1.frames(cpu, symbols))),
        })
    }

    /// Returns whether `vfree` is freeing the pages. In that case the unmapped virtual addresses
    /// are watched instead of the pages.
    fn is_called_by_vfree(&self, stack: &Stack) -> bool {
        let vfree_code = &self.kernel.vfree_code;
        let mut nearest = stack.words().take(VFREE_STACK_WORDS);
        nearest.any(|word| vfree_code.iter().any(|code| code.contains(&word)))
    }
}

/// Maximum order of a page allocation. Larger values are treated as order 0, because before Linux
/// 5.14 one hooked function freed single pages and had no order argument.
const ORDER_MAX: u64 = 10;
/// Number of stack words to search for a return address into `vfree`.
const VFREE_STACK_WORDS: usize = 16;
