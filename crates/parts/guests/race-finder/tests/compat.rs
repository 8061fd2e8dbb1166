//! Tests that the deprecated names from version 0.1.0 still work.
#![expect(deprecated, reason = "tests the deprecated names")]

use race_finder::Ran::Paused;
use race_finder::{Kernel, Place, RunOutcome};

#[test]
fn deprecated_names_work() {
    let kernel = Kernel::new("1000 T kfree\n", None).unwrap();
    let Place {
        function, offset, ..
    } = kernel.symbols().place(0x1004).unwrap();
    assert_eq!((function, offset), ("kfree", 4));
    assert!(!kernel.can_hold_tasks());
    let _: RunOutcome = Paused;
}

/// Checks that these names are deprecated. Clippy fails with an unfulfilled `expect` if importing
/// one of them causes no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use race_finder::Code;
    #[expect(deprecated)]
    use race_finder::Found;
    #[expect(deprecated)]
    use race_finder::Place;
    #[expect(deprecated)]
    use race_finder::Setting;
    #[expect(deprecated)]
    use race_finder::Shrunk;
}
