//! The store of translated code that all VMs of this process share.

use std::env;
use std::path::PathBuf;
use std::sync::OnceLock;

use x86_dbt::jit::TranslationStore;

use crate::sys::seccomp::has_seccomp;

/// The environment variables that [`open`] reads.
pub const VARIABLES: [&str; 3] = ["SOFT_KVM_CACHE", "XDG_CACHE_HOME", "HOME"];

static STORE: OnceLock<Option<TranslationStore>> = OnceLock::new();

/// Opens the user's store for the vCPUs that are created later. `SOFT_KVM_CACHE` selects `off`,
/// `read` or `write`. If the store is unusable, all code is translated anew.
pub fn open(writes_by_default: bool) {
    // Do not open the store under the VMM's seccomp filter, which may kill the process for any file
    // access.
    if has_seccomp() {
        return;
    }
    STORE.get_or_init(|| {
        let [access, cache, home] =
            VARIABLES.map(|name| env::var_os(name).filter(|it| !it.is_empty()));
        let cache =
            (cache.map(PathBuf::from)).or_else(|| Some(PathBuf::from(home?).join(".cache")));
        // Use a directory that `softmetal run` write-protects against its guests.
        let directory = cache
            .filter(|it| it.is_absolute())?
            .join("softmetal/guests/private/translations");
        match access.unwrap_or_default().to_str()? {
            "" if writes_by_default => TranslationStore::open(directory).ok(),
            "write" => TranslationStore::open(directory).ok(),
            "" | "read" => TranslationStore::open_read_only(directory).ok(),
            _ => None,
        }
    });
}

pub(crate) fn store() -> Option<TranslationStore> {
    STORE.get()?.clone()
}
