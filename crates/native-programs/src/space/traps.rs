//! Turns on the traps for CPUID and RDTSC only in programs that gain from them.
//!
//! Without a trap or a [mask](super::masked), the whole page of such an instruction is translated.
//! That is cheaper unless hot code shares the page, as `__tls_get_addr` does in Debian 12.

use user_stubs::{StubError, hides_cpuid};

use super::masked::MASKED;
use super::{AddressSpace, PAGE};
use crate::code_page::CodePage;
use crate::sensitive::Traps;

/// Software PTE bits of a translated page that could run natively with these traps.
const NEEDS_CPUID_TRAP: u64 = 1 << 10;
const NEEDS_RDTSC_TRAP: u64 = 1 << 11;
/// The number of avoidable stops after which a trap is enabled. It is below the threshold for
/// translating the whole program, and above the threshold for masking a page again.
const AVOIDABLE_STOPS_MAX: u32 = 256;

/// The PTE bits for the fewest traps with which a sensitive page could run natively, or 0.
pub(super) fn needed_by(code: &CodePage, entry: Option<usize>) -> u64 {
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
    /// Records a stop at `rip`, and turns on the traps that its page needs if most recent stops
    /// were in such pages.
    pub(crate) fn count_stop(&mut self, rip: u64) -> Result<(), StubError> {
        let (page, mapping) = (rip - rip % PAGE, self.mappings.get(rip));
        if self.is_code_again(page) {
            return self.unmap(vec![page]);
        }
        if mapping & (NEEDS_CPUID_TRAP | NEEDS_RDTSC_TRAP) == 0 {
            // Do not count stops in masked pages against the trap. A page with both hot code and
            // hot data is masked half of the time.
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
        // The next fault scans the page again.
        self.unmap(vec![page])
    }
}
