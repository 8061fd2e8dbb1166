//! Tests that the deprecated names from version 0.1.0 still work.
#![expect(deprecated, reason = "tests the deprecated names")]

use vm_failover::network::{Cable, Hub};

#[test]
fn deprecated_cable_methods_work() {
    let hub = Hub::new().unwrap();
    let cable = Cable::plug(&hub.address.to_string()).unwrap();
    assert_eq!((cable.take(), cable.taken()), (None, 0));
}
