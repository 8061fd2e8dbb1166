//! Runs the branches as processes on this host.

use anyhow::Result;
use example_support::demo::Demo;

pub(crate) fn run() -> Result<()> {
    let mut demo = Demo::new()?;
    let addresses = demo.addresses(3)?;
    let start = |demo: &mut Demo, index: usize| {
        let arguments = format!("branch --index {index} --data {index} {addresses}");
        demo.start(&format!("branch {index}"), &arguments)
    };
    (0..3).try_for_each(|index| start(&mut demo, index))?;

    // Branch 0 has sent its markers, so the others can save their parts of snapshot 2. Those parts
    // are useless without its own, and all must return to snapshot 1.
    let event = demo
        .wait_for(|event| event.source == "branch 0" && event.text.ends_with("for snapshot 2"))?;
    demo.kill(event, "in the middle of snapshot 2")?;
    start(&mut demo, 0)?;

    (0..3).try_for_each(|index| demo.wait_for_exit(&format!("branch {index}")))?;
    demo.say("OK: no payment was lost or made twice")
}
