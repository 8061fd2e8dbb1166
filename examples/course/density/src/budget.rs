//! Limits the host memory that guests can use beyond their idle footprint.

use parking_lot::{Mutex, MutexGuard};

/// A guest is always given all the memory that it can use: two guests with half of it each could
/// wait for each other forever.
#[derive(Debug, Default)]
pub(crate) struct Budget(Mutex<Account>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Account {
    /// Total number of bytes.
    pub(crate) all: u64,
    /// Number of bytes given to guests.
    pub(crate) lent: u64,
    /// The maximum given at a time.
    pub(crate) most: u64,
    /// How many times a guest had to wait.
    pub(crate) waits: u64,
}

impl Budget {
    /// Creates a budget of this size.
    pub(crate) fn set(&self, all: u64) {
        self.account().all = all;
    }

    /// Gives memory to a guest. Returns `false` if there is not enough.
    pub(crate) fn lend(&self, bytes: u64) -> bool {
        let mut account = self.account();
        let has_room = account.lent + bytes <= account.all;
        if has_room {
            account.lent += bytes;
            account.most = account.most.max(account.lent);
        }
        has_room
    }

    /// Counts a guest that has to wait.
    pub(crate) fn count_wait(&self) {
        self.account().waits += 1;
    }

    /// Returns memory to the budget.
    pub(crate) fn take_back(&self, bytes: u64) {
        self.account().lent -= bytes;
    }

    pub(crate) fn account(&self) -> MutexGuard<'_, Account> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_cannot_be_overcommitted() {
        let budget = Budget::default();
        budget.set(100);
        assert!(budget.lend(60) && !budget.lend(41) && budget.lend(40));
        budget.take_back(60);
        assert!(budget.lend(50));
        let account = *budget.account();
        assert_eq!((account.lent, account.most), (90, 100));
    }
}
