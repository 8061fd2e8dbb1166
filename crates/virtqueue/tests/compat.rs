//! Tests that the names of version 0.1.0 still work.
#![expect(deprecated, reason = "tests the deprecated names")]

use virtqueue::{Layout, Notify, Used, Why::Flag, features, testing};

#[test]
fn deprecated_names_still_resolve() {
    assert_eq!(Layout::of(features::RING_PACKED), Layout::Packed);
    let memory = testing::memory(0x1_0000);
    let (mut driver, mut queue) = testing::ends(&memory, 0, 8, 0x1000);
    driver.disable_interrupts().unwrap();
    let id = driver.add(&[testing::segment(0x8000, 4)], &[]).unwrap();
    assert!(driver.publish().unwrap().is_due());
    let mut chain = virtqueue::Chain::new(queue.config());
    queue.serve(&mut chain, 1, |_| 0).unwrap();
    assert_eq!(queue.publish(), Ok(true));
    assert_eq!(queue.settle(), Ok(Notify::Suppressed(Flag)));
    assert_eq!(driver.take_used(), Ok(Some(Used { id, written: 0 })));
    assert_eq!((driver.counts().chains, queue.counts().chains), (1, 1));
}

/// Clippy fails if one of these names gives no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use virtqueue::testing::ends;
}
