//! Deprecated aliases for methods that were renamed after a release.

use crate::paging::Resident;

impl Resident<'_> {
    #[deprecated(since = "0.1.1", note = "use `take_accessed`")]
    #[doc(hidden)]
    pub fn take_used(&mut self, page: usize) -> bool {
        self.take_accessed(page)
    }

    #[deprecated(since = "0.1.1", note = "use `not_recently_used`")]
    #[doc(hidden)]
    pub fn not_used_lately(&mut self) -> usize {
        self.not_recently_used()
    }
}

// Check the signatures of the deprecated methods at compile time. A test cannot call them, because
// only a guest can create a `Resident`.
#[cfg(test)]
#[expect(deprecated, reason = "tests the deprecated names")]
const _: fn(&mut Resident<'_>) -> bool = |resident| {
    let page = resident.not_used_lately();
    resident.take_used(page)
};
