//! Runs the driver on this host, and kills one of the workers that it starts.

use std::collections::HashMap;

use anyhow::Result;
use example_support::demo::Demo;

pub(crate) fn run() -> Result<()> {
    let mut demo = Demo::new()?;
    let text = "To be, or not to be, that is the question.\n".repeat(600);
    std::fs::write(demo.directory().join("text"), text)?;
    demo.start("driver", "driver text")?;

    // The kill matters most when the map stage is over, and its output is still needed.
    let mut map_tasks: HashMap<String, Vec<String>> = HashMap::new();
    let event = demo.wait_for(|event| {
        let tasks = map_tasks.entry(event.source.clone()).or_default();
        if event.text.starts_with("maps") {
            tasks.push(event.text.clone());
        }
        event.text.starts_with("reduces") && !tasks.is_empty()
    })?;
    let mut lost = map_tasks.remove(&event.source).unwrap_or_default();
    let total = lost.len();
    demo.kill(
        event,
        &format!("which loses the output of {total} of the map tasks"),
    )?;

    // The driver starts another worker, and repeats the lost tasks.
    demo.wait_for(|event| {
        lost.retain(|task| *task != event.text);
        lost.is_empty()
    })?;
    demo.wait_for_exit("driver")?;
    demo.say("OK: the lost output was recomputed, and each word was counted once")
}
