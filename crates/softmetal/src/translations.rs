//! The translation store, which all emulated vCPUs of this process share.

use std::sync::OnceLock;

use machine::x86_dbt::jit::TranslationStore;

use crate::description::StoreAccess;
use crate::private_cache;

/// The process-wide translation store. It must be opened before the process enters its sandbox.
static STORE: OnceLock<Option<TranslationStore>> = OnceLock::new();

/// Opens the store. Call it before the process is confined.
pub(crate) fn open(access: StoreAccess) {
    STORE.get_or_init(|| {
        let directory = private_cache::root().map(|root| root.join("translations"));
        let opened = directory.and_then(match access {
            StoreAccess::ReadOnly => TranslationStore::open_read_only,
            StoreAccess::ReadWrite => TranslationStore::open,
        });
        opened
            .inspect_err(|error| log::info!("no translation cache: {error}"))
            .ok()
    });
}

pub(crate) fn store() -> Option<&'static TranslationStore> {
    STORE.get()?.as_ref()
}

/// Flushes new translations to the store. Call it when the guest has ended.
pub(crate) fn flush() {
    store().inspect(|store| store.flush());
}
