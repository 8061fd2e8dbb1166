//! Deprecated aliases for methods that were renamed after a release.

use std::io;

use crate::network::Cable;

impl Cable {
    #[deprecated(since = "0.1.1", note = "use `connect`")]
    #[doc(hidden)]
    pub fn plug(hub: &str) -> io::Result<Self> {
        Self::connect(hub)
    }

    #[deprecated(since = "0.1.1", note = "use `try_recv`")]
    #[doc(hidden)]
    pub fn take(&self) -> Option<Vec<u8>> {
        self.try_recv()
    }

    #[deprecated(since = "0.1.1", note = "use `received_bytes`")]
    #[doc(hidden)]
    pub fn taken(&self) -> u64 {
        self.received_bytes()
    }
}
