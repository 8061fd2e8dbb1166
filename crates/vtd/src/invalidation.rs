//! Invalidation through the queue and through registers (VT-d 6.5).

use std::ops::Range;

use guest_paging::{Gpa, SearchedMemory, TableMemory};
use vm_memory::{Bytes, GuestAddress, GuestMemory};

use crate::capabilities::Features;
use crate::descriptor::{Descriptor, QueueError, Wait, decode, decode_device_tlb_range};
use crate::event::{DeviceTlbInvalidation, EVENTS_MAX, Event, PageResponse, Scope};
use crate::ids::{Iova, SourceId, u16_at};
use crate::registers::*;
use crate::requesters::in_flight::EVERYTHING;
use crate::route::ALL_ROUTES;
use crate::unit::Unit;

impl Unit {
    /// Returns whether `descriptor` cannot be executed yet. The queue then stalls until
    /// [`process`](Self::process) retries it.
    fn must_stall<M: GuestMemory + ?Sized>(&mut self, memory: &M, descriptor: &Descriptor) -> bool {
        if self.events.len() >= EVENTS_MAX {
            return true;
        }
        // Once a wait descriptor completes, the guest may reuse the invalidated pages and vectors
        // (VT-d 6.5.2.8). The descriptor must therefore wait until the VMM has updated its copies
        // of mappings and routes, and until DMA that uses old translations has finished.
        let outstanding =
            |event: &Event| matches!(event, Event::DeviceTlb(_) | Event::MappingsChanged(_));
        if !matches!(descriptor, Descriptor::Wait(_)) {
            return false;
        }
        self.compare_pins(memory);
        self.events.iter().any(outstanding)
            || self.stale_routes.is_some()
            || !self.requesters.poll_drained()
    }

    /// Executes the queued descriptors from the head (IQH) to the tail (IQT). Stops early on an
    /// error or a stall.
    pub(crate) fn run_queue<M: GuestMemory + ?Sized>(&mut self, memory: &M) {
        if self.global_status() & QIE == 0 {
            return;
        }
        let (address, tail) = (self.registers.get_u64(IQA), self.registers.get_u64(IQT));
        let wide = address & IQA_DW != 0;
        // The queue occupies 2^QS pages, where QS is bits 2:0 of IQA.
        let size = 1_u64 << ((address & 7) + 12);
        let step = if wide { 32 } else { 16 };
        while self.registers.get_u64(IQH) != tail && self.registers.get(FSTS) & FSTS_IQE == 0 {
            if tail >= size {
                return self.stop_queue(QueueError::InvalidTail);
            }
            if tail % step != 0 {
                return self.stop_queue(QueueError::TailMisaligned);
            }
            let head = self.registers.get_u64(IQH) % size;
            match self.fetch(memory, (address & !0xfff).wrapping_add(head), wide) {
                // The head does not advance, so the descriptor is fetched again on resumption.
                Ok(descriptor) if self.must_stall(memory, &descriptor) => return,
                Ok(descriptor) => self.execute(memory, descriptor),
                Err(error) => return self.stop_queue(error),
            }
            self.counters.descriptors += 1;
            self.registers.set_u64(IQH, (head + step) % size);
        }
    }

