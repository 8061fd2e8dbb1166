//! Tests that the deprecated names from version 0.1.0 still work.

#![expect(deprecated, reason = "tests the deprecated names")]

use page_dsm::Spread::Central;
use page_dsm::{Config, Holding, Manager, Node, NodeId, PageId};

#[test]
fn deprecated_names_can_be_used_to_query_page_ownership() {
    let config = Config {
        manager: Manager::Fixed(Central),
        ..Config::new(2, 1)
    };
    let node = Node::<u8>::new(config, NodeId(0)).unwrap();
    let Holding { owns, .. } = node.holding(PageId(0)).unwrap();
    assert!(owns);
}

/// Checks that these names are deprecated. Clippy fails with an unfulfilled `expect` if importing
/// one of them causes no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use page_dsm::Channels;
    #[expect(deprecated)]
    use page_dsm::Holding;
    #[expect(deprecated)]
    use page_dsm::Saved;
    #[expect(deprecated)]
    use page_dsm::linux::Moment;
}
