//! Enables the CPUID and RDTSC traps only for programs that benefit from them.
//!
//! Without a trap or a [mask](super::masked), the whole page that contains such an instruction is
//! translated. That is cheaper than a trap unless the page also holds hot code, such as
//! `__tls_get_addr` in Debian 12.

use crate::stubs::{StubError, hides_cpuid};

use super::masked::MASKED;
use super::{AddressSpace, PAGE};
use crate::code_page::CodePage;
use crate::sensitive::Traps;

/// Software PTE bits that mark a translated page which could run natively if CPUID or RDTSC
/// trapped.
const NEEDS_CPUID_TRAP: u64 = 1 << 10;
const NEEDS_RDTSC_TRAP: u64 = 1 << 11;
/// The number of avoidable stops after which a trap is enabled. It is lower than the number of
/// stops that moves the whole program to the translator, and higher than the number after which a
/// data page is masked again.
const AVOIDABLE_STOPS_MAX: u32 = 256;

/// Returns the PTE bits for the smallest set of traps that would let a sensitive page run natively,
/// or 0 if no set would.
pub(super) fn required_trap_bits(code: &CodePage, entry: Option<usize>) -> u64 {
    let suffices = |bits: &u64| {
        let traps = Traps {
            cpuid: bits & NEEDS_CPUID_TRAP != 0 && hides_cpuid(),
            rdtsc: bits & NEEDS_RDTSC_TRAP != 0,
        };
        !code.is_sensitive(entry, traps)
    };
    let choices = [
        NEEDS_CPUID_TRAP,
        NEEDS_RDTSC_TRAP,
        NEEDS_CPUID_TRAP | NEEDS_RDTSC_TRAP,
    ];
    choices.into_iter().find(suffices).unwrap_or(0)
}

impl AddressSpace {
    /// Records a stop at `rip`. Enables the traps that its page needs, if the majority of recent
    /// stops were in pages that need a trap.
    pub(crate) fn count_stop(&mut self, rip: u64) -> Result<(), StubError> {
        let (page, mapping) = (rip - rip % PAGE, self.mappings.get(rip));
        if self.record_stop_in_data_page(page) {
            return self.unmap(vec![page]);
        }
        if mapping & (NEEDS_CPUID_TRAP | NEEDS_RDTSC_TRAP) == 0 {
            // Other stops lower the count, except those in masked pages. A page with both hot code
            // and hot data is masked half of the time, and would otherwise never get its trap.
            let is_other = mapping & MASKED == 0;
            self.avoidable_stops = self.avoidable_stops.saturating_sub(is_other.into());
            return Ok(());
        }
        self.avoidable_stops += 1;
        if self.avoidable_stops < AVOIDABLE_STOPS_MAX {
            return Ok(());
        }
        self.avoidable_stops = 0;
        self.traps.cpuid |= mapping & NEEDS_CPUID_TRAP != 0;
        self.traps.rdtsc |= mapping & NEEDS_RDTSC_TRAP != 0;
        self.stub.trap_cpuid(self.traps.cpuid);
        self.stub.trap_rdtsc(self.traps.rdtsc);
        // Unmap the page, so that the next fault scans it again with the new traps.
        self.unmap(vec![page])
    }
}