    fn fetch<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        at: u64,
        wide: bool,
    ) -> Result<Descriptor, QueueError> {
        let memory = SearchedMemory(memory);
        let mut words = [0; 4];
        let count = if wide { 4 } else { 2 };
        for (offset, word) in (0..).step_by(8).zip(&mut words[..count]) {
            let at = at.checked_add(offset).ok_or(QueueError::Fetch)?;
            *word = memory.load_u64(Gpa(at)).map_err(|_| QueueError::Fetch)?;
        }
        decode(words, wide, &self.capabilities)
    }

    /// Reports an invalidation queue error. The head keeps pointing to the invalid descriptor (VT-d
    /// 6.5.2.10).
    fn stop_queue(&mut self, error: QueueError) {
        log::debug!("the invalidation queue is stopped: {error:?}");
        let before = self.fault_conditions();
        self.registers.set(IQERCD, u32::from(error as u8));
        self.registers.set_bits(FSTS, FSTS_IQE);
        self.signal_fault(before);
    }

    fn execute<M: GuestMemory + ?Sized>(&mut self, memory: &M, descriptor: Descriptor) {
        match descriptor {
            Descriptor::Contexts { granularity, word } => {
                self.invalidate_contexts(granularity, word >> 16, word >> 32, word >> 48);
            }
            Descriptor::Iotlb {
                granularity,
                word,
                address,
            } => {
                self.invalidate_iotlb(granularity, word, address);
            }
            Descriptor::DeviceTlb {
                source_id,
                pasid,
                address,
                size,
                global,
            } => {
                let (address, inside_bits) = decode_device_tlb_range(address, size);
                self.events
                    .push_back(Event::DeviceTlb(DeviceTlbInvalidation {
                        source_id,
                        pasid,
                        address,
                        inside_bits,
                        global,
                    }));
            }
            Descriptor::InterruptEntries(None) => {
                self.interrupt_entries.invalidate_all();
                self.invalidate_routes(ALL_ROUTES);
            }
            Descriptor::InterruptEntries(Some((index, mask))) => {
                self.interrupt_entries.invalidate(index, mask);
                let group = u16_at((1 << mask) - 1, 0);
                self.invalidate_routes(index & !group..=index | group);
            }
            Descriptor::Wait(wait) => self.complete_wait(memory, wait),
            Descriptor::PasidIotlb {
                domain,
                pasid,
                pages,
            } => {
                let (domain_number, number) = (domain.0, pasid.number());
                let range = match pages.map(decode_page_range) {
                    None => {
                        self.iotlb.invalidate_pasid(domain_number, number);
                        EVERYTHING
                    }
                    Some((address, mask)) => {
                        self.iotlb
                            .invalidate_first_pages(domain_number, number, address, mask);
                        page_range(address, mask)
                    }
                };
                self.range_changed(Scope::Process(domain, pasid), &range);
            }
            Descriptor::PasidCache {
                granularity,
                domain,
                pasid,
            } => {
                match granularity {
                    0 => self.contexts.invalidate_domain(domain),
                    1 => self.contexts.invalidate_pasid(domain, pasid),
                    _ => self.contexts.invalidate_all(),
                }
                self.mappings_changed(Scope::All);
            }
            Descriptor::PageResponse {
                source_id,
                pasid,
                group,
                code,
            } => {
                let response = PageResponse {
                    source_id,
                    pasid,
                    group,
                    code,
                };
                self.events.push_back(Event::PageResponse(response));
            }
        }
    }

    /// Completes a wait descriptor. Descriptors run in order, so its fence flag needs no handling.
    /// A failed status write is ignored.
    fn complete_wait<M: GuestMemory + ?Sized>(&mut self, memory: &M, wait: Wait) {
        if let Some((address, data)) = wait.status {
            let _ = memory.store(
                data.to_le(),
                GuestAddress(address),
                std::sync::atomic::Ordering::Release,
            );
        }
        if wait.interrupt {
            self.signal_completion();
        }
    }

    /// Invalidates cached contexts. `granularity` is 1 for all contexts, 2 for a domain, or 3 for a
    /// device. The domain ID, source ID and function mask are taken from the low bits of `did`,
    /// `sid` and `fm`.
    ///
    /// Returns the granularity that was applied, or 0 if the request is invalid.
    pub(crate) fn invalidate_contexts(
        &mut self,
        granularity: u64,
        did: u64,
        sid: u64,
        fm: u64,
    ) -> u64 {
        match granularity {
            1 => self.contexts.invalidate_all(),
            2 => self
                .contexts
                .invalidate_domain(self.capabilities.domain_id(did)),
            3 => {
                let mask = (fm & 3).to_le_bytes()[0];
                self.contexts
                    .invalidate_device(SourceId(u16_at(sid, 0)), mask);
            }
            _ => return 0,
        }
        self.mappings_changed(Scope::All);
        granularity
    }

    /// Invalidates cached translations. `granularity` is 1 for all translations, 2 for a domain, or
    /// 3 for a page range in a domain. The domain ID is taken from the low bits of `did`. `address`
    /// holds the address and mask in the format of the IVA register.
    ///
    /// Returns the granularity that was applied, or `None` if the request is invalid.
    pub(crate) fn invalidate_iotlb(
        &mut self,
        granularity: u64,
        did: u64,
        address: u64,
    ) -> Option<u64> {
        let domain = self.capabilities.domain_id(did);
        match granularity {
            1 => {
                self.iotlb.invalidate_all();
                self.mappings_changed(Scope::All);
            }
            2 => {
                self.iotlb.invalidate_domain(domain.0);
                self.mappings_changed(Scope::Domain(domain));
            }
            3 => {
                let (address, mask) = decode_page_range(address);
                if mask > self.capabilities.address_mask_max {
                    return None;
                }
                self.iotlb.invalidate_second_pages(domain.0, address, mask);
                let scope = match 1_u64.checked_shl(12 + u32::from(mask)) {
                    Some(bytes) => Scope::Pages {
                        domain,
                        address: Iova(address),
                        bytes,
                    },
                    None => Scope::Domain(domain),
                };
                self.range_changed(scope, &page_range(address, mask));
            }
            _ => return None,
        }
        Some(granularity)
    }

    /// Invalidates the context cache and the IOTLB, after the root table pointer was set.
    pub(crate) fn invalidate_translation_caches(&mut self) {
        self.contexts.invalidate_all();
        self.iotlb.invalidate_all();
        self.mappings_changed(Scope::All);
    }

    /// Propagates an invalidation to per-device TLBs and, in caching mode, to the VMM.
    pub(crate) fn mappings_changed(&mut self, scope: Scope) {
        self.range_changed(scope, &EVERYTHING);
    }

    /// Like [`mappings_changed`](Self::mappings_changed), for only the addresses `range`.
    fn range_changed(&mut self, scope: Scope, range: &Range<u64>) {
        self.requesters.invalidate(scope, range);
        if !self.capabilities.has(Features::CACHING_MODE) {
            return;
        }
        let covered = |event: &Event| {
            let Event::MappingsChanged(waiting) = event else {
                return false;
            };
            *waiting == Scope::All || *waiting == scope
        };
        if self.events.iter().any(covered) {
            return;
        }
        // If the event queue is full, one global invalidation replaces the individual events.
        let full = self.events.len() >= EVENTS_MAX;
        let scope = if full { Scope::All } else { scope };
        if full {
            self.events
                .retain(|event| !matches!(event, Event::MappingsChanged(_)));
        }
        self.events.push_back(Event::MappingsChanged(scope));
    }
}

/// Decodes the address and address mask of a page-selective invalidation, and aligns the address to
/// the range's size.
fn decode_page_range(word: u64) -> (u64, u8) {
    let mask = (word & 0x3f).to_le_bytes()[0];
    let offset_mask = if mask < 52 {
        (1 << (12 + mask)) - 1
    } else {
        !0
    };
    (word & !0xfff & !offset_mask, mask)
}

/// Returns the addresses of the `1 << mask` pages from `address` on.
fn page_range(address: u64, mask: u8) -> Range<u64> {
    let bytes = 1_u64.checked_shl(12 + u32::from(mask));
    address..address.saturating_add(bytes.unwrap_or(u64::MAX))
}
