//! Translation of DMA requests (VT-d chapter 3).

use guest_paging::SearchedMemory;
use vm_memory::GuestMemory;

use crate::context::{Context, ContextReader, TranslationType};
use crate::fault::{AccessKind, Fault, Reason};
use crate::ids::{Iova, Pasid, SourceId};
use crate::iotlb::{Entry, Rights};
use crate::registers::TE;
use crate::unit::Unit;

/// An untranslated DMA request of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Request {
    /// The requesting device. The bus must supply this ID, because a device that chose its own ID
    /// could impersonate other devices.
    pub source_id: SourceId,
    /// The PASID of the request, if it has one.
    pub pasid: Option<Pasid>,
    /// The address to translate. The translation is only valid up to the end of the page.
    pub address: Iova,
    /// The kind of access.
    pub kind: AccessKind,
    /// Whether the request is privileged. Ignored if the request has no PASID.
    pub privileged: bool,
}

impl Request {
    /// Creates an unprivileged request without a PASID.
    #[must_use]
    pub fn new(source_id: SourceId, address: Iova, kind: AccessKind) -> Self {
        Self {
            source_id,
            pasid: None,
            address,
            kind,
            privileged: false,
        }
    }

    pub(crate) fn fault(&self, reason: Reason, unrecorded: bool) -> Fault {
        Fault {
            reason,
            source_id: self.source_id,
            pasid: self.pasid,
            address: self.address,
            kind: self.kind,
            privileged: self.privileged && self.pasid.is_some(),
            unrecorded,
        }
    }
}

/// The result of a translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Translation {
    /// The physical address, including the page offset.
    pub address: u64,
    /// Base-2 logarithm of the page size, or 64 if translation is disabled.
    pub inside_bits: u8,
    /// Whether reads are permitted.
    pub read: bool,
    /// Whether writes are permitted. After a read request, this may be `false` for a writable page
    /// whose dirty flag still has to be set. Translate a write request to find out.
    pub write: bool,
    /// Whether the leaf forces snooping.
    pub snoop: bool,
}

impl Translation {
    fn identity(address: u64) -> Self {
        Self {
            address,
            inside_bits: 64,
            read: true,
            write: true,
            snoop: false,
        }
    }

    /// Returns the number of bytes from `address` to the end of the page, which is at least 1.
    /// Returns `u64::MAX` if translation is disabled.
    #[must_use]
    pub fn contiguous(&self) -> u64 {
        if self.inside_bits >= 64 {
            return u64::MAX;
        }
        let page = 1_u64 << self.inside_bits;
        page - (self.address & (page - 1))
    }
}

impl Unit {
    /// Translates a DMA request and caches the result. If the request faults, the unit records the
    /// fault and signals it to the guest.
    ///
    /// If translation is disabled, every address translates to itself.
    ///
    /// A write to the interrupt range without a PASID is an interrupt request. This method blocks
    /// such writes, so pass them to [`remap`](Self::remap) instead.
    ///
    /// # Errors
    ///
    /// Returns a fault if the request is blocked. The caller must then drop the write, or return no
    /// data for the read.
    #[inline]
    pub fn translate<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        request: &Request,
    ) -> Result<Translation, Fault> {
        if self.global_status() & TE == 0 {
            return Ok(Translation::identity(request.address.0));
        }
        if let Some(translation) = self.translate_cached(request) {
            return Ok(translation);
        }
        let found = self.translate_uncached(memory, request);
        found.inspect_err(|fault| self.record_fault(fault))
    }

    /// Translates a request using only the context cache and the IOTLB. Returns `None` on a miss.
    #[inline]
    fn translate_cached(&mut self, request: &Request) -> Option<Translation> {
        let context = self.contexts.get(request.source_id, request.pasid)?;
        let space = context.space?;
        let privileged = request.privileged && request.pasid.is_some();
        if !context.is_valid_address(request.address.0) || privileged && !context.privileged {
            return None;
        }
        // A cached large page may include the interrupt range.
        if in_interrupt_range(request.address.0) && request.pasid.is_none() {
            return None;
        }
        let entry = self.iotlb.lookup(space, request.address.0)?;
        let translation = to_translation(&entry, request);
        // If the cached entry denies the access, treat it as a miss. This lets the guest add
        // permissions without an invalidation.
        let granted = permits(request.kind, &translation);
        (granted && !in_interrupt_range(translation.address)).then_some(translation)
    }

    /// Returns a requester's context, from the cache or from guest memory.
    pub(crate) fn context<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        request: &Request,
    ) -> Result<&Context, Fault> {
        self.cache_context(memory, request)?;
        let cached = self.contexts.get(request.source_id, request.pasid);
        Ok(cached.expect("it was just cached"))
    }

    fn cache_context<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        request: &Request,
    ) -> Result<(), Fault> {
        let cached = self.contexts.get(request.source_id, request.pasid);
        if cached.is_some() {
            self.counters.context_hits += 1;
            return Ok(());
        }
        self.counters.context_misses += 1;
        let lookup = ContextReader {
            memory: &SearchedMemory(memory),
            capabilities: &self.capabilities,
            root: self.root,
        };
        let found = lookup.find(request.source_id, request.pasid);
        let context = found.map_err(|error| request.fault(error.reason, error.unrecorded))?;
        self.contexts.insert(context);
        Ok(())
    }

    /// Like [`translate`](Self::translate), but skips the IOTLB lookup and does not record faults.
    /// Translation must be enabled.
    pub(crate) fn translate_uncached<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        request: &Request,
    ) -> Result<Translation, Fault> {
        let host_address_bits = self.capabilities.host_address_bits;
        self.cache_context(memory, request)?;
        let cached = self.contexts.get(request.source_id, request.pasid);
        let context = cached.expect("it was just cached");
        let (memory, walks) = (&SearchedMemory(memory), &mut self.counters.walks);
        let (translation, entry) = context
            .translate(memory, host_address_bits, request, walks)
            .map_err(|reason| request.fault(reason, context.unrecorded))?;
        if let (Some(space), Some(entry)) = (context.space, entry) {
            self.iotlb.insert(space, request.address.0, entry);
        }
        Ok(translation)
    }
}

