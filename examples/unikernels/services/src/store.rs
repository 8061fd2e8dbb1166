//! The in-memory key-value store, and its memory accounting.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::hash::BuildHasher;
use core::{array, mem};

use hashbrown::HashMap;
use siphasher::sip::SipHasher13;

use crate::commands::Client;
use crate::kv::Over;
use crate::resp::Request;

/// An in-memory key-value store with a memory limit.
#[derive(Debug)]
pub struct Store {
    databases: [Values; DATABASES],
    /// Index of the selected database.
    selected: usize,
    /// Bytes used by keys and values, including overhead.
    used: usize,
    limit: usize,
    /// Bytes that may be allocated during the present call.
    pub(crate) spare: usize,
    /// Number of client IDs assigned.
    clients: i64,
    /// The current time in milliseconds. Without a clock, nothing expires.
    now: Option<u64>,
    /// The time of the next sweep for expired values.
    sweep_at: u64,
}

type Values = HashMap<Box<[u8]>, Value, Seed>;

#[derive(Debug)]
pub(crate) struct Value {
    bytes: Box<[u8]>,
    until: u64,
}

/// A key's previous value, if any.
type PreviousValue = Option<Value>;

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    /// Retains the previous value's expiry time.
    Kept,
    /// Expires at this time on the store's clock.
    At(u64),
}

/// The expiry time of a persistent value.
pub(crate) const NEVER: u64 = u64::MAX;

/// The number of databases, as in Redis.
pub(crate) const DATABASES: usize = 16;

/// A secret hash seed, against hash flooding.
#[derive(Clone, Copy, Debug)]
struct Seed(u64, u64);

impl BuildHasher for Seed {
    type Hasher = SipHasher13;

    fn build_hasher(&self) -> SipHasher13 {
        SipHasher13::new_with_keys(self.0, self.1)
    }
}

/// Allocates `length` bytes fallibly, so that a large request cannot crash the server.
pub(crate) fn allocate(length: usize) -> Option<Vec<u8>> {
    let mut room = Vec::new();
    room.try_reserve_exact(length).ok()?;
    Some(room)
}

pub(crate) fn copy(string: &[u8]) -> Option<Box<[u8]>> {
    let mut copy = allocate(string.len())?;
    copy.extend(string);
    Some(copy.into())
}

impl Store {
    /// Creates an empty store of `limit` bytes. The hash seed must be unknown to clients.
    #[must_use]
    pub fn new(limit: usize, seed: [u64; 2]) -> Self {
        Self {
            databases: array::from_fn(|_| HashMap::with_hasher(Seed(seed[0], seed[1]))),
            selected: 0,
            used: 0,
            limit,
            spare: usize::MAX,
            clients: 0,
            now: None,
            sweep_at: 0,
        }
    }

    /// The bytes still available for keys and values.
    #[must_use]
    pub fn room(&self) -> usize {
        self.limit - self.used
    }

    /// Sets the current time in milliseconds since an arbitrary epoch. Until it is set, requests
    /// that set an expiry are refused.
    pub fn set_time(&mut self, now: u64) {
        self.now = Some(now);
        if now >= self.sweep_at {
            self.sweep_at = now + SWEEP_EVERY;
            for database in 0..DATABASES {
                self.remove_expired(database, now);
            }
        }
    }

    fn remove_expired(&mut self, database: usize, now: u64) {
        let used = &mut self.used;
        self.databases[database].retain(|key, value| {
            let stays = value.until > now;
            if !stays {
                *used -= entry_size(key, &value.bytes);
            }
            stays
        });
    }

    /// The time, if there is a clock.
    pub(crate) fn time(&self) -> Option<u64> {
        self.now
    }

    /// Allocates a unique client ID.
    pub(crate) fn next_client(&mut self) -> i64 {
        self.clients += 1;
        self.clients
    }

    /// Selects the database for subsequent operations.
    pub(crate) fn select(&mut self, database: usize) {
        self.selected = database;
    }

    fn values(&self) -> &Values {
        &self.databases[self.selected]
    }

    fn values_mut(&mut self) -> &mut Values {
        &mut self.databases[self.selected]
    }

    pub(crate) fn count(&self) -> usize {
        self.values().len()
    }

    /// The number of keys that have an expiry time.
    pub(crate) fn expiring_count(&self) -> usize {
        let values = self.values().values();
        values.filter(|value| value.until != NEVER).count()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let all = self.values().iter();
        let alive = all.filter(|(_, value)| self.is_unexpired(value));
        alive.map(|(key, _)| &**key)
    }

    /// Empties the database.
    pub(crate) fn clear(&mut self) {
        let hasher = *self.values().hasher();
        let old = mem::replace(self.values_mut(), HashMap::with_hasher(hasher));
        let sizes = old.iter().map(|(key, value)| entry_size(key, &value.bytes));
        self.used -= sizes.sum::<usize>();
    }

    /// Executes a request as if from a new client, and appends the reply.
    ///
    /// # Errors
    ///
    /// [`Over`] if the client quits.
    pub fn answer(&mut self, request: &Request<'_>, output: &mut Vec<u8>) -> Result<(), Over> {
        Client::default().handle_request(self, request, &[], output)
    }

