//! Deprecated names and re-exports, kept for compatibility with earlier releases.

#[cfg(feature = "iommu")]
#[expect(deprecated, reason = "it implements them")]
mod view;

use vm_memory::GuestMemory;

// A re-export cannot warn, but aliases would be ambiguous after `use vtd::{*, ats::*}`.
/// Deprecated: moved to the `ats` module.
#[doc(hidden)]
pub use crate::ats::{
    DeviceTlbInvalidation, DeviceTranslation, PageRequest, PageResponse, ResponseCode,
};
/// Deprecated: moved to the `interrupt` module.
#[doc(hidden)]
pub use crate::interrupt::{Notification, RemappedInterrupt, RemappedMessage};
/// Deprecated: moved to the `shadow` module.
#[doc(hidden)]
pub use crate::shadow::{Mapping, MappingObserver, Shadow, ShadowError};
use crate::{Fault, Request, SourceId, Unit};
#[cfg(feature = "iommu")]
#[doc(hidden)]
pub use view::*;

impl Unit {
    #[deprecated(since = "0.1.1", note = "use `is_translation_enabled`")]
    #[doc(hidden)]
    #[must_use]
    pub fn translates(&self) -> bool {
        self.is_translation_enabled()
    }

    #[deprecated(since = "0.1.1", note = "use `is_interrupt_remapping_enabled`")]
    #[doc(hidden)]
    #[must_use]
    pub fn remaps(&self) -> bool {
        self.is_interrupt_remapping_enabled()
    }

    #[deprecated(since = "0.1.1", note = "use `translate_ats`")]
    #[doc(hidden)]
    pub fn translate_for_device<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        request: &Request,
    ) -> Result<DeviceTranslation, Fault> {
        self.translate_ats(memory, request)
    }
}

impl SourceId {
    #[deprecated(since = "0.1.1", note = "use `devfn`")]
    #[doc(hidden)]
    #[must_use]
    pub fn function(self) -> u8 {
        self.devfn()
    }
}

#[cfg(feature = "dmar")]
impl crate::dmar::Dmar {
    #[deprecated(since = "0.1.1", note = "use `single_unit`")]
    #[doc(hidden)]
    #[must_use]
    pub fn of_one_unit(
        capabilities: &crate::Capabilities,
        base: u64,
        ioapic: u8,
        source_id: SourceId,
    ) -> Self {
        Self::single_unit(capabilities, base, ioapic, source_id)
    }
}
