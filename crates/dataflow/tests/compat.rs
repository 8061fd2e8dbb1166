//! Tests that the deprecated names from release 0.1.0 still work.

#![expect(deprecated, reason = "tests the deprecated names")]

use chandy_lamport::{KeyGroups, Protocol};
use dataflow::{Lines, Local, Program, Shared};

#[test]
fn job_that_uses_deprecated_names_runs() {
    let input = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&input, "complete\npartial").unwrap();
    let output = Shared::default();
    let sink = output.clone();
    let program = Program::new(KeyGroups::new(1).unwrap());
    program
        .source("log", 1, 8, move |_| {
            Lines::so_far(input.path())
                .restart_when_cut()
                .on_note(|note| panic!("{note}"))
        })
        .sink(
            move |_| sink.clone(),
            |line, bytes| bytes.extend(line.bytes()),
        );
    let job = program.job().start_anew().leave_out("removed");
    Local::new(Protocol::Aligned, 1).run(&job).unwrap();
    assert_eq!(output.bytes(), b"complete");
}

/// Checks that each old name triggers a deprecation warning. Otherwise, its `#[expect]` attribute
/// makes Clippy fail.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use dataflow::Captured;
    #[expect(deprecated)]
    use dataflow::Files;
    #[expect(deprecated)]
    use dataflow::LeftOut;
    #[expect(deprecated)]
    use dataflow::LinesCut;
    #[expect(deprecated)]
    use dataflow::Place;
    #[expect(deprecated)]
    use dataflow::Read;
    #[expect(deprecated)]
    use dataflow::Restored;
    #[expect(deprecated)]
    use dataflow::Shared;
    #[expect(deprecated)]
    use dataflow::Weight;
    #[expect(deprecated)]
    use dataflow::Written;
    #[expect(deprecated)]
    use dataflow::tasks;
}