    fn is_unexpired(&self, value: &Value) -> bool {
        self.now.is_none_or(|now| value.until > now)
    }

    fn find(&self, key: &[u8]) -> Option<&Value> {
        let found = self.values().get(key);
        found.filter(|value| self.is_unexpired(value))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.find(key).map(|value| &*value.bytes)
    }

    /// Returns a key's expiry time, or `None` if the key is absent.
    pub(crate) fn expires_at(&self, key: &[u8]) -> Option<u64> {
        self.find(key).map(|value| value.until)
    }

    /// Sets a key's expiry time. Returns `false` if the key is absent.
    pub(crate) fn set_expiry(&mut self, key: &[u8], until: u64) -> bool {
        let is_there = self.find(key).is_some();
        if is_there && let Some(value) = self.values_mut().get_mut(key) {
            value.until = until;
        }
        is_there
    }

    /// A hash of a key's value, by which WATCH notices changes.
    pub(crate) fn fingerprint(&self, database: usize, key: &[u8]) -> Option<u64> {
        let values = &self.databases[database];
        let value = values.get(key).filter(|value| self.is_unexpired(value))?;
        Some(values.hasher().hash_one(&value.bytes))
    }

    /// Sets a key. Returns `false`, and changes nothing, if there is no room.
    pub(crate) fn set(&mut self, key: &[u8], value: &[u8], until: Until) -> bool {
        self.replace(key, value, until).is_some()
    }

    /// Sets all keys, or none if there is no room for all.
    pub(crate) fn set_all<'a>(
        &mut self,
        count: usize,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> bool {
        let mut done: Vec<(&[u8], PreviousValue)> = Vec::new();
        if !self.charge_budget(count * size_of::<(&[u8], PreviousValue)>())
            || done.try_reserve_exact(count).is_err()
        {
            return false;
        }
        for (key, value) in pairs {
            let Some(before) = self.replace(key, value, Until::At(NEVER)) else {
                while let Some((key, before)) = done.pop() {
                    self.restore_value(key, before);
                }
                return false;
            };
            done.push((key, before));
        }
        true
    }

    /// Undoes [`replace`](Self::replace).
    fn restore_value(&mut self, key: &[u8], before: PreviousValue) {
        let Some(before) = before else {
            self.remove(key);
            return;
        };
        if let Some(place) = self.databases[self.selected].get_mut(key) {
            self.used = self.used - allocated_size(&place.bytes) + allocated_size(&before.bytes);
            *place = before;
        }
    }

    /// Sets a key and returns its previous value, or `None` if there is no room.
    fn replace(&mut self, key: &[u8], value: &[u8], until: Until) -> Option<PreviousValue> {
        let old = self.values().get(key);
        let until = match (until, old) {
            (Until::At(until), _) => until,
            (Until::Kept, Some(old)) if self.is_unexpired(old) => old.until,
            (Until::Kept, _) => NEVER,
        };
        let used = match old {
            Some(old) => self.used - allocated_size(&old.bytes) + allocated_size(value),
            None => self.used + entry_size(key, value),
        };
        if used > self.limit
            || !self.charge_budget(
                allocated_size(key) + allocated_size(value) + self.table_growth_bytes(),
            )
        {
            return None;
        }
        // Allocation can fail below the limit, because of fragmentation.
        let bytes = copy(value)?;
        let new = Value { bytes, until };
        let values = &mut self.databases[self.selected];
        let before = match values.get_mut(key) {
            Some(place) => Some(mem::replace(place, new)),
            None => {
                values.try_reserve(1).ok()?;
                values.insert(copy(key)?, new)
            }
        };
        self.used = used;
        Some(before)
    }

    /// Estimated bytes that the next insertion allocates to grow the hash table.
    fn table_growth_bytes(&self) -> usize {
        let values = self.values();
        match values.len() < values.capacity() {
            true => 0,
            false => (values.capacity() + 1) * 4 * ENTRY / 2,
        }
    }

    /// Deducts `bytes` from this call's allocation budget; `false` if it is insufficient.
    pub(crate) fn charge_budget(&mut self, bytes: usize) -> bool {
        let left = self.spare.checked_sub(bytes);
        self.spare = left.unwrap_or(self.spare);
        left.is_some()
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let removed = self.values_mut().remove(key);
        if let Some(value) = &removed {
            self.used -= entry_size(key, &value.bytes);
        }
        removed.is_some_and(|value| self.is_unexpired(&value))
    }
}

/// The memory that a key and its value use, in bytes.
fn entry_size(key: &[u8], value: &[u8]) -> usize {
    ENTRY + allocated_size(key) + allocated_size(value)
}

/// The number of bytes allocated for a string: a power of two if it is short, and otherwise whole
/// pages.
fn allocated_size(string: &[u8]) -> usize {
    match string.len() {
        length @ ..=2048 => length.next_power_of_two().max(16),
        length => length.next_multiple_of(4096),
    }
}

/// Overhead per key in bytes: two slice pointers and an expiry time, at a load factor of 50%.
pub(crate) const ENTRY: usize = 80;
/// Milliseconds between sweeps for expired values. Lookups already ignore them.
const SWEEP_EVERY: u64 = 1_000;