/// Pass-through addresses are limited to the host's address width.
fn pass_through(host_address_bits: u8, address: u64) -> Option<Translation> {
    let is_in_range = address >> host_address_bits == 0;
    is_in_range.then(|| Translation {
        inside_bits: 12,
        ..Translation::identity(address)
    })
}

impl Context {
    /// Translates a request without any cache, and counts a walk in `walks`. Unless the context
    /// passes requests through, also returns the entry for the IOTLB.
    #[inline]
    pub(crate) fn translate<M: GuestMemory + ?Sized>(
        &self,
        memory: &SearchedMemory<'_, M>,
        host_address_bits: u8,
        request: &Request,
        walks: &mut u64,
    ) -> Result<(Translation, Option<Entry>), Reason> {
        if request.pasid.is_none() && in_interrupt_range(request.address.0) {
            return Err(self.interrupt_range_fault());
        }
        if request.privileged && request.pasid.is_some() && !self.privileged {
            return Err(Reason::PrivilegeDisabled);
        }
        if !self.is_valid_address(request.address.0) {
            return Err(self.address_width_fault());
        }
        if self.space.is_none() {
            if in_interrupt_range(request.address.0) {
                return Err(self.interrupt_range_fault());
            }
            let passed = pass_through(host_address_bits, request.address.0);
            return Ok((passed.ok_or_else(|| self.address_width_fault())?, None));
        }
        *walks += 1;
        let entry = self.walk(memory, request)?;
        let translation = to_translation(&entry, request);
        if in_interrupt_range(translation.address) {
            return Err(self.interrupt_range_fault());
        }
        Ok((translation, Some(entry)))
    }

    /// Returns whether an address fits the input width or, for a first stage, is canonical.
    #[inline]
    fn is_valid_address(&self, address: u64) -> bool {
        let unused_bits = self.unused_bits;
        let high = (address << unused_bits).cast_signed() >> unused_bits;
        if self.canonical {
            high == address.cast_signed()
        } else {
            address << unused_bits >> unused_bits == address
        }
    }

    fn address_width_fault(&self) -> Reason {
        match &self.translation {
            TranslationType::First(_) | TranslationType::Nested(..) => Reason::NotCanonical,
            _ if self.scalable => Reason::ScalableBeyondWidth,
            _ => Reason::BeyondWidth,
        }
    }

    fn interrupt_range_fault(&self) -> Reason {
        if self.scalable {
            Reason::ScalableInterruptRange
        } else {
            Reason::InterruptRange
        }
    }
}

/// Returns the rights needed to read and the rights needed to write, given the request's privilege.
#[inline]
fn required_rights(request: &Request) -> (Rights, Rights) {
    if request.privileged && request.pasid.is_some() {
        (Rights::READ, Rights::PRIVILEGED_WRITE)
    } else {
        (Rights::READ | Rights::USER, Rights::WRITE | Rights::USER)
    }
}

/// Returns whether a translation permits an access of this kind.
#[inline]
fn permits(kind: AccessKind, translation: &Translation) -> bool {
    (translation.read || !kind.reads()) && (translation.write || !kind.writes())
}

#[inline]
fn to_translation(entry: &Entry, request: &Request) -> Translation {
    let (read, write) = required_rights(request);
    let address = entry.translate(request.address.0);
    Translation {
        address,
        inside_bits: clamp_page_shift(address, entry.inside_bits),
        read: entry.rights.contains(read),
        write: entry.rights.contains(write),
        snoop: entry.rights.contains(Rights::SNOOP),
    }
}

/// Reduces the page size to 4 KiB if a large page overlaps the interrupt range.
#[inline]
fn clamp_page_shift(address: u64, inside_bits: u8) -> u8 {
    if inside_bits > 20 && (address ^ 0xfee0_0000) >> inside_bits == 0 {
        12
    } else {
        inside_bits
    }
}

/// Returns whether writes to a physical address are interrupts (VT-d 3.14).
#[inline]
pub(crate) fn in_interrupt_range(address: u64) -> bool {
    address >> 20 == 0xfee
}
