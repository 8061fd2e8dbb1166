//! Translation without side effects: no cache, counter, fault record or table entry changes.

use guest_paging::SearchedMemory;
use vm_memory::bitmap::BS;
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{GuestAddress, GuestMemory, GuestMemoryError, GuestMemoryResult, Permissions};

use crate::context::{Context, ContextReader};
use crate::translate::{Request, Translation};
use crate::unit::Unit;

impl Unit {
    /// Walks the tables for `request`, and returns the context too. Translation must be enabled.
    ///
    /// Returns `None` if the request would fault, or would have to set an accessed or dirty flag.
    pub(crate) fn probe<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        request: &Request,
    ) -> Option<(Context, Translation)> {
        let read_only = ReadOnly(memory);
        let memory = &SearchedMemory(&read_only);
        let reader = ContextReader {
            memory,
            capabilities: &self.capabilities,
            root: self.root,
        };
        let context = match self.contexts.get(request.source_id, request.pasid) {
            Some(cached) => cached.clone(),
            None => reader.find(request.source_id, request.pasid).ok()?,
        };
        let address_bits = self.capabilities.host_address_bits;
        let found = context.translate(memory, address_bits, request, &mut 0);
        Some((context, found.ok()?.0))
    }
}

/// Guest memory in which every write fails.
struct ReadOnly<'m, M: ?Sized>(&'m M);

impl<M: GuestMemory + ?Sized> GuestMemory for ReadOnly<'_, M> {
    type PhysicalMemory = M::PhysicalMemory;
    type Bitmap = M::Bitmap;

    fn check_range(&self, base: GuestAddress, length: usize, access: Permissions) -> bool {
        !access.has_write() && self.0.check_range(base, length, access)
    }

    fn get_slices<'a>(
        &'a self,
        base: GuestAddress,
        length: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, BS<'a, Self::Bitmap>>> {
        if access.has_write() {
            return Err(GuestMemoryError::InvalidGuestAddress(base));
        }
        self.0.get_slices(base, length, access)
    }
}
